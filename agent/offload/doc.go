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
//
// # Fitting
//
// Blocks that do not fit on the device are spaced evenly, so that their copies overlap with
// compute. If RAM or a donor GPU is full too, its last block moves down a tier (donor GPU to RAM,
// RAM to disk) until everything fits.
//
// # The ring
//
// A buffer is refilled as soon as its block has been computed. Compute waits only for the copy of
// its own block. The stage keeps up to two segments queued on the device besides the one that it
// waits for. A cancelled forward drops its pending copies, and the ring restarts at the first
// block.
//
// A buffer holds a block in packed form. Stored bytes are dequantised on their way into the buffer.
// A GPU does that on its copy queue. A CPU uses its compute threads, so the forecast counts the
// dequantisation in full. Blocks on disk or on another node are read ahead into host memory, as
// many at a time as there are staging buffers and at least two.
//
// The ring smooths out only as many blocks as it has buffers. A FLUX.1 double block has 2.4 times
// the bytes of a single block, and both take the same time to compute. With all blocks offloaded
// and two buffers, a step takes 1.08, 1.21 and 1.10 times the larger of transfer time and compute
// time if their ratio is 0.8, 1 and 1.25. It takes no longer below 0.5 and above 2. Three or four
// buffers reduce the worst case only to 1.20 or 1.18.
package offload
