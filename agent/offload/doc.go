// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package offload implements weight offloading and prefetch. It defines the tiers that can hold a
// stage's blocks (the device, another GPU, RAM, another node's RAM, disk) and fits blocks into
// them. A Ring of staging buffers prefetches offloaded blocks to the device while earlier blocks
// compute.
//
// The stage runtime, the agent and the benchmarks import this package. It must not import an
// engine's implementation, the wire types, the store, the transport or placement.
//
// A Ring returns its blocks in order and wraps around, so it prefetches across the end of a
// forward. One caller at a time uses a block, between Next and Used. The Ring owns its goroutines
// until Close, and the caller owns the buffers.
package offload
