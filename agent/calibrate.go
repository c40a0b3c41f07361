// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/node"
)

// overhead is the memory that the process uses outside the account: the Go runtime, connection
// buffers and kernel scratch space.
const overhead = 96 * tensor.MB

// simulatedOverhead is the native kernels' scratch space on a simulated device.
const simulatedOverhead = tensor.MiB

// measureDevices calibrates every device in turn. A GPU whose calibration fails is dropped, and
// the node serves with the remaining devices.
func (a *Agent) measureDevices(ctx context.Context) error {
	for _, measure := range []func(context.Context, *localDevice) error{a.measureCompute, a.measureCopies} {
		var fit []*localDevice
		for _, u := range a.devices {
			err := measure(ctx, u)
			if err != nil && (u.info.Unified || ctx.Err() != nil) {
				return err
			}
			if err != nil {
				a.log.Warn("device not used: its rates cannot be measured", "device", string(u.info.ID), "reason", err)
				_ = u.session.Close() // nothing was done on it
				continue
			}
			fit = append(fit, u)
		}
		if a.devices = fit; len(fit) == 0 {
			return errors.New("no device is left to use: the rates of none could be measured")
		}
	}
	if err := a.measureBus(ctx); err != nil {
		a.log.Info("what the devices share of the host's bus is not known", "reason", err)
	}
	if a.cfg.Host != nil {
		a.cfg.Host.Restart() // stages begin here
	}
	return nil
}

// measureCompute finds a device's compute rates and loads its saved correction factors.
func (a *Agent) measureCompute(ctx context.Context, u *localDevice) error {
	c, former, err := a.loadOrMeasure(ctx, u)
	if err != nil {
		return err
	}
	lessons, err := a.cfg.Calibrations.Lessons(c)
	if err != nil {
		a.log.Warn("what was learned before is not used", "device", string(u.info.ID), "error", err)
	}
	u.calibration = c
	u.learner = newLearner(fmt.Sprintf("node %s, %s", a.cfg.Credentials.Self().Name, u.info.ID), a.log, c, lessons)
	u.learner.stale = former
	return nil
}

// measureCopies measures host-to-device, device-to-host and peer-to-peer bandwidth of a device
// with its own memory. It uses separate sessions.
func (a *Agent) measureCopies(ctx context.Context, u *localDevice) (err error) {
	if u.info.Unified {
		return nil
	}
	own, err := a.cfg.Engine.Open(ctx, u.info.ID)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, own.Close()) }()
	if u.bus, err = measure.Copies(ctx, own); err != nil {
		return fmt.Errorf("measure copies to and from %s: %w", u.info.ID, err)
	}
	for _, o := range a.devices {
		if o == u || o.info.Unified {
			continue
		}
		other, err := a.cfg.Engine.Open(ctx, o.info.ID)
		if err != nil {
			return err
		}
		rate, err := measure.Peer(ctx, own, other)
		if err = errors.Join(err, other.Close()); err != nil {
			a.log.Info("devices do not copy to each other", "from", string(o.info.ID), "to", string(u.info.ID), "reason", err)
			continue
		}
		u.peers[o.info.ID] = rate
	}
	return nil
}

// measureBus measures the bandwidth from RAM to all GPUs at once. It records the result only if
// that is over 10 % below the sum of the single rates.
func (a *Agent) measureBus(ctx context.Context) (err error) {
	var sessions []engine.Session
	defer func() {
		for _, s := range sessions {
			err = errors.Join(err, s.Close())
		}
	}()
	alone := 0.0
	for _, u := range a.devices {
		if u.info.InRAM() || u.info.Simulated {
			continue
		}
		s, err := a.cfg.Engine.Open(ctx, u.info.ID)
		if err != nil {
			return err
		}
		sessions, alone = append(sessions, s), alone+u.bus.HostToDevice
	}
	if len(sessions) < 2 {
		return nil
	}
	rate, err := measure.Together(ctx, sessions)
	if err == nil && rate < 0.9*alone {
		a.bus = rate
	}
	return err
}

// loadOrMeasure returns the cached calibration for this machine, or measures one in a few seconds.
// If only another build's calibration is cached, it returns that and sets former.
func (a *Agent) loadOrMeasure(ctx context.Context, u *localDevice) (c *calibration.Calibration, former bool, err error) {
	id := calibration.Of(u.info, a.cfg.EngineName, a.cfg.Version)
	c, err = a.cfg.Calibrations.Load(id)
	if err != nil {
		a.log.Warn("calibration not used, measuring again", "error", err)
	}
	if c != nil {
		a.log.Info("calibration loaded", "device", string(u.info.ID), "path", a.cfg.Calibrations.Path(id), "extent", c.Extent, "measured", c.Measured)
		return c, false, nil
	}
	if c = a.cfg.Calibrations.Former(id); c != nil {
		a.log.Info("calibration of another build taken, measuring again when the device is idle", "device", string(u.info.ID), "measured", c.Measured)
		return c, true, nil
	}
	rates, err := a.runBenchmark(ctx, u)
	if err != nil {
		return nil, false, err
	}
	c = calibration.New(id, calibration.Quick, rates, time.Now())
	a.saveCalibration(c)
	return c, false, nil
}

// saveCalibration writes a calibration to the cache. A failure is only logged.
func (a *Agent) saveCalibration(c *calibration.Calibration) {
	path, err := a.cfg.Calibrations.Save(c)
	switch {
	case err != nil:
		a.log.Warn("calibration not kept", "error", err)
	case path != "":
		a.log.Info("calibration kept", "path", path)
	}
}

// runBenchmark measures in a separate session, so that the stages' memory account starts at zero.
func (a *Agent) runBenchmark(ctx context.Context, u *localDevice) (_ [][]measure.Rates, err error) {
	s, err := a.cfg.Engine.Open(ctx, u.info.ID)
	if err != nil {
		return nil, fmt.Errorf("open %s to measure it: %w", u.info.ID, err)
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	a.started.begin(string(u.info.ID), len(u.info.DTypes)*measure.BriefPrograms())
	var out [][]measure.Rates
	for _, t := range u.info.DTypes {
		r, err := a.cfg.Measure(ctx, s, t)
		if err != nil {
			return nil, err
		}
		out = append(out, r)
	}
	return out, nil
}

// describe builds the node's record.
func (a *Agent) describe(ctx context.Context) *pb.NodeRecord {
	self := a.cfg.Credentials.Self()
	load := a.LoadRate(ctx, a.hostDevice().calibration)
	r := &pb.NodeRecord{
		Id: a.ID(), Name: self.Name, Incarnation: a.node.Incarnation(), Address: a.Address(),
		Labels: a.cfg.Labels, Version: a.cfg.Version, ProtocolMin: node.ProtocolMin, ProtocolMax: node.ProtocolMax,
		OpSet: graph.OpSet, Platform: runtime.GOOS + "/" + runtime.GOARCH, Engine: a.cfg.EngineName, Pid: int64(os.Getpid()),
		LoadBytesPerSecond: load.PerSecond, LoadCold: load.Cold, DonateBytes: uint64(a.cfg.Donate),
		HostMemoryBytes: uint64(max(0, a.cfg.Memory-overhead)), DiskBytesPerSecond: load.PerSecond,
		HostBusBytesPerSecond: a.bus,
		Turns:                 true,
		EvictsToRam:           true,
		Copies:                true,
		Beside:                true,
		Members:               true,
		Sharing:               4,
		Pipelines:             true,
		Ranks:                 true,
		Kv8:                   true,
		Islands:               true,
		AdmitsByCost:          true,
	}
	if rate, err := measure.Decode(); err == nil {
		r.DecodeBytesPerSecond = rate
	}
	for _, u := range a.devices {
		r.Devices = append(r.Devices, a.describeDevice(u))
	}
	return r
}

// describeDevice builds a device's part of the node's record.
func (a *Agent) describeDevice(u *localDevice) *pb.Device {
	c := u.learner.latest()
	d := &pb.Device{
		Name: string(u.info.ID), Uuid: u.info.UUID, Model: u.info.Model, Kind: u.info.Kind,
		Unified: u.info.InRAM(), Apart: u.info.Shared, Simulated: u.info.Simulated,
		Overlaps:         !u.info.Unified && u.info.Kind != "mps", // where one thread does all
		MemoryTotalBytes: uint64(u.total), MemoryAllocatableBytes: uint64(u.total - u.reserve),
		ReserveBytes: uint64(u.reserve), Threads: uint32(u.info.Threads), Isa: u.info.ISA,
		MemoryBytesPerSecond: c.Memory.All.PerSecond, HostCopyBytesPerSecond: c.Memory.Copy.PerSecond,
		HostToDeviceBytesPerSecond: u.bus.HostToDevice, DeviceToHostBytesPerSecond: u.bus.DeviceToHost,
		Feedback: u.learner.published(), MemberClasses: memberClasses(u.info),
	}
	u.mu.Lock()
	d.UnlikeRows = u.notInvariant
	u.mu.Unlock()
	switch {
	case u.info.Unified:
		d.OverheadBytes = uint64(overhead)
	case u.info.Simulated:
		d.OverheadBytes = uint64(simulatedOverhead)
	}
	if m := device.CPUModel(); m != "" && u.info.ID == "cpu" {
		d.Model = m
	}
	for _, t := range u.info.DTypes {
		d.NumericsClasses = append(d.NumericsClasses, u.info.Class(t))
	}
	for _, o := range a.devices {
		if rate := u.peers[o.info.ID]; rate > 0 {
			d.Peers = append(d.Peers, &pb.DevicePeer{Device: string(o.info.ID), BytesPerSecond: rate})
		}
	}
	setRates(d, c)
	return d
}

// setRates copies a calibration's rates into a device's record.
func setRates(d *pb.Device, c *calibration.Calibration) {
	d.Rates, d.Calibration = nil, c.ID()
	for _, r := range c.Rates {
		t, err := tensor.ParseDType(r.DType)
		if err != nil {
			continue // it was checked
		}
		d.Rates = append(d.Rates, &pb.Rates{
			Dtype: lower(t), Elements: uint64(r.Elements), Tokens: uint64(r.Tokens),
			LinearFlopsPerSecond: r.Linear.PerSecond, AttentionFlopsPerSecond: r.Attention.PerSecond,
			Int8LinearFlopsPerSecond:  r.Int8.PerSecond,
			ElementwiseBytesPerSecond: r.Elementwise.PerSecond, ExpandBytesPerSecond: r.Expand.PerSecond,
			Uncertainty: &pb.RateUncertainty{
				Linear: r.Linear.Uncertainty, Attention: r.Attention.Uncertainty,
				Elementwise: r.Elementwise.Uncertainty, Expand: r.Expand.Uncertainty,
			},
		})
	}
}

// probeBytes is how much of a checkpoint LoadRate reads.
const probeBytes = 64 << 20

// LoadRate returns the disk's read rate. It uses the calibration if that covers the folder of the
// largest checkpoint, and otherwise reads the start of that file. It is zero without checkpoints.
func (a *Agent) LoadRate(ctx context.Context, c *calibration.Calibration) measure.Disk {
	largest := catalog.Largest(a.folders.Listing().Entries)
	if largest == nil {
		return measure.Disk{}
	}
	folder, err := filepath.Abs(filepath.Dir(largest.Path))
	if k := c.Disk; err == nil && k.Bytes.PerSecond > 0 && k.Folder == folder {
		return measure.Disk{PerSecond: k.Bytes.PerSecond, Uncertainty: k.Bytes.Uncertainty, Cold: k.Cold}
	}
	d, err := measure.File(ctx, largest.Path, probeBytes)
	if err != nil {
		a.log.Warn("rate of loading not measured", "path", largest.Path, "error", err)
	}
	return d
}
