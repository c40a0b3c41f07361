// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package verify runs golden cases on an engine and reports the error of each output. A golden
// case is a folder with a case.json, a model, inputs, and the outputs of the upstream
// implementation. Cases run through the same stage runtime as on an agent, optionally with
// pipeline, sequence or tensor parallelism.
//
// It also checks folders of files that must be rejected (bad/safetensors, bad/model), and files
// with their expected values beside them (X.safetensors, X-as-f32.safetensors).
//
// The verify command and tests import this package. It must not import the coordinator, the store
// or the transport.
package verify
