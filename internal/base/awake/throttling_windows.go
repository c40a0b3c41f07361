// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package awake

import (
	"unsafe"

	"golang.org/x/sys/windows"
)

// DisableThrottling opts a process out of power throttling, which slows processes without a visible window.
// A failure is ignored, because older systems do not throttle.
func DisableThrottling(pid int) {
	const processPowerThrottling, executionSpeed = 4, 1 // processthreadsapi.h
	process, err := windows.OpenProcess(windows.PROCESS_SET_INFORMATION, false, uint32(pid))
	if err != nil {
		return
	}
	defer func() { _ = windows.CloseHandle(process) }()
	state := struct{ version, controlMask, stateMask uint32 }{1, executionSpeed, 0}
	if set := windows.NewLazySystemDLL("kernel32.dll").NewProc("SetProcessInformation"); set.Find() == nil {
		size := unsafe.Sizeof(state)
		_, _, _ = set.Call(uintptr(process), processPowerThrottling, uintptr(unsafe.Pointer(&state)), size)
	}
}
