// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"slices"
	"time"

	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// ramPollInterval is the time between two readings of the machine's RAM.
	ramPollInterval = time.Second
	// ramReadings is the number of readings that must agree on a change. The account and the system do not count an
	// allocation at the same moment.
	ramReadings = 3
	// ramStepDivisor gives the part of the machine's RAM by which the limit must change before it is announced.
	ramStepDivisor = 64
	// Plans may use plannedRAMPercent of the RAM that other programs leave, and a load in progress loadRAMPercent.
	plannedRAMPercent = 90
	loadRAMPercent    = 97
)

// followAvailableRAM makes the node's RAM limit follow the memory that other programs leave, until ctx ends. It does
// nothing without Config.ReadRAM or a GPU with its own memory, because a CPU's worker keeps memory outside the account.
func (a *Agent) followAvailableRAM(ctx context.Context) {
	hasDiscreteGPU := slices.ContainsFunc(a.devices, func(u *localDevice) bool { return !u.info.InRAM() })
	if a.cfg.ReadRAM == nil || a.cfg.Host == nil || !hasDiscreteGPU {
		return
	}
	tick := time.NewTicker(ramPollInterval)
	defer tick.Stop()
	planned := a.cfg.Memory
	ceiling := a.cfg.Memory   // Loaded stages may still allocate the memory that an earlier limit allowed.
	var usable []tensor.Bytes // The latest readings include the agent's own memory.
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		ram, err := a.cfg.ReadRAM()
		if err != nil {
			continue
		}
		used, _, _ := a.cfg.Host.Use()
		usable = append(usable[max(0, len(usable)+1-ramReadings):], ram.Available+used+a.models.Tensors.Bytes())
		lowest := slices.Min(usable)/100*plannedRAMPercent - a.cfg.Reserve
		highest := slices.Max(usable)/100*plannedRAMPercent - a.cfg.Reserve
		next := min(max(planned, lowest), highest)
		hasChanged := max(next-planned, planned-next) > ram.Total/ramStepDivisor
		if hasChanged {
			planned = next
			ceiling = max(ceiling, planned)
		}
		if slices.ContainsFunc(a.devices, func(u *localDevice) bool { return u.loads.Load() > 0 }) {
			a.cfg.Host.SetLimit(min(ceiling, slices.Max(usable)/100*loadRAMPercent-a.cfg.Reserve))
		} else {
			a.cfg.Host.SetLimit(ceiling)
		}
		if hasChanged { // In the record, 0 would mean the memory of the CPU device.
			a.publish(ctx, func(r *pb.NodeRecord) { r.HostMemoryBytes = uint64(max(1, planned-overhead)) })
		}
	}
}
