// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/internal/gpumemory"
	"github.com/distorch/distorch/agent/internal/sharing"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/problems"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// unloadTimeout is how long a load waits for ComfyUI's memory. ComfyUI may copy its weights to RAM first, and does
	// not report the end. Blocks that a load has to offload become resident when the memory is free.
	unloadTimeout = 15 * time.Second
	// unloadPollInterval is the time between two readings of the GPU during that wait.
	unloadPollInterval = 250 * time.Millisecond
	// unloadRetryInterval is the time after a request that did not free enough memory, in which none is repeated.
	unloadRetryInterval = time.Minute
)

// unloadLimiter limits the requests to ComfyUI while another program fills the GPU. The zero value allows one.
type unloadLimiter struct{ askedAt atomic.Pointer[time.Time] }

func (l *unloadLimiter) isDue() bool {
	at := l.askedAt.Load()
	return at == nil || time.Since(*at) >= unloadRetryInterval
}

func (l *unloadLimiter) recordRequest() { l.askedAt.Store(new(time.Now())) }

// recordSuccess allows the next request at once, because the owner's next prompt fills the GPU again.
func (l *unloadLimiter) recordSuccess() { l.askedAt.Store(nil) }

// unloadComfyUI asks the owner's ComfyUI to unload its models if it is idle, and reports whether one has accepted.
// ComfyUI keeps them on the GPU without a timeout. A client's ComfyUI decides that itself.
func (a *Agent) unloadComfyUI(ctx context.Context) (hasAccepted bool) {
	if !a.cfg.Sharing.UnloadComfyUI || a.isBesideClient() || !a.unloads.isDue() {
		return false
	}
	for _, port := range a.cfg.Sharing.ComfyPorts {
		if sharing.UnloadComfyUI(ctx, port) {
			a.log.Info("asked the idle ComfyUI to unload its models, because the cluster needs the memory", "port", port)
			a.unloads.recordRequest()
			hasAccepted = true
		}
	}
	return hasAccepted
}

// countPlannedMemory returns the forecast peak memory of stages, by device.
func countPlannedMemory(seats []store.Seat) map[string]tensor.Bytes {
	planned := map[string]tensor.Bytes{}
	for _, s := range seats {
		if len(s.Ranks) == 0 {
			planned[s.Device] += tensor.Bytes(s.GetForecast().GetPeakBytes())
		}
		for _, r := range s.Ranks {
			planned[r.Device] += tensor.Bytes(r.PeakBytes)
		}
		for _, t := range s.Tiers {
			if t.Kind == pb.BlockTier_DONOR {
				planned[t.Device] += tensor.Bytes(t.Bytes)
			}
		}
	}
	return planned
}

// obtainPlannedMemory gets the memory for stages that are about to load from the owner's idle ComfyUI, if they lack
// it. If a GPU stays too full, that becomes a problem of the node. The load is tried in either case.
func (a *Agent) obtainPlannedMemory(ctx context.Context, seats []store.Seat) {
	if a.isBesideClient() { // Its ComfyUI unloads before a sampling, and borrows the memory afterwards.
		return
	}
	added := countPlannedMemory(seats)
	for _, u := range a.devices {
		s, err := u.open()
		if err != nil || added[string(u.info.ID)] == 0 {
			continue
		}
		planned := a.serve.PlannedMemory(s) + added[string(u.info.ID)]
		shortage := a.readShortage(ctx, u, planned)
		if shortage.Missing > 0 && a.unloadComfyUI(ctx) {
			shortage = a.awaitMemory(ctx, u, planned)
			a.prepareLimit(ctx, u)
		}
		if shortage.Missing > 0 && ctx.Err() == nil {
			a.publishShortage(ctx, u, planned, shortage)
		}
	}
}

// readShortage returns no shortage after an error, which the load then meets itself.
func (a *Agent) readShortage(ctx context.Context, u *localDevice, planned tensor.Bytes) gpumemory.Shortage {
	shortage, err := u.tracker().ReadShortage(ctx, planned)
	a.handleFailure(string(u.info.ID), err)
	return shortage
}

// awaitMemory waits for ComfyUI to free the planned memory, and returns the shortage that remains.
func (a *Agent) awaitMemory(ctx context.Context, u *localDevice, planned tensor.Bytes) gpumemory.Shortage {
	for deadline := time.Now().Add(unloadTimeout); ; {
		shortage := a.readShortage(ctx, u, planned)
		if shortage.Missing == 0 {
			a.unloads.recordSuccess()
			return shortage
		}
		if time.Now().After(deadline) || !backoff.Sleep(ctx, unloadPollInterval) {
			return shortage
		}
	}
}

// recheckShortage withdraws the problem of a GPU that has the planned memory again. While the cluster uses a GPU that
// other programs fill, it repeats the request to ComfyUI, which may have been busy at the load.
func (a *Agent) recheckShortage(ctx context.Context, u *localDevice, hasRun bool) {
	planned := tensor.Bytes(u.unmetPlan.Load())
	if planned > 0 && a.readShortage(ctx, u, planned).Missing == 0 {
		a.unloads.recordSuccess()
		a.publishShortage(ctx, u, 0, gpumemory.Shortage{})
	} else if hasRun && (planned > 0 || u.tracker().IsFull()) {
		a.unloadComfyUI(ctx)
	}
}

// publishShortage replaces the problem of a full GPU in the node's record. With no planned memory, it removes it.
func (a *Agent) publishShortage(ctx context.Context, u *localDevice, planned tensor.Bytes, s gpumemory.Shortage) {
	name := string(u.info.ID)
	a.publish(ctx, func(r *pb.NodeRecord) {
		r.Problems = slices.DeleteFunc(r.Problems, func(f *pb.Finding) bool {
			return f.Check == problems.CheckFullGPU && f.Subject == name
		})
		wasFull := u.unmetPlan.Swap(int64(planned)) > 0
		if planned == 0 {
			return
		}
		problem := problems.FullGPU(r.Name, name, int64(s.Others), int64(s.Missing))
		r.Problems = append(r.Problems, problem)
		if !wasFull {
			a.logProblem(problem)
		}
	})
}
