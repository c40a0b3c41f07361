// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package web is the coordinator's HTTPS API. The ComfyUI node pack and other programs call it to
// inspect the cluster, deploy models and run forwards, with safetensors bodies and a bearer token.
//
// The commands import it. It must not import the agent. It calls the coordinator and its endpoint
// in this process, and makes no placement decisions.
//
// A request holds memory for its body only while the body or the response is in use, and holds a
// pipeline slot only during one call of endpoint.Server. A client's run is kept by run id until it
// is ended, times out, or is evicted for another. The file openapi.yaml specifies every route, and
// a test checks the server against it.
package web
