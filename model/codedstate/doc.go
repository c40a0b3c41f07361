// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package codedstate rewrites a model's graph so that attention takes K and V from a quantised copy of the
// hidden state. Under sequence parallelism, members then exchange a few bits per element of the state
// instead of K and V. One device runs the same graph, so the output does not depend on the members.
//
// The planner, the coordinator and the agent import it. It is pure, imports only model/graph, and knows no
// model family.
//
// A stream is a value of the state with one row per token. The head's streams are divided into parts, each
// of which is either text or not. Every part has an f32 copy, which begins as the head's output and is
// appended to the state of every run. Copies stay separate where streams are joined, so a token stays in
// the same tile for the whole forward. Wherever a block derives K or V from a stream x, it computes
//
//	codes = state_encode(x, copy)
//	copy  = state_decode(codes, copy)
//
// and applies the nodes between x and the attention to the copy instead. Q, the MLP and the residual still
// read x. Each difference includes the error of the previous one (error feedback), so the copy's error does
// not accumulate.
//
// A fused projection, such as QKV, is first split into one linear per result, together with its LoRAs. No
// row of its matrix is then multiplied twice. See graph.RowsOf for the names of these weights.
package codedstate
