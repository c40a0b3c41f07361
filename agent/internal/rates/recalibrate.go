// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Learn publishes a device's correction factors until ctx ends. If the calibration is off,
// it recalibrates once no run is open and no stage is loading.
func (m *Meter) Learn(ctx context.Context, name string) error {
	u := m.find(name)
	select {
	case <-u.calibrated:
	case <-ctx.Done():
		return nil
	}
	defer m.saveCorrections(u)
	for {
		news, wait := u.learner.takeDue()
		if wait == 0 {
			m.cfg.Publish(ctx, string(u.info.ID), func(d *pb.Device) { d.Feedback = news })
			m.saveCorrections(u)
			continue
		}
		var timer, rest <-chan time.Time
		if wait < forever {
			timer = time.After(wait)
		}
		var changed <-chan struct{}
		if _, again := u.learner.needsCalibration(); again {
			var idle bool
			if idle, changed = m.cfg.Idle(); idle {
				rest = time.After(idleDelay)
			}
		}
		select {
		case <-u.learner.wake:
		case <-timer:
		case <-changed:
		case <-rest:
			m.recalibrate(ctx, u, changed)
		case <-ctx.Done():
			return nil
		}
	}
}

func (m *Meter) saveCorrections(u *device) {
	c, lessons := u.learner.takeUnsaved()
	if c == nil {
		return
	}
	if err := m.cfg.Calibrations.SaveLessons(c, lessons); err != nil {
		m.log.Warn("cannot save the correction factors", "error", err)
	}
}

// idleDelay is the pause between the last run and a recalibration, because another run often
// follows.
const idleDelay = time.Second

// errPreempted cancels a calibration when a run or a load needs the device.
var errPreempted = errors.New("the device is needed")

// recalibrate measures an idle device. A new run cancels the measurement, which is repeated later.
func (m *Meter) recalibrate(ctx context.Context, u *device, needed <-chan struct{}) {
	err := m.measureUntil(ctx, u, needed)
	if err != nil && !errors.Is(err, errPreempted) && ctx.Err() == nil {
		u.learner.skipCalibration()
		m.cfg.OnFailure(string(u.info.ID), err)
		m.log.Warn("cannot recalibrate the device; using correction factors instead", "device", string(u.info.ID), "error", err)
	}
}

// Wait blocks until no calibration holds device memory. The caller must first mark the node as
// busy, which cancels a running calibration.
func (m *Meter) Wait() {
	m.measuring.Lock()
	m.measuring.Unlock() //nolint:staticcheck // whoever has it is waited for
}

// IsMeasuring reports whether a device is being calibrated after the start.
func (m *Meter) IsMeasuring() bool {
	isFree := m.measuring.TryRLock()
	if isFree {
		m.measuring.RUnlock()
	}
	return !isFree
}

// reserveMemory reserves the benchmark's memory in the stages' session, without counting it in
// their peaks.
func (m *Meter) reserveMemory(u *device, s engine.Session) (release func(), err error) {
	var undo []func()
	release = func() {
		for _, f := range slices.Backward(undo) {
			f()
		}
	}
	if m.cfg.Host != nil {
		undo = append(undo, m.cfg.Host.PausePeak())
		if u.info.Unified { // the programs take from that account themselves
			return release, nil
		}
	}
	if p, ok := s.(interface{ PausePeak() func() }); ok {
		undo = append(undo, p.PausePeak())
	}
	room, err := s.Buffer(measure.Bytes)
	if err != nil {
		release()
		return nil, err
	}
	undo = append(undo, room.Free)
	return release, nil
}

func (m *Meter) measureUntil(ctx context.Context, u *device, needed <-chan struct{}) error {
	m.measuring.Lock()
	defer m.measuring.Unlock()
	select {
	case <-needed: // while it waited
		return errPreempted
	default:
	}
	defer m.cfg.PauseHashing()() // reading files takes the memory's bandwidth
	if m.cfg.Acquire != nil {
		release, err := m.cfg.Acquire(ctx, string(u.info.ID))
		if err != nil {
			return err
		}
		defer release()
	}
	s, err := m.cfg.Session(string(u.info.ID))
	if err != nil {
		return err
	}
	release, err := m.reserveMemory(u, s)
	if err != nil {
		return err
	}
	defer release()
	mctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer end(nil)
	wg.Go(func() {
		select {
		case <-needed:
			end(errPreempted)
		case <-mctx.Done():
		}
	})
	rates, err := m.runBenchmark(mctx, u)
	if err != nil {
		return err
	}
	old := u.learner.latest()
	c := old.Renew(calibration.New(old.Identity, calibration.Quick, rates, time.Now()))
	if err := c.Check(); err != nil {
		return err
	}
	m.saveCalibration(c)
	news := u.learner.setCalibration(c)
	m.cfg.Publish(ctx, string(u.info.ID), func(d *pb.Device) {
		setRates(d, c)
		d.Feedback = news
	})
	m.saveCorrections(u)
	return nil
}
