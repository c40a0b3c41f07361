// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// measureCompute finds a device's compute rates and loads its saved correction factors.
func (m *Meter) measureCompute(ctx context.Context, u *device) error {
	c, former, err := m.loadOrMeasure(ctx, u)
	if err != nil {
		return err
	}
	lessons, err := m.cfg.Calibrations.Lessons(c)
	if err != nil {
		m.log.Warn("cannot load the saved correction factors", "device", string(u.info.ID), "error", err)
	}
	u.calibration = c
	u.learner = newLearner(fmt.Sprintf("node %s, %s", m.cfg.NodeName, u.info.ID), m.log, c, lessons)
	u.learner.stale = former
	return nil
}

// loadOrMeasure returns the cached calibration for this machine, or measures one in a few seconds.
// If only another build's calibration is cached, it returns that and sets former.
func (m *Meter) loadOrMeasure(ctx context.Context, u *device) (c *calibration.Calibration, former bool, err error) {
	id := calibration.Of(u.info, m.cfg.EngineName, m.cfg.Version)
	c, err = m.cfg.Calibrations.Load(id)
	if err != nil {
		m.log.Warn("calibration not used, measuring again", "error", err)
	}
	if c != nil {
		m.log.Info("calibration loaded", "device", string(u.info.ID), "path", m.cfg.Calibrations.Path(id), "extent", c.Extent, "measured", c.Measured)
		return c, false, nil
	}
	if c = m.cfg.Calibrations.Former(id); c != nil {
		m.log.Info("using another build's calibration, measuring again when the device is idle", "device", string(u.info.ID), "measured", c.Measured)
		return c, true, nil
	}
	rates, err := m.runBenchmark(ctx, u)
	if err != nil {
		return nil, false, err
	}
	c = calibration.New(id, calibration.Quick, rates, time.Now())
	m.saveCalibration(c)
	return c, false, nil
}

// saveCalibration writes a calibration to the cache. A failure is only logged.
func (m *Meter) saveCalibration(c *calibration.Calibration) {
	path, err := m.cfg.Calibrations.Save(c)
	switch {
	case err != nil:
		m.log.Warn("cannot save the calibration", "error", err)
	case path != "":
		m.log.Info("calibration saved", "path", path)
	}
}

// runBenchmark measures in a separate session, so that the stages' memory account starts at zero.
func (m *Meter) runBenchmark(ctx context.Context, u *device) (_ [][]measure.Rates, err error) {
	s, err := m.cfg.Engine.Open(ctx, u.info.ID)
	if err != nil {
		return nil, fmt.Errorf("open %s to measure it: %w", u.info.ID, err)
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	if err := checkContention(ctx, s); err != nil {
		return nil, err
	}
	m.started.begin(string(u.info.ID), len(u.info.DTypes)*measure.BriefPrograms())
	var out [][]measure.Rates
	for _, t := range u.info.DTypes {
		r, err := m.cfg.Measure(ctx, s, t)
		if errors.Is(err, engine.ErrNoMemory) {
			err = errors.Join(err, checkContention(ctx, s))
		}
		if err != nil {
			return nil, err
		}
		out = append(out, r)
	}
	return out, nil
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
			Dtype: strings.ToLower(t.String()), Elements: uint64(r.Elements), Tokens: uint64(r.Tokens),
			LinearFlopsPerSecond: r.Linear.PerSecond, AttentionFlopsPerSecond: r.Attention.PerSecond,
			Int8LinearFlopsPerSecond: r.Int8.PerSecond, DequantiseBytesPerSecond: r.Dequantise.ByName(),
			ElementwiseBytesPerSecond: r.Elementwise.PerSecond, ExpandBytesPerSecond: r.Expand.PerSecond,
			Uncertainty: &pb.RateUncertainty{
				Linear: r.Linear.Uncertainty, Attention: r.Attention.Uncertainty,
				Elementwise: r.Elementwise.Uncertainty, Expand: r.Expand.Uncertainty,
			},
		})
	}
}

// progress reports how far the calibration at startup is. Devices are measured one at a time.
type progress struct {
	callback       func(device string, done, programs int) // may be nil
	device         string
	done, programs int
}

func (p *progress) begin(device string, programs int) {
	p.device, p.done, p.programs = device, 0, programs
	p.report()
}

func (p *progress) step() {
	p.done++
	p.report()
}

func (p *progress) report() {
	if p.callback != nil {
		p.callback(p.device, p.done, p.programs)
	}
}
