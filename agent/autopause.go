// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/internal/sharing"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// rewatchInterval is the delay before the clients' machines are watched again after an error.
const rewatchInterval = time.Minute

// comfyDeviceInterval is how long ComfyUI's answer about its GPU is reused.
const comfyDeviceInterval = time.Minute

// followClientMachines watches for the owner's programs, and allows pauses while no client of the cluster runs on this
// PC. A client's ComfyUI uses the GPU for the same prompts as the agent, so it would wait for itself. Beside a client,
// only a PC with several GPUs is watched, to mark the GPUs that are in use.
func (p *pauser) followClientMachines(ctx context.Context, g *errgroup.Group) {
	a, watch := p.agent, task{run: p.watchOwner}
	allow := func(isAllowed bool) {
		shouldWatch := isAllowed && (!a.isBesideClient() || len(p.gpus) > 1)
		p.mayPause.Store(isAllowed && !a.isBesideClient())
		p.isWatching.Store(shouldWatch)
		watch.setRunning(ctx, g, shouldWatch)
	}
	// Two ComfyUIs with one token overwrite each other's record, so a client stays here until it is revoked.
	local := map[string]bool{}
	for {
		err := store.Watch(ctx, a.cfg.Store, store.ClientMachines(), func(c store.Change[*pb.ClientMachine]) error {
			maps.DeleteFunc(local, func(key string, _ bool) bool { return slices.Contains(c.Deleted, key) })
			for _, e := range c.Entries {
				if slices.Contains(e.Value.GetNodes(), a.cfg.Credentials.Self().Name) {
					local[e.Key] = true
				}
			}
			a.hasLocalClient.Store(len(local) > 0)
			allow(a.cfg.Sharing.AutoPause)
			return nil
		})
		if !backoff.Sleep(ctx, rewatchInterval) {
			return
		}
		a.log.Debug("watching the machines of the clients again", "error", err)
	}
}

// watchOwner reports the owner's uses of the GPUs until ctx ends.
func (p *pauser) watchOwner(ctx context.Context) error {
	a := p.agent
	if len(p.gpus) == 0 {
		return nil
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, port := range a.cfg.Sharing.ComfyPorts {
		wg.Go(func() { p.watchComfyUI(ctx, port) })
	}
	samples := map[string]chan sharing.Sample{}
	for _, u := range a.devices {
		if a.isSampled(u) {
			own := make(chan sharing.Sample)
			samples[u.info.UUID] = own
			wg.Go(func() { p.detectUse(ctx, u, own) })
		}
	}
	if len(samples) == 0 {
		return nil
	}
	report := func(uuid string, s sharing.Sample) {
		s.At = time.Now()
		select {
		case samples[uuid] <- s:
		default: // A queued sample would be compared with the agent's work of a later time.
		}
	}
	var err error
	if watch := a.cfg.Sharing.WatchGPUs; watch != nil {
		err = watch(ctx, func(uuid string, percent int, used tensor.Bytes) {
			report(uuid, sharing.Sample{Percent: percent, Used: used})
		})
	} else {
		err = sharing.WatchGPUs(ctx, report)
	}
	if err != nil {
		a.log.Warn("cannot recognise games; put nvidia-smi on PATH, or run `distorch pause` before you play", "error", err)
	}
	return nil
}

// watchComfyUI reports the prompts of the owner's ComfyUI on a port as uses of its GPU, until ctx ends.
func (p *pauser) watchComfyUI(ctx context.Context, port int) {
	var device string
	var readAt time.Time
	sharing.WatchComfyUI(ctx, port, func() {
		if !p.mayPause.Load() { // It is a client of the cluster.
			return
		}
		if len(p.gpus) > 1 && time.Since(readAt) >= comfyDeviceInterval {
			device = sharing.ReadComfyDevice(ctx, port)
			readAt = time.Now()
		}
		p.reportUse(pausefile.CauseComfyUI, "its own ComfyUI is in use", sharing.FindComfyGPUs(p.gpus, device)...)
	})
}

// detectUse adds the agent's own work to the samples of a GPU, and reports other programs' work until ctx ends.
func (p *pauser) detectUse(ctx context.Context, u *localDevice, samples <-chan sharing.Sample) {
	a, name := p.agent, string(u.info.ID)
	var detector sharing.GPUDetector
	var allocated tensor.Bytes
	hasRun := a.newRunProbe()
	for {
		var s sharing.Sample
		select {
		case s = <-samples:
		case <-ctx.Done():
			return
		}
		session, lost := u.open()
		before, isLent := allocated, a.serve.Lent(name) > 0
		if lost == nil {
			allocated, _, _ = session.Account() // It changes when weights move between RAM and the GPU.
		}
		isComputing, _ := a.serve.Working()
		isWorking := hasRun() || isComputing // on any GPU
		s.HasOwnWork = isWorking && (allocated > 0 || u.loads.Load() > 0) || isLent || allocated != before
		s.IsMeasuring, s.IsSlowed = a.rates.IsMeasuring() || a.isTryingKernels.Load(), u.tracker().IsFull()
		s.Guest = a.takeChildUsage(u, allocated > 0)
		if detector.Observe(s, func() tensor.Bytes {
			if lost == nil {
				a.handleFailure(name, u.tracker().ReadOthers(ctx))
			}
			return u.tracker().Others(isLent)
		}) {
			p.reportUse(pausefile.CauseGPUBusy, "another program uses its GPU "+name, name)
		}
	}
}

// reportUse passes a use to the policy. It does not block, because a lasting use is reported again.
func (p *pauser) reportUse(cause, detail string, gpus ...string) {
	select {
	case p.uses <- gpuUse{Status: pausefile.Status{Cause: cause, Detail: detail}, gpus: gpus}:
	default:
	}
}
