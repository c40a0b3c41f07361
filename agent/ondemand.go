// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/loader"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// releaseInterval is the time between two searches for unused GPUs. A GPU is released after one whole interval
// without work, so that it stays open while one plan replaces another.
const releaseInterval = 5 * time.Second

// isBesideClient reports whether a ComfyUI on this PC is a client of the cluster.
func (a *Agent) isBesideClient() bool { return a.cfg.Sharing.BesideClient || a.hasLocalClient.Load() }

// releaseUnusedGPUs leaves unused GPUs to a client's ComfyUI on this PC, until ctx ends. The driver's context takes
// several hundred MB, which that ComfyUI needs for its own prompts. A released GPU stays in the node's record.
func (a *Agent) releaseUnusedGPUs(ctx context.Context) {
	tick := time.NewTicker(releaseInterval)
	defer tick.Stop()
	hasRun := a.newRunProbe()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		isWorking := hasRun()
		if !a.isBesideClient() || !a.acquired.TryLock() {
			continue
		}
		for _, u := range a.devices {
			// Work on one GPU must not keep the others open.
			s, _ := u.open()
			if wasUsed := u.wasUsed.Swap(s != nil && a.serve.Uses(s)); !wasUsed || !isWorking {
				a.releaseDevice(u)
			}
		}
		a.acquired.Unlock()
		if stopper, ok := a.cfg.Engine.(engine.WorkerStopper); ok {
			stopper.StopIdleWorkers()
		}
	}
}

// releaseDevice releases a GPU's session if no stage uses it and it has no buffer. The caller holds a.acquired.
func (a *Agent) releaseDevice(u *localDevice) {
	s, _ := u.open() // It is nil for a lost device.
	gpu, ok := s.(engine.Releaser)
	if !ok || u.info.Unified || u.holdsDonations || a.serve.Uses(s) || !gpu.Release() {
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.isReleased = true
}

// acquireDevice opens a device again if it was released. No device is released until release is called.
func (a *Agent) acquireDevice(ctx context.Context, name string) (release func(), err error) {
	a.acquired.RLock()
	if u, unknown := a.findDevice(name); unknown == nil {
		if err := a.openReleasedDevice(ctx, u); err != nil {
			a.acquired.RUnlock()
			return nil, err
		}
	}
	return a.acquired.RUnlock, nil
}

// openReleasedDevice gives a released device a new session. It does nothing for any other.
func (a *Agent) openReleasedDevice(ctx context.Context, u *localDevice) error {
	u.opening.Lock()
	defer u.opening.Unlock()
	u.mu.Lock()
	mustOpen := u.isReleased && u.lost == nil
	u.mu.Unlock()
	if !mustOpen {
		return nil
	}
	s, err := a.cfg.Engine.Open(ctx, u.info.ID)
	if err != nil {
		return err
	}
	if err := a.attach(ctx, u, s); err != nil {
		return errors.Join(err, s.Close())
	}
	return nil
}

// acquireForLoad acquires the devices that compute a plan's stages or hold their blocks. A GPU that cannot be opened
// is lost, so that plans avoid it until recoverDevices has opened it.
func (a *Agent) acquireForLoad(ctx context.Context, seats []store.Seat) (release func(), err error) {
	var loading []*localDevice
	release = func() {
		for _, u := range loading {
			u.wasUsed.Store(true)
			u.loads.Add(-1)
		}
		a.acquired.RUnlock()
	}
	a.acquired.RLock()
	for _, name := range listUsedDevices(seats) {
		u, unknown := a.findDevice(name)
		if unknown != nil {
			continue // The load of its stage reports that.
		}
		loading = append(loading, u)
		u.loads.Add(1)
		a.guests.Stop(ctx, name)
		if err := a.openReleasedDevice(ctx, u); err != nil {
			release()
			if ctx.Err() == nil {
				a.markLost(u, err)
			}
			return nil, u.fault(err)
		}
	}
	return release, nil
}

// listUsedDevices returns the devices that compute the stages or hold their offloaded blocks. A name may repeat.
func listUsedDevices(seats []store.Seat) (names []string) {
	for _, s := range seats {
		names = append(names, loader.DevicesOf(s)...)
		for _, t := range s.Tiers {
			if t.Kind == pb.BlockTier_DONOR {
				names = append(names, t.Device)
			}
		}
	}
	return names
}
