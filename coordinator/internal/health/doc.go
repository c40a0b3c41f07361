// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package health is the coordinator's failure detector. It decides which node or link to probe,
// which to quarantine, for how long, and when a quarantine is lifted early.
//
// A quarantine excludes a node, or the link between two nodes, from plans. It applies to one
// incarnation (one run of the node's agent) and expires by itself. Repeated quarantines follow
// the schedule of package backoff.
//
// The coordinator imports it. It is a pure state machine: it has no clock, lock, goroutine,
// network or logger. Step takes the time and one event, and returns actions. The caller performs
// each action and reports the outcome as another event. The same events give the same actions.
//
// # Early end of a quarantine
//
//   - unreachable: A node that did not answer has answered for a sixtieth of the quarantine.
//   - link: A probe of the link succeeds. There are six probes per quarantine.
//   - load: The node's devices, memory or speeds change, a changed model file changes again, or the
//     node is reachable again. This kind includes a stage of a plan that loads beside the running
//     one.
//   - donor: As for load. The first quarantine also ends when the node answers.
//   - copy: Another node announces the file, or an unreachable node is reachable again.
//   - flapping: Never.
package health
