// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cores

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/internal/testing/cluster"
)

// PinQueues returns a native.Config.Begin that binds each of a device's queues to its own core, and a
// description for the report.
func PinQueues() (func(native.Queue), string, error) {
	var all unix.CPUSet
	if err := unix.SchedGetaffinity(0, &all); err != nil {
		return nil, "", fmt.Errorf("cores of this process: %w", err)
	}
	var cores []int
	for c := 0; len(cores) < 2 && c < 1024; c++ {
		if all.IsSet(c) {
			cores = append(cores, c)
		}
	}
	if len(cores) < 2 {
		return nil, "", errors.New("computing and copying need a core each, and this process has one")
	}
	return func(q native.Queue) {
		runtime.LockOSThread()
		var one unix.CPUSet
		one.Set(cores[q])
		_ = unix.SchedSetaffinity(0, &one) // a core of our own set
	}, fmt.Sprintf("computing on core %d, copying on core %d", cores[native.Computing], cores[native.Copying]), nil
}

// PinDevice returns a native.Config.Begin that binds all queues of a device to core number n of this process's
// cores.
func PinDevice(n int) (func(native.Queue), error) {
	one, err := nthCore(n)
	if err != nil {
		return nil, err
	}
	return func(native.Queue) {
		runtime.LockOSThread()
		_ = unix.SchedSetaffinity(0, one) // a core of our own set
	}, nil
}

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

// Pin binds each named process to its own core, if there are enough cores. It returns a description for the
// report.
func Pin(c *cluster.Cluster, names ...string) (string, error) {
	var all unix.CPUSet
	if err := unix.SchedGetaffinity(0, &all); err != nil {
		return "", fmt.Errorf("cores of this process: %w", err)
	}
	if all.Count() < len(names) {
		return fmt.Sprintf("%d cores for all", all.Count()), nil
	}
	for i, name := range names {
		if err := PinTree(c.Process(name).PID(), i); err != nil {
			return "", fmt.Errorf("%s: %w", name, err)
		}
	}
	return fmt.Sprintf("each agent on a core of its own, of %d", all.Count()), nil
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
