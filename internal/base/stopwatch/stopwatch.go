// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package stopwatch measures short durations on every platform.
//
// On Windows, time.Now advances in steps of up to 15.6 ms, so a copy of 3 ms usually appears to take no time.
// Any package may import this one.
package stopwatch

import "time"

// Stopwatch holds the start of a measurement.
type Stopwatch struct {
	began time.Time
	ticks int64 // of the performance counter
}

// Start begins a measurement.
func Start() Stopwatch {
	ticks, _ := readCounter()
	return Stopwatch{time.Now(), ticks}
}

// Elapsed returns the time since Start. In a testing/synctest bubble, that is virtual time.
func (s Stopwatch) Elapsed() time.Duration {
	ticks, perSecond := readCounter()
	isVirtual := s.began == s.began.Round(0) // only real time has a monotonic reading
	if perSecond == 0 || isVirtual {
		return time.Since(s.began)
	}
	return time.Duration(float64(ticks-s.ticks) / float64(perSecond) * float64(time.Second))
}
