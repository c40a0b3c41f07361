// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package modelcache runs the cache of deployments that clients create. It records which entries
// are in use, queues clients that need the same memory, and removes the least recently used
// entries.
//
// The coordinator imports it. Package reconcile decides which entry to evict.
//
// A client stops holding an entry:
//
//   - after 20 s in a run without forwards, as after a crash;
//   - 20 s after the end of loading, if it has sent no forward;
//   - after 5 s without polling, while it waits for its turn;
//   - after 2 s without a forward while it waits for another model itself, or at once if both
//     models are in the same run;
//   - 15 s after its coordinator has crashed.
//
// An eviction is a plan without stages. If that plan names the former plan, the agents keep its
// weights, within the limits that each stage has for the GPU and for RAM. The eviction fails if a
// newer claim exists, and the plans that needed its memory are then not written. A run starts only
// after its coordinator has read its own claim back, so it sees every earlier eviction.
package modelcache
