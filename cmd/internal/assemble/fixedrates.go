// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"
	"os"
	"time"

	"github.com/distorch/distorch/agent"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/model/tensor"
)

// applyTestRates replaces all measurements with constants if config.TestRatesEnv asks for that.
func (a Agent) applyTestRates(ctx context.Context, cfg *agent.Config) {
	if os.Getenv(config.TestRatesEnv) != "fixed" || a.alwaysMeasures {
		return
	}
	a.Log.Info("reporting fixed rates for tests instead of measuring", "variable", config.TestRatesEnv)
	cfg.FixedRates = &agent.FixedRates{Disk: 1e9, Decode: 1e9, Link: 1e9, RoundTrip: 100 * time.Microsecond, Copies: a.fixedCopyRates}
	if network.From(ctx) != nil {
		cfg.FixedRates.Link = 1e7 // the rate at which the in-memory network answers probes
	}
	if cfg.Measure == nil {
		cfg.Measure, cfg.Calibrations = fixedComputeRates, "" // saved calibrations are neither used nor replaced
	}
}

// fixedCopyRates returns the configured rates of a simulated device, and otherwise 10 GB/s.
func (a Agent) fixedCopyRates(id engine.DeviceID) (in, out, peer float64) {
	var d config.Device
	for _, configured := range a.Config.Agent.Devices {
		if configured.Name == string(id) {
			d = configured
		}
	}
	in = cmp.Or(float64(d.H2D), 1e10)
	return in, cmp.Or(float64(d.D2H), in), cmp.Or(float64(d.Peer), in)
}

// fixedComputeRates returns roughly the rates of one CPU core, for every device.
func fixedComputeRates(_ context.Context, _ engine.Session, d tensor.DType) ([]measure.Rates, error) {
	return []measure.Rates{{DType: d, Elements: 1 << 20, Linear: 1e11, Attention: 5e10, Elementwise: 5e9, Expand: 2e9}}, nil
}
