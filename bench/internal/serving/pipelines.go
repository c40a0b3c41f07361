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

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// pipelinesPixels is the side of the picture whose two forwards are timed.
const pipelinesPixels = 512

// MeasurePipelines compares a step with guidance on two replicas with the same step on one. Each agent has one
// thread on its own core.
func MeasurePipelines(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, calibrated := filepath.Join(o.Dir, "pipelines-models"), filepath.Join(o.Dir, "pipelines-calibrated")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	f := synthetic.Flux(pairHidden, pairHidden/128, pairBlocks, pairBlocks)
	if err := weights.Write(filepath.Join(models, "pair.safetensors"), weights.Entries(f.Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })); err != nil {
		return err
	}
	if err := cluster.Calibrate(ctx, o.Binary, calibrated); err != nil {
		return err
	}
	c, err := cluster.Start(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir, Models: models, Calibrated: calibrated}, cluster.Member{Name: "a", Threads: 1}, cluster.Member{Name: "b", Threads: 1})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cores, err := cores.Pin(c, "a", "b")
	if err != nil {
		return err
	}
	r.Note("hidden %d, %d+%[2]d blocks, %d×%[3]d pixels, f32; %s", pairHidden, pairBlocks, pipelinesPixels, cores)
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	var sides []harness.Side
	forecasts := make([]float64, 2)
	for i, d := range []struct {
		name string
		args []string
	}{{"both", []string{"--objective", "pair"}}, {"alone", []string{"--objective", "latency", "--exclude", "b"}}} {
		args := append([]string{"deploy", d.name, "--wait", "--model", "pair.safetensors", "--dtype", "f32", "--workload", fmt.Sprintf("%dx%[1]d,tokens=%d", pipelinesPixels, pairText)}, d.args...)
		if _, err := c.Command(ctx, args...); err != nil {
			return err
		}
		var all []struct {
			Plan struct {
				Forecast struct {
					Pair float64 `json:"pair_seconds"`
				} `json:"forecast"`
			} `json:"plan"`
		}
		if err := c.Query(ctx, &all, "status", d.name); err != nil || len(all) != 1 {
			return errors.Join(err, fmt.Errorf("status of %s: %d deployments", d.name, len(all)))
		}
		forecasts[i] = all[0].Plan.Forecast.Pair
		a := forwards.NewFluxRequest(d.name, f, pipelinesPixels, pairText, tensor.F32)
		digest, err := a.Prepare(ctx, w)
		if err != nil {
			return err
		}
		step := 0
		sides = append(sides, func(ctx context.Context) (time.Duration, error) {
			step++
			began := time.Now()
			g, gctx := errgroup.WithContext(ctx)
			for branch := range 2 {
				g.Go(func() error {
					_, _, err := a.Forward(gctx, w, digest, d.name, step, branch)
					return err
				})
			}
			err := g.Wait()
			return time.Since(began), err
		})
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	r.Figure("cond and uncond on two agents against one", harness.MedianRatio(times[0], times[1]), harness.Target{Want: 1.9}, "%s and %s per step", harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])))
	for i, name := range []string{"two agents", "one"} {
		measured := harness.Median(times[i]).Seconds()
		r.Figure("forecast error, "+name, math.Abs(forecasts[i]/measured-1), harness.Target{Want: 0.1, IsMax: true}, "forecast %.4g s, measured %.4g s per step", forecasts[i], measured)
	}
	return nil
}
