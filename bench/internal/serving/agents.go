// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package serving measures whole forwards on a cluster of processes, and the endpoint's overhead.
//
// Only the command bench imports it.
package serving

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// MeasureAgents compares three agents with one, on loopback and over 1 Gbit/s, and the forecasts with the
// measurements.
func MeasureAgents(ctx context.Context, o *harness.Options, r *harness.Report) error {
	models := filepath.Join(o.Dir, "models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	if err := synthetic.WriteSmall(filepath.Join(models, "small.safetensors")); err != nil {
		return err
	}
	conditioning := filepath.Join(o.Dir, "conditioning.safetensors")
	if err := writeConditioning(conditioning, synthetic.SmallText); err != nil {
		return err
	}
	r.Note("hidden %d, %d+%d blocks, %d text tokens, %d×%d pixels, %v; %d threads each", synthetic.SmallHidden, synthetic.SmallDouble, synthetic.SmallSingle, synthetic.SmallText,
		synthetic.SmallWidth, synthetic.SmallHeight, synthetic.SmallCompute(), o.Threads)
	var failed []error
	for _, network := range []struct {
		name          string
		bitsPerSecond uint64
	}{{"loopback", 0}, {"1 Gbit/s", harness.Gigabit}} {
		if err := networkFigures(ctx, o, r, models, conditioning, network.name, network.bitsPerSecond); err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", network.name, err))
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	return errors.Join(failed...)
}

// writeConditioning writes random text features of FLUX.1's widths.
func writeConditioning(path string, tokens int64) error {
	return weights.Write(path, []safetensors.Entry{
		{Name: "context", DType: tensor.F32, Shape: tensor.Shape{1, tokens, 4096}},
		{Name: "y", DType: tensor.F32, Shape: tensor.Shape{1, 768}},
	})
}

// deployment is one way to run the small model.
type deployment struct {
	name string
	pins []string
}

func networkFigures(ctx context.Context, o *harness.Options, r *harness.Report, models, conditioning, network string, bitsPerSecond uint64) (err error) {
	c, err := harness.StartCluster(ctx, o, models, bitsPerSecond,
		cluster.Member{Name: "a", Threads: o.Threads}, cluster.Member{Name: "b", Threads: o.Threads},
		cluster.Member{Name: "c", Threads: o.Threads}, cluster.Member{Name: "alone", Threads: o.Threads})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cuts := synthetic.SmallCuts()
	three := deployment{"three", []string{
		fmt.Sprintf("a=%d", cuts[0]), fmt.Sprintf("b=%d", cuts[1]-cuts[0]), fmt.Sprintf("c=%d", synthetic.SmallDouble+synthetic.SmallSingle-cuts[1]),
	}}
	one := deployment{"one", []string{fmt.Sprintf("alone=%d", synthetic.SmallDouble+synthetic.SmallSingle)}}
	var sides []harness.Side
	runs := map[string]*runAnswer{}
	for _, d := range []deployment{three, one} {
		args := []string{
			"deploy", d.name, "--wait", "--model", "small.safetensors", "--dtype", strings.ToLower(synthetic.SmallCompute().String()),
			"--workload", fmt.Sprintf("%dx%d,tokens=%d", synthetic.SmallWidth, synthetic.SmallHeight, synthetic.SmallText), "--pin", strings.Join(d.pins, ","),
		}
		if _, err := c.Command(ctx, args...); err != nil {
			return err
		}
		sides = append(sides, func(ctx context.Context) (time.Duration, error) {
			answer, err := step(ctx, c, d.name, conditioning)
			if err != nil {
				return 0, err
			}
			runs[d.name] = answer
			return time.Duration(answer.Steps[0] * float64(time.Second)), nil
		})
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	if runs["three"].Digest != runs["one"].Digest {
		return fmt.Errorf("three agents give digest %s, one %s", runs["three"].Digest, runs["one"].Digest)
	}
	r.Figure("overhead of three agents, "+network, 1/harness.MedianRatio(times[0], times[1])-1, harness.Target{Want: 0.1, IsMax: true}, "%s and %s per step (hops %.3g s); equal bits",
		harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), runs["three"].PerForward.Hops)
	for i, d := range []deployment{three, one} {
		measured, forecast := harness.Median(times[i]).Seconds(), runs[d.name].Forecast
		r.Figure(fmt.Sprintf("forecast error, %s, %s", d.name, network), math.Abs(forecast/measured-1), harness.Target{Want: 0.15, IsMax: true}, "forecast %.4g s, measured %.4g s per step",
			forecast, measured)
	}
	return nil
}

// runAnswer is what the bench reads of `distorch run -o json`.
type runAnswer struct {
	Forecast   float64   `json:"forecast_seconds"`
	Steps      []float64 `json:"steps_seconds"`
	Digest     string    `json:"digest"`
	PerForward struct {
		Compute float64 `json:"compute_seconds"`
		Hops    float64 `json:"hop_seconds"`
	} `json:"per_forward"`
	Plan struct {
		Stages []struct {
			Node   string  `json:"node"`
			Blocks int     `json:"blocks"`
			Stored bool    `json:"stored"`
			Slots  int     `json:"slots"`
			Peak   int64   `json:"peak_bytes"`
			Expand float64 `json:"expand_seconds"`
		} `json:"stages"`
	} `json:"plan"`
}

// step samples one step with a deployment.
func step(ctx context.Context, c *cluster.Cluster, deployment, conditioning string) (*runAnswer, error) {
	var answers []*runAnswer
	if err := c.Query(ctx, &answers, "run", deployment, "--steps", "1", "--conditioning", conditioning); err != nil {
		return nil, err
	}
	if len(answers) != 1 || len(answers[0].Steps) != 1 {
		return nil, fmt.Errorf("a run of one step answered %d runs", len(answers))
	}
	return answers[0], nil
}
