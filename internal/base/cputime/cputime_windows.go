// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cputime reports the CPU time that this process has used. Benchmarks import it.
package cputime

import (
	"time"

	"golang.org/x/sys/windows"
)

// Used is the time on all cores, in the system too; 0 where it cannot be told.
func Used() time.Duration {
	var created, exited, kernel, user windows.Filetime
	if err := windows.GetProcessTimes(windows.CurrentProcess(), &created, &exited, &kernel, &user); err != nil {
		return 0
	}
	ticks := func(f windows.Filetime) int64 { return int64(f.HighDateTime)<<32 + int64(f.LowDateTime) } // of 100 ns
	return time.Duration(100 * (ticks(kernel) + ticks(user)))
}
