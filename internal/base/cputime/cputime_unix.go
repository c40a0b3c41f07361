// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

// Package cputime reports the CPU time that this process has used. Benchmarks import it.
package cputime

import (
	"time"

	"golang.org/x/sys/unix"
)

// Used is the time on all cores, in the system too; 0 where it cannot be told.
func Used() time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		return 0
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
