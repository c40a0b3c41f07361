// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"slices"
	"sync"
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

// ramLimit is the state with which a node's RAM limit follows the available RAM.
type ramLimit struct {
	mu      sync.Mutex
	planned tensor.Bytes   // The announced limit. It is set by the first reading.
	ceiling tensor.Bytes   // Loaded stages may still allocate the memory that an earlier limit allowed.
	usable  []tensor.Bytes // The latest readings, which include the agent's own memory.
}

// followsRAM reports whether the node's RAM limit follows the available RAM. That needs Config.ReadRAM and a GPU with
// its own memory, because a CPU's worker keeps memory outside the account.
func (a *Agent) followsRAM() bool {
	hasDiscreteGPU := slices.ContainsFunc(a.devices, func(u *localDevice) bool { return !u.info.InRAM() })
	return a.cfg.ReadRAM != nil && a.cfg.Host != nil && hasDiscreteGPU
}

// followAvailableRAM makes the node's RAM limit follow the memory that other programs leave, until ctx ends.
func (a *Agent) followAvailableRAM(ctx context.Context) {
	if !a.followsRAM() {
		return
	}
	tick := time.NewTicker(ramPollInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			a.updateRAMLimit(ctx, false)
		case <-ctx.Done():
			return
		}
	}
}

// updateRAMLimit reads the machine's RAM, and announces a changed limit before it returns.
//
// isHandover means that a program beside the agent has just returned its memory. Its next request is planned at once,
// so a single reading may raise the limit, unless a load is in progress.
func (a *Agent) updateRAMLimit(ctx context.Context, isHandover bool) {
	if !a.followsRAM() {
		return
	}
	l := &a.ram
	l.mu.Lock()
	defer l.mu.Unlock()
	ram, err := a.cfg.ReadRAM()
	if err != nil {
		return
	}
	if l.usable == nil {
		l.planned = a.cfg.Memory
		l.ceiling = a.cfg.Memory
	}
	used, _, _ := a.cfg.Host.Use()
	reading := ram.Available + used + a.models.Tensors.Bytes()
	l.usable = append(l.usable[max(0, len(l.usable)+1-ramReadings):], reading)
	isLoading := slices.ContainsFunc(a.devices, func(u *localDevice) bool { return u.loads.Load() > 0 })
	if isHandover && !isLoading {
		l.usable = slices.DeleteFunc(l.usable, func(earlier tensor.Bytes) bool { return earlier < reading })
	}
	lowest := slices.Min(l.usable)/100*plannedRAMPercent - a.cfg.Reserve
	highest := slices.Max(l.usable)/100*plannedRAMPercent - a.cfg.Reserve
	next := min(max(l.planned, lowest), highest)
	hasChanged := max(next-l.planned, l.planned-next) > ram.Total/ramStepDivisor
	if hasChanged {
		l.planned = next
		l.ceiling = max(l.ceiling, next)
	}
	if isLoading {
		a.cfg.Host.SetLimit(min(l.ceiling, slices.Max(l.usable)/100*loadRAMPercent-a.cfg.Reserve))
	} else {
		a.cfg.Host.SetLimit(l.ceiling)
	}
	if hasChanged { // In the record, 0 would mean the memory of the CPU device.
		a.publish(ctx, func(r *pb.NodeRecord) { r.HostMemoryBytes = uint64(max(1, next-overhead)) })
	}
}
