// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package columns transforms a model's blocks for tensor parallelism. Each rank (a device) holds some rows
// of every weight, computes the matching output columns and attention heads, and all-gathers the values
// that it needs whole. Every element is the same chain of sums on any rank, so the output is bit-identical
// to that of one device. The exception is the optional reduction of partial sums (see [New]).
//
// agent/ranks imports it to run the result, and the planner to count its memory. It is pure: it turns a
// program and shares into segments and memory locations. It must import only model/graph and model/tensor.
//
// [New] propagates sharding through a block from its inputs: each value is either replicated on every rank
// or sharded along one axis. A model family declares none of this. A norm over all columns and the input
// of a linear need a sharded value whole, so the value is all-gathered and its readers move to a later
// step. A step is the work of a block between two all-gathers. Each step of each rank becomes an ordinary
// segment. The state between blocks is replicated.
package columns
