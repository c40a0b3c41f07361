// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package runcore is the state machine for the forwards of one deployment. It decides which plan
// gets a forward, when to retry it, what its caller receives, and which node is at fault. Step
// takes an event and returns actions.
//
// Package endpoint imports it. It is pure: it imports only the standard library and has no clock,
// lock, goroutine, network or logger. One goroutine feeds it events and performs the actions in
// order. Blocking work runs in other goroutines and returns as an event. The same events give the
// same actions.
//
// A run is one image or video of one client. It begins with its first forward and outlives the
// plans that compute it. A forward has no side effects, so a lost attempt is retried. Every call
// that waits for a forward ends exactly once.
package runcore
