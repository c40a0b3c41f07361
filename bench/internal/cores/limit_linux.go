// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cores

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
)

// groupsOfProcesses is where Linux has its control groups.
const groupsOfProcesses = "/sys/fs/cgroup"

// Limit limits processes to a part of one core until end is called. It uses a control group.
func Limit(part float64, pids ...int) (end func(), err error) {
	const period = 10_000 // µs
	quota := strconv.Itoa(int(period * part))
	parent, limits := groupsOfProcesses, [][2]string{{"cpu.max", quota + " " + strconv.Itoa(period)}}
	if _, err := os.Stat(filepath.Join(groupsOfProcesses, "cpu", "cpu.cfs_quota_us")); err == nil { // version 1
		parent, limits = filepath.Join(groupsOfProcesses, "cpu"), [][2]string{{"cpu.cfs_period_us", strconv.Itoa(period)}, {"cpu.cfs_quota_us", quota}}
	}
	dir, err := os.MkdirTemp(parent, "distorch-bench-")
	if err != nil {
		return nil, fmt.Errorf("control group for a slow core: %w; run as root", err)
	}
	end = func() {
		for _, pid := range pids {
			_ = os.WriteFile(filepath.Join(parent, "cgroup.procs"), []byte(strconv.Itoa(pid)), 0)
		}
		_ = os.Remove(dir) // a group that is not empty stays until its process ends
	}
	for _, pid := range pids {
		limits = append(limits, [2]string{"cgroup.procs", strconv.Itoa(pid)})
	}
	for _, l := range limits {
		if err := os.WriteFile(filepath.Join(dir, l[0]), []byte(l[1]), 0); err != nil {
			end()
			return nil, fmt.Errorf("control group for a slow core: %w", err)
		}
	}
	return end, nil
}
