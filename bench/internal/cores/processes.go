// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cores binds processes to CPU cores, and limits and reads their CPU time.
//
// The benchmarks import it.
package cores

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/test/support/cluster"
)

// ProcessTree returns a process and its descendants, such as an agent and its PyTorch workers.
func ProcessTree(pid int) []int {
	tree := []int{pid}
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid)) // the pattern is valid
	for _, list := range lists {
		text, _ := os.ReadFile(list) // a thread may have ended
		for field := range strings.FieldsSeq(string(text)) {
			if child, err := strconv.Atoi(field); err == nil {
				tree = append(tree, ProcessTree(child)...)
			}
		}
	}
	return tree
}

// TreeCPUTime returns the CPU time that a process and its descendants have used.
func TreeCPUTime(p *cluster.Process) (total time.Duration) {
	for _, pid := range ProcessTree(p.PID()) {
		used, _ := cluster.CPUTimeOf(pid) // the process may have ended
		total += used
	}
	return total
}
