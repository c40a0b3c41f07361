// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package group implements sequence parallelism. The members of a group each hold all weights of a
// stage and compute their own tokens of every block. For attention they either all-gather the keys
// and values, or use a Ulysses-style all-to-all that gives each member some heads for all tokens.
// The output is bit-identical to a single device's, unless int8 keys and values are enabled.
// If the graph encodes its state, members all-gather the codes instead, and each computes all keys
// and values from them. That output is bit-identical to a single device's with the same graph.
//
// agent/members connects the members over the network, and verify runs them in one process with
// Local. This package uses agent/stage for the weights and model/graph/shares for the partitioned
// graph. It must not import the transport.
//
// Each member has a window: host memory with the same layout on all members. Rows are written from
// an offset in one window to the same offset in another. The GPUs of one process skip that copy,
// and upload the rows from the sender's window. There is no flow control. A member sends rows of a
// block only after it has received the previous block's rows from all others, so no member is two
// blocks ahead. The leader, member 0, ends a forward when it has all rows of the last block.
//
// Sharded members (Config.Shards) store only their own tokens and heads, so each has its own layout.
// Their windows hold one block, and they wait for each other before the next one.
package group
