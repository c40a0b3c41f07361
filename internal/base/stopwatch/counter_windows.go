// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stopwatch

import (
	"unsafe"

	"golang.org/x/sys/windows"
)

var (
	kernel32       = windows.NewLazySystemDLL("kernel32.dll")
	queryCounter   = kernel32.NewProc("QueryPerformanceCounter")
	queryFrequency = kernel32.NewProc("QueryPerformanceFrequency")
)

// readCounter returns the performance counter and its frequency. Neither call can fail.
func readCounter() (ticks, perSecond int64) {
	_, _, _ = queryFrequency.Call(uintptr(unsafe.Pointer(&perSecond)))
	_, _, _ = queryCounter.Call(uintptr(unsafe.Pointer(&ticks)))
	return ticks, perSecond
}
