// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// copyRates measures and holds the rates of copies between RAM and the devices, and between devices,
// in bytes/s. Each measurement uses sessions of its own. Its methods may be called concurrently.
type copyRates struct {
	Engine engine.Engine
	Log    *slog.Logger
	Fixed  *Fixed // may be nil

	mu      sync.Mutex
	devices []*deviceCopyRates // in the order of measurement
	shared  float64
}

type deviceCopyRates struct {
	info     engine.Device
	bus      measure.Bus
	pageable float64          // from RAM that is not pinned; 0: not measured
	peers    []*pb.DevicePeer // from other devices
}

// withSessions opens a session on each device for the duration of use.
func (t *copyRates) withSessions(ctx context.Context, use func([]engine.Session) error, devices ...*deviceCopyRates) (err error) {
	var sessions []engine.Session
	defer func() {
		for _, s := range sessions {
			err = errors.Join(err, s.Close())
		}
	}()
	for _, d := range devices {
		s, err := t.Engine.Open(ctx, d.info.ID)
		if err != nil {
			return err
		}
		sessions = append(sessions, s)
	}
	return use(sessions)
}

// Add measures copies between a device and RAM, and between it and every device that was added
// before. It does nothing for a device that computes in RAM.
func (t *copyRates) Add(ctx context.Context, info engine.Device) error {
	if info.Unified {
		return nil
	}
	d := &deviceCopyRates{info: info}
	if t.Fixed != nil {
		t.addFixed(d)
		return nil
	}
	err := t.withSessions(ctx, func(s []engine.Session) (err error) {
		if d.bus, err = measure.Copies(ctx, s[0]); err == nil {
			d.pageable, err = measure.PageableCopies(ctx, s[0])
		}
		return err
	}, d)
	if err != nil {
		return fmt.Errorf("measure copies to and from %s: %w", info.ID, err)
	}
	for _, other := range t.measured() {
		t.measurePeer(ctx, d, other)
		t.measurePeer(ctx, other, d)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.devices = append(t.devices, d)
	return nil
}

func (t *copyRates) measured() []*deviceCopyRates {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.devices)
}

func (t *copyRates) measurePeer(ctx context.Context, to, from *deviceCopyRates) {
	var rate float64
	err := t.withSessions(ctx, func(s []engine.Session) (err error) {
		rate, err = measure.Peer(ctx, s[0], s[1])
		return err
	}, to, from)
	if err != nil {
		t.Log.Info("peer-to-peer copies are not available", "from", string(from.info.ID), "to", string(to.info.ID), "reason", err)
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	to.peers = append(to.peers, &pb.DevicePeer{Device: string(from.info.ID), BytesPerSecond: rate})
}

// MeasureSharedBus measures the rate from RAM to all GPUs at once. It records the result only if
// that is over 10 % below the sum of the single rates.
func (t *copyRates) MeasureSharedBus(ctx context.Context) error {
	gpus := slices.DeleteFunc(t.measured(), func(d *deviceCopyRates) bool { return d.info.InRAM() || d.info.Simulated })
	if len(gpus) < 2 || t.Fixed != nil {
		return nil
	}
	alone := 0.0
	for _, d := range gpus {
		alone += d.bus.HostToDevice
	}
	return t.withSessions(ctx, func(s []engine.Session) error {
		rate, err := measure.Together(ctx, s)
		if err == nil && rate < 0.9*alone {
			t.mu.Lock()
			defer t.mu.Unlock()
			t.shared = rate
		}
		return err
	}, gpus...)
}

// SharedBus returns the rate from RAM to all GPUs together, or 0 if they share no bottleneck.
func (t *copyRates) SharedBus() float64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.shared
}

// Describe sets the copy rates in a device's record, if they were measured.
func (t *copyRates) Describe(record *pb.Device) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, d := range t.devices {
		if string(d.info.ID) == record.Name {
			record.HostToDeviceBytesPerSecond, record.DeviceToHostBytesPerSecond = d.bus.HostToDevice, d.bus.DeviceToHost
			record.PageableToDeviceBytesPerSecond, record.Peers = d.pageable, slices.Clone(d.peers)
		}
	}
}
