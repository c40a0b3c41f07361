// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package procstat

import (
	"bytes"
	"fmt"
	"os"
	"time"
)

// clockTick is the unit of times in /proc (USER_HZ).
const clockTick = 10 * time.Millisecond

// Read returns the state of a process.
func Read(pid int) (Stat, error) {
	line, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return Stat{}, err
	}
	return parse(line)
}

// parse reads fields 3, 12, 14 and 15 of proc_pid_stat(5). They follow the program's name, which may
// contain spaces and parentheses.
func parse(line []byte) (Stat, error) {
	var state, skip string
	var pageIns, user, kernel uint64
	fields := string(line[bytes.LastIndexByte(line, ')')+1:])
	if _, err := fmt.Sscan(fields, &state, &skip, &skip, &skip, &skip, &skip, &skip, &skip, &skip, &pageIns, &skip, &user, &kernel); err != nil {
		return Stat{}, fmt.Errorf("parse the process status %q: %w", line, err)
	}
	return Stat{IsSuspended: state == "T" || state == "t", CPU: time.Duration(user+kernel) * clockTick, PageIns: pageIns}, nil
}
