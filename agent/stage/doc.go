// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package stage runs one pipeline stage, a range of a model's blocks, on one device with any
// engine. It loads the weights, runs forwards one at a time, and prefetches offloaded blocks
// through agent/offload. It also moves weights between the device and RAM when a plan changes, a
// model is evicted or memory is lent.
//
// The sequence-parallel executor (agent/group) and the tensor-parallel executor (agent/ranks) use
// a Stage for their weights and issue their own launches through it.
//
// The agent, the verify command and the benchmarks import this package. It must not import an
// engine's implementation, placement, the store or the coordinator.
//
// A Stage owns every buffer that it allocates from its session, and Close frees them. A Run
// specialises the stage for one request's dimensions. The caller must not overlap the forwards of
// one stage, because the device has one compute queue.
package stage
