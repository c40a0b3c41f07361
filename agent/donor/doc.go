// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package donor offloads a stage's blocks to the RAM of another node, the donor. Memory is the
// donor's side. It needs no GPU and no checkpoint, and it shares one memory account with the
// donor's own stages. Owner and Claim are the stage's side. They write the blocks at load time and
// prefetch them with one-sided reads, so the donor's agent takes no part in a step.
//
// The agent imports this package. It must not import the store, the stage runtime, placement or
// the coordinator.
//
// Memory owns the regions, and Deregister fences each before it is freed. A Claim owns its
// session's goroutine until Close. A donation outlives a broken session by Keep, so that a
// reconnect needs no reload. It ends at once when it is released, when its owner restarts, or when
// its plan is replaced.
//
// If the connection returns within Keep, reads resume where they stopped. A donation whose session
// is broken ends earlier if another stage needs the memory.
//
// # Access
//
// The donor grants memory only for a current plan. Its agent reads that plan from the cluster's
// state, and checks the deployment, the epoch, the requesting node and its incarnation. Only that
// certificate, incarnation and epoch can access the region, which starts as zeroes. A request
// beyond the donor's limit is refused with the amounts. The owner keeps a checksum of every MiB,
// with a seed that the donor does not know.
//
// # Compression
//
// Package model/planes codes a block in chunks of 128 KiB, and the owner reads them in groups of 4
// MiB. Each group is decoded in place while the next ones arrive. GGUF blocks, and blocks that do
// not shrink, stay uncompressed.
//
// The planner compares the plain transfer time with the longer of the compressed transfer time and
// the decoding time, plus the decoding of the last group. It uses the slower node's link, the
// expected ratio for the data type, and the decoding speed that the agent measured. The forecast of
// a sequence-parallel group does not count this gain.
package donor
