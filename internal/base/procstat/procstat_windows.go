// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package procstat

import (
	"errors"
	"fmt"
	"slices"
	"time"
	"unsafe"

	"golang.org/x/sys/windows"
)

const (
	stateWaiting    = 5 // of KTHREAD_STATE
	reasonSuspended = 5 // of KWAIT_REASON
)

// threadInfo is SYSTEM_THREAD_INFORMATION.
type threadInfo struct {
	_                 [3]int64
	_                 uint32
	_                 [3]uintptr
	_                 [3]uint32
	state, waitReason uint32
	_                 uint32
}

func (t threadInfo) canRun() bool { return t.state != stateWaiting || t.waitReason != reasonSuspended }

// Read returns the state of a process, which is suspended if all its threads are. It lists all
// processes, which can take milliseconds.
func Read(pid int) (Stat, error) {
	list, err := listProcesses()
	if err != nil {
		return Stat{}, fmt.Errorf("list the processes: %w", err)
	}
	const header = int(unsafe.Sizeof(windows.SYSTEM_PROCESS_INFORMATION{}))
	for len(list) >= header {
		p := (*windows.SYSTEM_PROCESS_INFORMATION)(unsafe.Pointer(&list[0]))
		if n := int(p.NumberOfThreads); p.UniqueProcessID == uintptr(pid) && n > 0 && header+n*int(unsafe.Sizeof(threadInfo{})) <= len(list) {
			threads := unsafe.Slice((*threadInfo)(unsafe.Pointer(&list[header])), n)
			return Stat{
				IsSuspended: !slices.ContainsFunc(threads, threadInfo.canRun),
				CPU:         time.Duration(p.UserTime+p.KernelTime) * 100 * time.Nanosecond,
				PageIns:     uint64(p.HardFaultCount),
			}, nil
		}
		if p.NextEntryOffset == 0 {
			break
		}
		list = list[min(int(p.NextEntryOffset), len(list)):]
	}
	return Stat{}, fmt.Errorf("process %d does not exist", pid)
}

// listProcesses returns the system's records of all processes, each followed by those of its threads.
func listProcesses() (list []byte, err error) {
	for size := uint32(1 << 20); size <= 64<<20; size *= 2 {
		list = make([]byte, size)
		err = windows.NtQuerySystemInformation(windows.SystemProcessInformation, unsafe.Pointer(&list[0]), size, nil)
		if !errors.Is(err, windows.STATUS_INFO_LENGTH_MISMATCH) {
			break
		}
	}
	return list, err
}
