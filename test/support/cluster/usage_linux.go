// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/model/tensor"
)

// HeldMemory is what the process holds.
func (p *Process) HeldMemory() (tensor.Bytes, error) { return readResidentBytes(p.PID()) }

// CPUTime is what the process has used, in ticks of 10 ms.
func (p *Process) CPUTime() (time.Duration, error) { return CPUTimeOf(p.PID()) }

// CPUTimeOf is [Process.CPUTime] for any process.
func CPUTimeOf(pid int) (time.Duration, error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(text), ") ") // a name may have spaces
	fields := strings.Fields(rest)
	if len(fields) < 13 {
		return 0, fmt.Errorf("process %d: its stat is %q", pid, text)
	}
	user, err := strconv.ParseInt(fields[11], 10, 64)
	if err != nil {
		return 0, err
	}
	system, err := strconv.ParseInt(fields[12], 10, 64)
	return time.Duration(user+system) * 10 * time.Millisecond, err
}

func readResidentBytes(pid int) (tensor.Bytes, error) {
	const field = "VmRSS:"
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(text)) {
		if rest, ok := strings.CutPrefix(line, field); ok {
			n, err := strconv.ParseInt(strings.TrimSpace(strings.TrimSuffix(strings.TrimSpace(rest), "kB")), 10, 64)
			return tensor.Bytes(n << 10), err
		}
	}
	return 0, fmt.Errorf("process %d: its status has no %s", pid, field)
}
