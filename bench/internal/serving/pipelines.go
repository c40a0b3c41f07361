// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/cluster"
	"github.com/distorch/distorch/bench/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// pipelinesPixels is the side of the picture whose two forwards are timed.
const pipelinesPixels = 512

// pipelineFigures holds a step with guidance on two agents that have the whole model each
// against one of them, both of one thread on a core of its own.
func pipelineFigures(ctx context.Context, o *options, r *report) (err error) {
	models, calibrated := filepath.Join(o.dir, "pipelines-models"), filepath.Join(o.dir, "pipelines-calibrated")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	f := fluxOf(pairHidden, pairHidden/128, pairBlocks, pairBlocks)
	if err := weights.Write(filepath.Join(models, "pair.safetensors"), weights.Entries(f.Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })); err != nil {
		return err
	}
	if err := cluster.Calibrate(ctx, o.binary, calibrated); err != nil {
		return err
	}
	c, err := cluster.Start(ctx, cluster.Config{Binary: o.binary, Dir: o.dir, Models: models, Calibrated: calibrated}, cluster.Member{Name: "a", Threads: 1}, cluster.Member{Name: "b", Threads: 1})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cores, err := pin(c, "a", "b")
	if err != nil {
		return err
	}
	r.note("hidden %d, %d+%[2]d blocks, %d×%[3]d pixels, f32; %s", pairHidden, pairBlocks, pipelinesPixels, cores)
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	var sides []side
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
		a := fluxAsk(d.name, f, pipelinesPixels, pairText, tensor.F32)
		digest, err := a.prepare(ctx, w)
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
					_, _, err := a.forward(gctx, w, digest, d.name, step, branch)
					return err
				})
			}
			err := g.Wait()
			return time.Since(began), err
		})
	}
	times, err := alternate(ctx, o.rounds, sides...)
	if err != nil {
		return err
	}
	r.figure("cond and uncond on two agents against one", medianRatio(times[0], times[1]), target{1.9, false}, "%s and %s per step", seconds(median(times[0])), seconds(median(times[1])))
	for i, name := range []string{"two agents", "one"} {
		measured := median(times[i]).Seconds()
		r.figure("forecast error, "+name, math.Abs(forecasts[i]/measured-1), target{0.1, true}, "forecast %.4g s, measured %.4g s per step", forecasts[i], measured)
	}
	return nil
}
