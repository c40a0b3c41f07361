// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serving

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// FLUX.1-dev as it is published in fp8, and what it has to fit.
const (
	realTensors = 780
	realText    = 512
	realPixels  = 512
	realMemory  = tensor.Bytes(6_000_000_000)
	realSlots   = 2
	realMargin  = 0.1
)

// MeasureReal runs one forward of a model of FLUX.1-dev's size on three agents
// that could none of them hold it.
func MeasureReal(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models := filepath.Join(o.Dir, "models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	entries := weights.Entries(synthetic.Flux(synthetic.BlockHidden, synthetic.BlockHeads, 19, 38).Build(arch.Options{}), func(string) tensor.DType { return tensor.F8E4M3 })
	if len(entries) != realTensors {
		return fmt.Errorf("FLUX.1-dev has %d tensors, this graph %d", realTensors, len(entries))
	}
	began := time.Now()
	path := filepath.Join(models, "flux1-dev-random-fp8.safetensors")
	if err := weights.Write(path, entries); err != nil {
		return err
	}
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	r.Note("%d tensors, %v, written in %v", len(entries), tensor.Bytes(info.Size()), time.Since(began).Round(time.Second))
	conditioning := filepath.Join(o.Dir, "conditioning.safetensors")
	if err := writeConditioning(conditioning, realText); err != nil {
		return err
	}
	var members []cluster.Member
	for _, name := range []string{"a", "b", "c"} {
		members = append(members, cluster.Member{Name: name, Threads: o.Threads, Memory: realMemory})
	}
	c, err := harness.StartCluster(ctx, o, models, 0, members...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	began = time.Now()
	if _, err := c.Command(ctx, "deploy", "real", "--wait", "--model", filepath.Base(path), "--dtype", "bf16",
		"--workload", fmt.Sprintf("%dx%d,tokens=%d", realPixels, realPixels, realText)); err != nil {
		return err
	}
	r.Note("placed and loaded in %v", time.Since(began).Round(time.Second))
	answer, err := step(ctx, c, "real", conditioning)
	if err != nil {
		return err
	}
	r.Note("one forward at %d×%d with %d text tokens; digest %s", realPixels, realPixels, realText, answer.Digest)
	r.Figure("forecast error", math.Abs(answer.Forecast/answer.Steps[0]-1), harness.Target{Want: 0.15, IsMax: true}, "forecast %.1f s, measured %.1f s", answer.Forecast, answer.Steps[0])
	return realPeaks(r, c, answer)
}

// realPeaks holds each agent's peak memory against the plan's.
func realPeaks(r *harness.Report, c *cluster.Cluster, answer *runAnswer) error {
	for _, s := range answer.Plan.Stages {
		if s.Slots > realSlots {
			return fmt.Errorf("agent %s has %d slots, at most %d were wanted", s.Node, s.Slots, realSlots)
		}
		peak, err := c.Process(s.Node).PeakMemory()
		if err != nil {
			return err
		}
		rest := "packed"
		if s.Stored {
			rest = fmt.Sprintf("stored, %d slots", s.Slots)
		}
		r.Figure("VmHWM ÷ forecast, agent "+s.Node, float64(peak)/float64(s.Peak), harness.Target{Want: 1 + realMargin, IsMax: true}, "%v, forecast %v of %v; %d blocks, %s",
			peak, tensor.Bytes(s.Peak), realMemory, s.Blocks, rest)
		if float64(peak) < (1-realMargin)*float64(s.Peak) {
			r.Note("agent %s: the forecast is more than %.0f %% above what was used", s.Node, 100*realMargin)
		}
	}
	return nil
}
