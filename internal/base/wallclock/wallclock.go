// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build chaosclock && linux && amd64

// Package wallclock moves the wall clock of the process that it is built into:
// time.Now jumps, timers and durations go on. cmd/distorch imports it with the build
// tag chaosclock, which `make chaos` uses; no other build has it.
//
// On SIGUSR2 the process reads by how many seconds from the file that
// DISTORCH_CHAOS_CLOCK names.
package wallclock

import (
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	_ "unsafe" // for the runtime's own variable
)

// Seconds is how far the clock is ahead.
var Seconds int64

// kernel is the function that tells the time.
var kernel uintptr

//go:linkname clockGettime runtime.vdsoClockgettimeSym
var clockGettime uintptr

func address() uintptr

// Listen takes the clock over and moves it when it is told to. It says whether the
// kernel's function was there to be replaced.
func Listen() bool {
	if clockGettime == 0 {
		return false
	}
	kernel = clockGettime
	clockGettime = address()
	asked := make(chan os.Signal, 1)
	signal.Notify(asked, syscall.SIGUSR2)
	go func() {
		for range asked {
			text, err := os.ReadFile(os.Getenv("DISTORCH_CHAOS_CLOCK"))
			if err == nil {
				var by int64
				if by, err = strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64); err == nil {
					atomic.StoreInt64(&Seconds, by)
				}
			}
			if err != nil {
				fmt.Fprintln(os.Stderr, "chaos clock:", err)
			}
		}
	}()
	return true
}
