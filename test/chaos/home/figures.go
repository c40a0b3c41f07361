// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/cluster"
)

// figures are the measured durations by name.
type figures map[string][]time.Duration

func (f figures) add(name string, d time.Duration) {
	f[name] = append(f[name], d)
	fmt.Printf("  %s: %.1f s\n", name, d.Seconds())
}

func (f figures) print() {
	for _, name := range slices.Sorted(maps.Keys(f)) {
		all := slices.Sorted(slices.Values(f[name]))
		fmt.Printf("%s: median %.1f s, longest %.1f s, of %d\n", name, all[len(all)/2].Seconds(), slices.Max(all).Seconds(), len(all))
	}
}

// listProcessTree returns a process and its descendants.
func listProcessTree(pid int) []int {
	children := map[int][]int{}
	files, _ := filepath.Glob("/proc/[0-9]*/status")
	for _, file := range files {
		text, _ := os.ReadFile(file) // the process may have ended
		_, ids, _ := strings.Cut(string(text), "\nPid:")
		var child, parent int
		if _, err := fmt.Sscanf(ids, "%d\nPPid: %d", &child, &parent); err == nil {
			children[parent] = append(children[parent], child)
		}
	}
	pids := []int{pid}
	for i := 0; i < len(pids); i++ {
		pids = append(pids, children[pids[i]]...)
	}
	return pids
}

// usage is what a PC's distorch and its running children have consumed.
type usage struct {
	cpu          time.Duration
	writtenBytes int64 // to the disk, by the Go process
}

func (p *pc) readUsage() (u usage, err error) {
	for _, pid := range listProcessTree(p.process.PID()) {
		cpu, _ := cluster.CPUTimeOf(pid) // a short-lived child may have ended
		u.cpu += cpu
	}
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", p.process.PID()))
	if err != nil {
		return u, err
	}
	_, value, _ := strings.Cut(string(text), "\nwrite_bytes:")
	_, err = fmt.Sscan(value, &u.writtenBytes)
	return u, err
}

// measureIdle prints what the PCs consume beside an idle ComfyUI, with the model loaded.
func (h *household) measureIdle(ctx context.Context) error {
	const settle = 40 * time.Second // until the runs and their streams have ended
	before := map[*pc]usage{}
	for _, wait := range []time.Duration{settle, h.idle} {
		if !backoff.Sleep(ctx, wait) {
			return context.Cause(ctx)
		}
		for _, p := range []*pc{h.den, h.attic} {
			now, err := p.readUsage()
			if err != nil {
				return err
			}
			if first, ok := before[p]; ok {
				percent, megabytes := 100*(now.cpu-first.cpu).Seconds()/wait.Seconds(), float64(now.writtenBytes-first.writtenBytes)/1e6
				fmt.Printf("idle `distorch %s`: %.2f %% of a core, %.0f MB written per day\n", p.args[0], percent, megabytes*24/wait.Hours())
			}
			before[p] = now
		}
	}
	return nil
}
