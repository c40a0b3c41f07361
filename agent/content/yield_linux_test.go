// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package content

import (
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

func TestYieldKeepsTheCPUPriority(t *testing.T) {
	runtime.LockOSThread() // the thread ends with the test
	before, _ := unix.Getpriority(unix.PRIO_PROCESS, unix.Gettid())
	yield()
	if after, err := unix.Getpriority(unix.PRIO_PROCESS, unix.Gettid()); err != nil || after != before {
		t.Errorf("the priority changed from %d to %d (%v)", before, after, err)
	}
}
