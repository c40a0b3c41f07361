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
//
// # Design decisions
//
// The HTTPS endpoint uses HTTP/1.1 and a bearer token. A node pack may use only what ComfyUI has
// installed, and Python's standard library supports these. A connection line is one setting,
// whereas a client certificate is three files to copy and renew.
//
// Closing a request cancels its forward. A busy coordinator would answer a separate cancel call
// late.
//
// Blobs are named by SHA-256. A client knows the name before it uploads, and uploads each blob
// once.
//
// Client tokens expire by the clock. An etcd lease restarts with etcd, so a one-year lease would
// never end on a machine that reboots.
//
// A client's run may map to several internal runs, one per size, because cond and uncond texts may
// differ in length.
package web
