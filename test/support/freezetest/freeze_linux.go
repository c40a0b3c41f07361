// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package freezetest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

const timeout = 10 * time.Second

// Process sends SIGSTOP, and returns when every thread of the process has stopped.
// One thread handles the signal. The others keep working until the kernel has scheduled that thread.
func Process(t testing.TB, pid int) {
	t.Helper()
	if pid <= 0 {
		t.Fatalf("%d is not the ID of a process", pid)
	}
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		t.Fatalf("cannot stop process %d: %v", pid, err)
	}
	tick := time.NewTicker(2 * time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(timeout); !isStopped(pid); <-tick.C {
		if time.Now().After(deadline) {
			t.Fatalf("process %d has not stopped after %v", pid, timeout)
		}
	}
}

func isStopped(pid int) bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // The pattern is valid.
	for _, path := range threads {
		status, err := os.ReadFile(path)
		if err != nil || !strings.Contains(string(status), "\nState:\tT") {
			return false
		}
	}
	return len(threads) > 0
}
