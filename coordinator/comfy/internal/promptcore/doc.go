// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package promptcore is the state machine for the life of one prompt, from its acceptance to its
// end. Step takes an event and returns actions.
//
// Package comfy imports it. It is pure: it imports only the standard library and has no clock, lock,
// goroutine, network or logger. The caller applies one event at a time and performs the actions in
// order. Blocking work runs in other goroutines and returns as an event. Writes reach the database
// in the order of their actions.
//
//	Accepting -> Waiting -> Running -> Storing -> Committing -> Ended
//
// A waiting prompt may be SetAside and return, or leave through Withdrawing. A running prompt is
// Stopping after an interrupt, and returns to Waiting through Requeuing if its worker is lost.
//
// The tests simulate crashes, failed writes and lost workers, and check these invariants:
//
//   - A prompt ends exactly once, and its outcome is stored before a client hears of it.
//   - Every lease is released once, and is not used afterwards.
//   - No run starts after an interrupt was acknowledged, even after a restart.
//   - At most Rules.MaxAttempts lost workers are counted.
//   - No write brings a deleted record back.
package promptcore
