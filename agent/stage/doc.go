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
//
// # Causal models
//
// The caches of a causal model are part of the workspace, and agent/internal/statetable names their
// content. They outlive runs and sessions, and stay while memory is lent. Yield, an eviction and a new
// plan drop them, so a state is never read with other weights than those that computed it.
//
// # Memory accounts
//
// The compute device's account has the resident weights, the staging buffers, and one block's
// stored bytes in transit from a donor GPU. It also has scratch memory, state, the values that
// travel with a forward, one run's constants, and the engine's memory for dequantising. A device
// with its own memory also holds a copy of the input, output and conditioning.
//
// A donor GPU's account has the weights that are offloaded to it. The host's account has the
// weights that are offloaded to RAM and the read-ahead buffers. It also has the input, output and
// conditioning of each forward in flight, or the load buffer if that is larger.
//
// Swapping the models of a pair takes the size of the weights divided by the copy rate, or by the
// disk and packing rates, on the slowest shared device.
package stage
