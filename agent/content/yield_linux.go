// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package content

import "golang.org/x/sys/unix"

// What ioprio_set(2) takes: the calling thread, and the class that gets the disk
// when nobody else wants it.
const (
	ioprioWhoProcess = 1
	ioprioIdle       = 3 << 13
)

// yield gives the calling thread the lowest I/O priority, if the system allows that.
//
// Its CPU priority must stay. Go's runtime waits for every running thread at each garbage collection, so a starved
// thread stops the whole agent on a busy PC, including its heartbeats.
func yield() {
	_, _, _ = unix.Syscall(unix.SYS_IOPRIO_SET, ioprioWhoProcess, 0, ioprioIdle)
}
