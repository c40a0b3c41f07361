// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/cluster"
)

// minListedRAM leaves out short helpers, such as the stand-in's nvidia-smi. It is in bytes.
const minListedRAM = 30e6

// processRAM is the private resident memory of a process, without mapped files.
type processRAM struct {
	name  string
	bytes float64
}

// peakRAM has the highest readings of a household's RAM. Only one goroutine may use it at a time.
type peakRAM struct {
	byPID map[int]processRAM
	total float64 // in bytes, at one time, with shared memory
}

// watch reads the RAM each second until ctx ends.
func (p *peakRAM) watch(ctx context.Context, h *eveningHome) {
	roots := map[string]*cluster.Process{"ComfyUI": h.Comfy.Process, "coordinator": h.Cluster.Process(cluster.Coordinator)}
	for _, name := range h.Agents {
		roots["agent "+name] = h.Cluster.Process(name)
	}
	for ; ctx.Err() == nil; backoff.Sleep(ctx, time.Second) {
		p.total = max(p.total, h.readRAM())
		for root, process := range roots {
			for _, pid := range cores.ProcessTree(process.PID()) {
				name := root
				if pid != process.PID() {
					command, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // The process may have ended.
					name += "'s " + nameDescendant(string(command))
				}
				p.add(pid, processRAM{name, 1024 * readProcessField(pid, "status", "RssAnon:")})
			}
		}
	}
}

// nameDescendant returns the role of a process that ComfyUI or an agent has started with this command line.
func nameDescendant(command string) string {
	switch {
	case strings.Contains(command, "--guest"):
		return "guest"
	case strings.Contains(command, "child/program.py"):
		return "child"
	}
	return "worker"
}

func (p *peakRAM) add(pid int, reading processRAM) {
	if p.byPID == nil {
		p.byPID = map[int]processRAM{}
	}
	if reading.bytes >= minListedRAM && reading.bytes > p.byPID[pid].bytes {
		p.byPID[pid] = reading
	}
}

// describe lists each process's peak. A process that was started again appears again.
func (p *peakRAM) describe() string {
	var parts []string
	for _, process := range slices.SortedFunc(maps.Values(p.byPID), func(a, b processRAM) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(b.bytes, a.bytes))
	}) {
		parts = append(parts, fmt.Sprintf("%s %.2f GB", process.name, process.bytes/1e9))
	}
	return strings.Join(parts, ", ")
}
