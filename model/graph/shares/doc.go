// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package shares transforms a model's blocks for sequence parallelism. Each member (device) of a group
// computes its own tokens (rows) of every block. Only attention needs the other members' rows, which come
// by an all-gather of K and V or by a Ulysses-style all-to-all. A row's result does not depend on where it
// is computed, so the output is bit-identical to that of one device.
//
// agent/group imports it to run the result. It is pure: it turns a program and shares into segments and
// memory locations. It must import only model/graph and model/tensor.
//
// [New] traces a program from its first state to find which values have one row per token, and the order
// of the tokens where streams are joined. A stream is a state value with one row per token, such as the
// text or the image. A model family declares none of this. All other values, such as modulation, are
// replicated: every member computes them. A block's nodes are then divided into pieces, which a member
// runs in this order:
//
//   - Once: replicated values that are needed first.
//   - Keys: the values that other members need.
//   - Invariant: expensive step-invariant values, which can be cached.
//   - Replicated: the other replicated values.
//   - Rest: work that does not wait for other members.
//   - Heads: attention over the rows of all members.
//
// If a block attends more than once, the order repeats from Keys. Each piece becomes an ordinary segment
// for a range of rows. Values that pass between pieces are stored where they would be if one member
// computed all rows, so the shares may change between forwards. Members exchange rows through the window,
// a buffer with the same layout on every member.
//
// A cut from [NewSharded] stores only a member's own rows instead, so that its memory follows its share.
// Each member then has its own layout, from [DividedModel.AtShard].
//
// # Coded state
//
// A model that encodes its state (graph.OpStateEncode) exchanges the codes instead of K and V. Its shares
// consist of whole [Tiles]. Keys encodes a member's own rows. Project follows Rest: it decodes any range
// of rows into the copies and computes their K and V, and a member runs it until it has covered all rows.
// Heads attends and also does all remaining work up to the next encode. The head, Once, Invariant and Replicated
// run for all rows.
package shares
