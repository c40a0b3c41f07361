// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package procstat

import (
	"fmt"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	stateStopped   = 4 // SSTOP
	callPIDInfo    = 2 // PROC_INFO_CALL_PIDINFO
	flavorTaskInfo = 4 // PROC_PIDTASKINFO
)

// taskInfo is struct proc_taskinfo. Its times are in ticks of the time base.
type taskInfo struct {
	_            [2]uint64
	user, kernel uint64
	_            [2]uint64
	_            [2]uint32
	pageIns      uint32
	_            [9]uint32
}

// Read returns the state of a process. The counters are 0 if the system withholds them.
func Read(pid int) (Stat, error) {
	process, err := unix.SysctlKinfoProc("kern.proc.pid", pid)
	if err != nil {
		return Stat{}, fmt.Errorf("read the state of process %d: %w", pid, err)
	}
	stat := Stat{IsSuspended: process.Proc.P_stat == stateStopped}
	var task taskInfo
	_, _, errno := syscall.Syscall6(syscall.SYS_PROC_INFO, callPIDInfo, uintptr(pid), flavorTaskInfo, 0, uintptr(unsafe.Pointer(&task)), unsafe.Sizeof(task))
	if hertz, err := unix.SysctlUint64("hw.tbfrequency"); errno == 0 && err == nil && hertz > 0 {
		stat.CPU = time.Duration(float64(task.user+task.kernel) / float64(hertz) * float64(time.Second))
		stat.PageIns = uint64(task.pageIns)
	}
	return stat, nil
}
