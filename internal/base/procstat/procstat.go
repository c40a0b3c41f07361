// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package procstat reads the state of another process from the operating system. It needs no help
// from that process, so it distinguishes a suspended process from one that is too busy to answer.
//
// The torch engine imports it.
package procstat

import "time"

// Stat is the state of a process. The counters cover all its threads since it started.
type Stat struct {
	IsSuspended bool          // by a signal, a debugger or a task manager
	CPU         time.Duration // in user and kernel mode
	PageIns     uint64        // page faults that read from a disk
}
