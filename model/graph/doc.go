// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package graph is the intermediate representation in which each architecture is written once, as data: a small
// typed program over tensors with named dimensions and named weights.
//
// model/arch imports it to build graphs. The planner, the coordinator and the agent's engines import it to
// price, place and run them. It does no I/O and knows no wire format: model/graph/wire converts.
//
// A [Model] consists of a head, runs of identical blocks, and a tail. [Validate] checks a model from an
// untrusted source. [Specialise] turns it, for given dimensions and a compute dtype, into segments with
// concrete shapes, FLOP counts and a memory location for every value. All functions are pure and all results
// are immutable, so they are safe for concurrent use.
package graph
