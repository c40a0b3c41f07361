// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package household

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/test/support/cluster"
)

// householdCPU is the CPU time of a household's processes, each with its descendants.
type householdCPU struct {
	agents               []time.Duration
	comfyUI, coordinator time.Duration
	stolen               time.Duration // from all cores, by the host of a virtual machine
}

// parseStealTime returns the steal time in the text of /proc/stat, or 0 if it has none.
func parseStealTime(stat string) time.Duration {
	const column, tick = 8, 10 * time.Millisecond
	fields := strings.Fields(stat)
	if len(fields) <= column {
		return 0
	}
	ticks, _ := strconv.ParseInt(fields[column], 10, 64) // 0 after an error
	return time.Duration(ticks) * tick
}

// describeSteal returns a clause for a figure's details if a hypervisor took at least 2 % of a core, and otherwise "".
func describeSteal(r *householdRounds) string {
	share := r.cpu.stolen.Seconds() / totalSeconds(r.warm())
	if share < 0.02 {
		return ""
	}
	return fmt.Sprintf("; the hypervisor took %.0f %% of a core", 100*share)
}

// readCPU returns the CPU time since the household's start.
func (h *Home) readCPU() householdCPU {
	stat, _ := os.ReadFile("/proc/stat") // without it, no steal time is reported
	used := householdCPU{comfyUI: cores.TreeCPUTime(h.Comfy.Process), stolen: parseStealTime(string(stat))}
	if h.Cluster != nil {
		used.coordinator = cores.TreeCPUTime(h.Cluster.Process(cluster.Coordinator))
	}
	for _, name := range h.Agents {
		used.agents = append(used.agents, cores.TreeCPUTime(h.Cluster.Process(name)))
	}
	return used
}

// addRound adds the CPU time between two readings.
func (c *householdCPU) addRound(before, after householdCPU) {
	if c.agents == nil {
		c.agents = make([]time.Duration, len(after.agents))
	}
	for i := range c.agents {
		c.agents[i] += after.agents[i] - before.agents[i]
	}
	c.stolen += after.stolen - before.stolen
	c.comfyUI += after.comfyUI - before.comfyUI
	c.coordinator += after.coordinator - before.coordinator
}

// describeCPU explains a gain by the warm rounds' CPU time. The gain is the sum of both agents' shares, divided by one
// agent's share and by the ratio of their CPU times. That ratio exceeds 1 if the cores slow each other.
func describeCPU(one, two *householdRounds) string {
	share := func(r *householdRounds, used ...time.Duration) string {
		var shares []string
		for _, d := range used {
			shares = append(shares, fmt.Sprintf("%.0f %%", 100*d.Seconds()/totalSeconds(r.warm())))
		}
		return strings.Join(shares, " and ")
	}
	return fmt.Sprintf("the agents computed for %s of the time (one agent %s), with %.2f times one agent's CPU time; ComfyUI and the coordinator took %s of a core",
		share(two, two.cpu.agents...), share(one, one.cpu.agents...), totalSeconds(two.cpu.agents)/totalSeconds(one.cpu.agents), share(two, two.cpu.comfyUI, two.cpu.coordinator))
}

func totalSeconds(times []time.Duration) (total float64) {
	for _, d := range times {
		total += d.Seconds()
	}
	return total
}
