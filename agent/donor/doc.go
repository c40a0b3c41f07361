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
package donor
