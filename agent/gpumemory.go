// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/gpumemory"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// sharedReserve is the memory left free on a GPU that a desktop or ComfyUI also uses.
	sharedReserve = 2 * tensor.GiB
	// pagingReserve is the memory left free on any GPU whose driver pages.
	pagingReserve = tensor.GiB
)

// DefaultReserve returns the memory that is left free on a GPU of this capacity unless agent.devices
// sets a reserve. shared says that a desktop or ComfyUI uses the GPU too.
func DefaultReserve(d engine.Device, capacity tensor.Bytes, shared bool) tensor.Bytes {
	switch {
	case d.InRAM() || d.Simulated:
		return 0
	case shared:
		return min(sharedReserve, capacity/4)
	case d.Pages:
		return min(pagingReserve, capacity/4)
	}
	return 0
}

// tracker returns the memory tracker of the device's latest session.
func (u *localDevice) tracker() *gpumemory.Tracker {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.memory
}

// refreshMemory sets a working GPU's limit to the memory that other programs leave now. After an
// error the previous limit stays.
func (a *Agent) refreshMemory(ctx context.Context, u *localDevice) {
	if _, err := u.open(); err == nil {
		a.handleFailure(string(u.info.ID), u.tracker().Refresh(ctx))
	}
}

// prepareLimit sets a GPU's limit for a load.
func (a *Agent) prepareLimit(ctx context.Context, u *localDevice) {
	a.refreshMemory(ctx, u)
	if s, err := u.open(); err == nil && u.info.Pages {
		a.handleFailure(string(u.info.ID), u.tracker().KeepPlanned(ctx, a.serve.PlannedMemory(s)))
	}
}

// beginLoad reads the free memory of every GPU, and keeps blocks in their tiers until end is called.
// end also publishes the pinning budget, which the load may have lowered.
func (a *Agent) beginLoad(ctx context.Context) (end func()) {
	a.loading.RLock()
	for _, u := range a.devices {
		a.prepareLimit(ctx, u)
	}
	return func() {
		a.loading.RUnlock()
		if budget := a.pinningBudget(); budget != nil {
			a.publish(ctx, func(r *pb.NodeRecord) { r.PinnedMemoryBytes = budget })
		}
	}
}

// pinningBudget returns the RAM that may be pinned, or nil if there is no limit.
func (a *Agent) pinningBudget() *uint64 {
	for _, u := range a.devices {
		s, _ := u.open()
		if p, ok := s.(engine.Pinner); ok && !u.info.InRAM() && p.Pinned().Limited {
			return new(uint64(p.Pinned().Budget))
		}
	}
	return nil
}

// reclaimMemory makes blocks resident that a load offloaded because other programs held the GPU. It
// does nothing during a load or a loan, and watchGPUs then tries again.
func (a *Agent) reclaimMemory(ctx context.Context, u *localDevice) {
	name := string(u.info.ID)
	s, err := u.open()
	if err != nil || a.serve.Lent(name) > 0 || !a.loading.TryLock() {
		return
	}
	defer a.loading.Unlock()
	if !u.tracker().TakeFreed() {
		return
	}
	blocks, err := a.stepCaches.Reclaim(ctx, s)
	if blocks > 0 {
		a.log.Info("GPU memory has become free, so offloaded blocks are resident again", "device", name, "blocks", blocks)
	}
	if err != nil && ctx.Err() == nil {
		a.log.Warn("cannot make offloaded blocks resident", "device", name, "error", err)
		a.handleFailure(name, err)
	}
}

// watchGPUs diagnoses slow forwards, and notices when other programs free memory that loaded stages
// lack. It also releases cached tensors when other programs need RAM. It runs until ctx ends.
func (a *Agent) watchGPUs(ctx context.Context) error {
	tick := time.NewTicker(gpumemory.PollInterval)
	defer tick.Stop()
	probeRuns := a.newRunProbe()
	for {
		select {
		case <-ctx.Done():
			return nil
		case u := <-a.slowDevices:
			if e, full := u.tracker().Diagnose(ctx, event.DeviceFull{On: a.eventSource(), Device: string(u.info.ID), Pages: u.info.Pages}); full {
				a.cfg.Events.Emit(e)
			}
			a.publishSlowdown(ctx, u)
		case <-tick.C:
			a.models.Tensors.Shrink()
			a.readOtherPrograms(ctx)
			hasRun := probeRuns()
			for _, u := range a.devices {
				if s, err := u.open(); err == nil && !u.info.InRAM() && !u.info.Simulated && a.serve.Uses(s) {
					a.handleFailure(string(u.info.ID), u.tracker().Poll(ctx))
					a.reclaimMemory(ctx, u)
				}
				if _, err := u.open(); err == nil && a.announced.Load().GetPause() == nil {
					a.handleFailure(string(u.info.ID), u.tracker().Recheck(ctx))
					a.publishSlowdown(ctx, u)
					a.recheckShortage(ctx, u, hasRun)
				}
			}
		}
	}
}

// publishSlowdown records a change of the factor by which other programs slow a GPU down.
func (a *Agent) publishSlowdown(ctx context.Context, u *localDevice) {
	name, factor := string(u.info.ID), u.tracker().Slowdown()
	if slices.ContainsFunc(a.announced.Load().GetDevices(), func(d *pb.Device) bool { return d.Name == name && d.Slowdown != factor }) {
		a.publishDevice(ctx, name, func(d *pb.Device) { d.Slowdown = factor })
	}
}

// timeForward asks watchGPUs to diagnose a slow forward. It does not block.
func (a *Agent) timeForward(f serve.Forward) {
	devices, forecast := gpumemory.Forecast(f)
	for _, name := range devices {
		if u, err := a.findDevice(name); err == nil && u.tracker().Observe(f.Compute, forecast) {
			select {
			case a.slowDevices <- u:
			default: // the next slow forward asks again
			}
		}
	}
}

// learnForward corrects a device's rates by a forward, unless other programs slow it down.
func (a *Agent) learnForward(f serve.Forward) {
	devices, _ := gpumemory.Forecast(f)
	if u, err := a.findDevice(devices[0]); err != nil || !u.tracker().IsFull() {
		a.rates.Observe(f)
	}
}

// feedback returns a device's report for the end of a run, or nil.
func (a *Agent) feedback(device, dtype, kernels string, elements uint64) *pb.Feedback {
	f := a.rates.Feedback(device, dtype, kernels, elements)
	if u, err := a.findDevice(device); err == nil {
		if notice := u.tracker().TakeNotice(); notice != "" {
			f = cmp.Or(f, &pb.Feedback{Dtype: dtype, Elements: elements})
			f.Event = notice
		}
	}
	return f
}
