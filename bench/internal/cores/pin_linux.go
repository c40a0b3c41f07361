// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cores

import (
	"errors"
	"fmt"
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// nthCore returns a set with core number n of this process's cores.
func nthCore(n int) (*unix.CPUSet, error) {
	var all, one unix.CPUSet
	if err := unix.SchedGetaffinity(0, &all); err != nil {
		return nil, fmt.Errorf("cores of this process: %w", err)
	}
	for core := range 1024 {
		if !all.IsSet(core) {
			continue
		}
		if n--; n < 0 {
			one.Set(core)
			return &one, nil
		}
	}
	return nil, errors.New("this process has too few cores")
}

// PinTree binds a process and its descendants to core number n of this process's cores. Threads and
// processes that they start later inherit the core.
func PinTree(pid, n int) error {
	one, err := nthCore(n)
	if err != nil {
		return err
	}
	for _, process := range ProcessTree(pid) {
		tasks, err := os.ReadDir(fmt.Sprintf("/proc/%d/task", process))
		if err != nil && process == pid {
			return fmt.Errorf("list the threads: %w", err)
		}
		for _, t := range tasks {
			if id, err := strconv.Atoi(t.Name()); err == nil {
				_ = unix.SchedSetaffinity(id, one) // the thread may have ended
			}
		}
	}
	return nil
}
