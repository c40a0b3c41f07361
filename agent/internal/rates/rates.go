// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package rates keeps a node's speed measurements accurate, because placement relies on them.
// It calibrates each device at startup, compares every forward with its forecast, publishes
// correction factors, and recalibrates an idle device whose speed has drifted.
//
// agent/measure runs the benchmarks, agent/calibration stores the results, and agent/feedback
// computes the factors. Only package agent imports this package.
//
// A factor applies to one compute dtype, set of kernels and activation size, in powers of four. A
// sequence-parallel member compares its compute time, without waiting, with the forecast for its
// share of the tokens. The node's record keeps the measured rates and the factor separately. Each
// plan records the factor and the calibration that it used, so that the uncorrected forecast can be
// recovered.
//
// A recalibration starts when no run has been open and nothing has loaded for one second. Its
// memory is outside any stage's peak. Sizes that are too large to measure beside the loaded stages
// are scaled like the largest measured size.
package rates

import (
	"cmp"
	"context"
	"errors"
	"log/slog"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Config configures a Meter.
type Config struct {
	NodeName, EngineName, Version string
	Engine                        engine.Engine
	Host                          *engine.Account // the RAM account; may be nil
	Memory                        tensor.Bytes    // the RAM that the agent may use
	Uploads                       UploadFolder    // may be nil
	Calibrations                  calibration.Dir
	Log                           *slog.Logger
	// Measure runs the benchmark for one dtype. Nil selects measure.Briefly.
	Measure func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error)
	// Fixed replaces all other measurements. It may be nil.
	Fixed *Fixed
	// Progress reports how far Calibrate is. It may be nil.
	Progress func(device string, done, programs int)

	// Session returns the session in which a device's stages run.
	Session func(device string) (engine.Session, error)
	// Acquire opens a device that was released, and keeps it open until release is called. It may be nil.
	Acquire func(ctx context.Context, device string) (release func(), err error)
	// Idle reports whether no run is open and nothing loads, and signals the next change.
	Idle func() (bool, <-chan struct{})
	// PauseHashing stops reading files in the background until resume is called.
	PauseHashing func() (resume func())
	// Publish changes a device in the node's record.
	Publish func(ctx context.Context, device string, change func(*pb.Device))
	// OnFailure is called when a recalibration fails.
	OnFailure func(device string, err error)
}

// Meter owns the measured rates of a node's devices.
type Meter struct {
	cfg       Config
	log       *slog.Logger
	devices   []*device // in the engine's order; fixed after Calibrate
	copies    copyRates
	started   progress
	measuring longlock.RWMutex // held while a device is recalibrated
}

// device holds the measurements of one device.
type device struct {
	info        engine.Device
	calibration *calibration.Calibration // from startup
	calibrated  chan struct{}            // closed when the startup measurements are complete
	learner     *learner
}

// New returns a Meter for the devices. Call Calibrate before any stage is served.
func New(cfg Config, devices []engine.Device) *Meter {
	m := &Meter{cfg: cfg, log: cfg.Log, copies: copyRates{Engine: cfg.Engine, Log: cfg.Log, Fixed: cfg.Fixed}, started: progress{callback: cfg.Progress}}
	if cfg.Measure == nil {
		m.cfg.Measure = func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error) {
			return measure.Briefly(ctx, s, d, m.started.step)
		}
	}
	for _, d := range devices {
		m.devices = append(m.devices, &device{info: d, calibrated: make(chan struct{})})
	}
	return m
}

// Calibrate measures every device in turn. If that fails on a GPU, it calls drop and continues,
// so that the node serves with the remaining devices. A GPU that is full (engine.ErrFull) or has
// failed its check is left to CalibrateLate.
func (m *Meter) Calibrate(ctx context.Context, drop func(engine.DeviceID, error)) error {
	full := map[*device]bool{}
	for _, step := range m.calibrationSteps() {
		var usable []*device
		for _, u := range m.devices {
			_, err := m.cfg.Session(string(u.info.ID))
			if err == nil {
				err = step(ctx, u)
			}
			if err != nil && (u.info.Unified || ctx.Err() != nil) {
				return err
			}
			if err != nil && !full[u] {
				drop(u.info.ID, err)
			}
			if full[u] = isPostponed(u, err); err != nil && !full[u] {
				m.log.Warn("device not used: its rates cannot be measured", "device", string(u.info.ID), "reason", err)
				continue
			}
			usable = append(usable, u)
		}
		if m.devices = usable; len(usable) == 0 {
			return errors.New("no device is left to use: calibration failed on all of them")
		}
	}
	for _, u := range m.devices {
		if !full[u] {
			close(u.calibrated)
		}
	}
	if err := m.copies.MeasureSharedBus(ctx); err != nil {
		m.log.Info("cannot measure the shared host bus", "reason", err)
	}
	if m.cfg.Host != nil {
		m.cfg.Host.Restart() // the peak of the stages starts here
	}
	m.started.callback = nil
	return nil
}

// calibrationSteps returns the measurements of a device at startup, in order.
func (m *Meter) calibrationSteps() []func(context.Context, *device) error {
	copies := func(ctx context.Context, u *device) error { return m.copies.Add(ctx, u.info) }
	return []func(context.Context, *device) error{m.measureCompute, copies}
}

// find returns the device with the given name, or nil.
func (m *Meter) find(name string) *device {
	for _, u := range m.devices {
		if string(u.info.ID) == name {
			return u
		}
	}
	return nil
}

// SharedBus returns the bytes/s from RAM to all GPUs together, or 0 if they share no bottleneck.
func (m *Meter) SharedBus() float64 { return m.copies.SharedBus() }

// HostToDevice returns the bytes/s from RAM to a device, or 0 if that is unknown.
func (m *Meter) HostToDevice(name string) float64 {
	d := &pb.Device{Name: name}
	m.copies.Describe(d)
	return d.HostToDeviceBytesPerSecond
}

// Describe adds the measurements and correction factors to the record of a calibrated device.
func (m *Meter) Describe(d *pb.Device) {
	u := m.find(d.Name)
	c := u.learner.latest()
	d.MemoryBytesPerSecond, d.HostCopyBytesPerSecond = c.Memory.All.PerSecond, c.Memory.Copy.PerSecond
	d.Feedback = u.learner.published()
	m.copies.Describe(d)
	setRates(d, c)
}

// Observe compares a forward's duration with the forecast for its device.
func (m *Meter) Observe(f serve.Forward) {
	if u := m.find(cmp.Or(f.Member.GetDevice(), f.Plan.Stages[f.Stage].Device)); u != nil && m.cfg.Fixed == nil {
		u.learner.observe(f)
	}
}

// Feedback returns a device's correction for the report at the end of a run, or nil.
func (m *Meter) Feedback(device, dtype, kernels string, elements uint64) *pb.Feedback {
	if u := m.find(device); u != nil {
		return u.learner.feedback(dtype, kernels, elements)
	}
	return nil
}
