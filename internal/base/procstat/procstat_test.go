// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux || darwin || windows

package procstat

import (
	"os"
	"testing"
)

func TestOwnProcessUsesCPU(t *testing.T) {
	for range 1_000_000 {
		stat, err := Read(os.Getpid())
		if err != nil || stat.IsSuspended {
			t.Fatalf("got %+v and %v", stat, err)
		}
		if stat.CPU > 0 {
			return
		}
	}
	t.Error("the CPU time stays at 0")
}
