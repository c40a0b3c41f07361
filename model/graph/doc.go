// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package graph is the intermediate representation in which each architecture is written once, as data: a
// small typed program over tensors with named dimensions and named weights.
//
// model/arch imports it to build graphs. The planner, the coordinator and the agent's engines import it to
// estimate, place and run them. It does no I/O and knows no wire format: model/graph/wire converts.
//
// A [Model] consists of a head, runs of identical blocks, and a tail. [Validate] checks a model from an
// untrusted source. [Specialise] turns it, for given dimensions and a compute dtype, into segments with
// concrete shapes, FLOP counts and a memory location for every value. All functions are pure and all
// results are immutable, so they are safe for concurrent use.
//
// The comments use these terms:
//
//   - A forward is one call of the model. A sampling run makes one or more forwards in each sampling step.
//     A [Run] is unrelated: it is a sequence of identical blocks. A [Step] is one operation of a segment.
//   - A stage is a contiguous range of blocks, possibly with the head or the tail.
//   - The state is the set of values that one block passes to the next. Travelling values are computed by
//     the head, and every later part of the model may read them.
//   - A request gives the sizes of one forward, such as width and height. The workload is the largest
//     request that memory is planned for.
//   - A value is step-invariant if it is equal in all sampling steps, so that it can be cached.
//   - An extent is the size of a tensor along one axis.
package graph
