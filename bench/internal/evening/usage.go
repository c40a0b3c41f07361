// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/cluster"
)

// eveningUsage has a household's counters, in seconds and bytes.
type eveningUsage struct {
	pcs                         [2]pcUsage
	comfyUI, child, coordinator float64 // CPU time
	sent                        float64 // by the first PC
	machine                     float64 // CPU time of all programs, including those outside the benchmark
}

type pcUsage struct {
	agent, worker     float64 // CPU time
	compute, transfer float64 // the GPU's time
	read              float64 // by the agent, from files and sockets
}

func (u eveningUsage) since(before eveningUsage) eveningUsage {
	for i, b := range before.pcs {
		p := u.pcs[i]
		u.pcs[i] = pcUsage{p.agent - b.agent, p.worker - b.worker, p.compute - b.compute, p.transfer - b.transfer, p.read - b.read}
	}
	return eveningUsage{u.pcs, u.comfyUI - before.comfyUI, u.child - before.child, u.coordinator - before.coordinator, u.sent - before.sent, u.machine - before.machine}
}

func (u eveningUsage) gpuSeconds() float64 { return u.pcs[0].compute + u.pcs[1].compute }

func (u eveningUsage) cpuSeconds() float64 {
	return u.comfyUI + u.child + u.coordinator + u.pcs[0].agent + u.pcs[0].worker + u.pcs[1].agent + u.pcs[1].worker
}

// readNumbers returns the first count numbers after a label in a file. Missing ones are 0, because a process may have ended.
func readNumbers(file, label string, count int) []float64 {
	text, _ := os.ReadFile(file)
	_, rest, _ := strings.Cut(string(text), label)
	fields, numbers := strings.Fields(rest), make([]float64, count)
	for i := range min(count, len(fields)) {
		numbers[i], _ = strconv.ParseFloat(fields[i], 64)
	}
	return numbers
}

func readProcessField(pid int, file, label string) float64 {
	return readNumbers(fmt.Sprintf("/proc/%d/%s", pid, file), label, 1)[0]
}

// splitCPUSeconds returns the CPU time of a process, and that of its descendants.
func splitCPUSeconds(p *cluster.Process) (own, descendants float64) {
	used, _ := p.CPUTime() // a process that has ended fails the run elsewhere
	return used.Seconds(), (cores.TreeCPUTime(p) - used).Seconds()
}

// readMachineCPUSeconds returns the CPU time of all programs since the machine has started.
func readMachineCPUSeconds() float64 {
	ticks := readNumbers("/proc/stat", "cpu", 3) // user, nice and system, of 10 ms each
	return (ticks[0] + ticks[1] + ticks[2]) / 100
}

func (h *eveningHome) readUsage() (u eveningUsage) {
	u.comfyUI, u.child = splitCPUSeconds(h.Comfy.Process)
	u.coordinator, _ = splitCPUSeconds(h.Cluster.Process(cluster.Coordinator))
	sent, _ := h.Cluster.Network.Hosts()[0].Sent() // the link exists as long as the cluster
	u.sent = float64(sent)
	u.machine = readMachineCPUSeconds()
	for i, name := range h.Agents {
		agent, pc := h.Cluster.Process(name), &u.pcs[i]
		pc.agent, pc.worker = splitCPUSeconds(agent)
		pc.read = readProcessField(agent.PID(), "io", "rchar:")
		pc.compute, pc.transfer = h.readGPUSeconds(name)
	}
	return u
}

// busyPattern matches the files in which the workers of a PC report their GPU time.
func (h *eveningHome) busyPattern(pc string) string { return filepath.Join(h.gpuFolder(pc), "busy-*") }

func (h *eveningHome) readGPUSeconds(pc string) (compute, transfer float64) {
	files, _ := filepath.Glob(h.busyPattern(pc)) // the pattern is valid
	for _, file := range files {
		busy := readNumbers(file, "", 2)
		compute, transfer = compute+busy[0], transfer+busy[1]
	}
	return compute, transfer
}

// readRAM returns the resident bytes of all processes, without mapped files. Memory that a process shares with its
// descendants counts once.
func (h *eveningHome) readRAM() (total float64) {
	for _, p := range append(h.Cluster.Processes(), h.Comfy.Process) {
		var shared float64
		for _, pid := range cores.ProcessTree(p.PID()) {
			total += readProcessField(pid, "status", "RssAnon:")
			shared = max(shared, readProcessField(pid, "status", "RssShmem:"))
		}
		total += shared
	}
	return total * 1024
}

// hasCopies reports whether the second PC's file cache has complete copies of all files.
func (h *eveningHome) hasCopies(files []modelFile) bool {
	return len(h.Agents) > 1 && !slices.ContainsFunc(files, func(file modelFile) bool {
		found, _ := filepath.Glob(filepath.Join(h.dir, h.Agents[1], "weights", "*", file.name())) // the pattern is valid
		return len(found) == 0
	})
}

// copyEnd is the moment at which the second PC had the diffusion model.
type copyEnd struct {
	at   time.Time    // zero if that has not happened
	used eveningUsage // since the first prompt
}

// eveningMonitor polls a household for its peak RAM and for the end of the copy.
type eveningMonitor struct {
	mu      sync.Mutex
	peakRAM float64
	copied  copyEnd
}

const monitorInterval = 500 * time.Millisecond

// watch polls until ctx ends.
func (m *eveningMonitor) watch(ctx context.Context, h *eveningHome, files []modelFile) {
	before := h.readUsage()
	for ctx.Err() == nil {
		m.mu.Lock()
		m.peakRAM = max(m.peakRAM, h.readRAM())
		if m.copied.at.IsZero() && h.hasCopies(files) {
			m.copied = copyEnd{time.Now(), h.readUsage().since(before)}
		}
		m.mu.Unlock()
		backoff.Sleep(ctx, monitorInterval)
	}
}

// take returns the peak RAM since its last call, and the end of the copy.
func (m *eveningMonitor) take() (peakRAM float64, copied copyEnd) {
	m.mu.Lock()
	defer m.mu.Unlock()
	peakRAM, m.peakRAM = m.peakRAM, 0
	return peakRAM, m.copied
}
