// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serving

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/tensor"
)

const (
	spansStep      = 50 * time.Millisecond
	spansSteps     = 40 // of a round, which spans several updates of the watch
	spansMaxPixels = 1024
	spansText      = 64
)

// spansCluster is a coordinator and a pipeline of two agents.
type spansCluster struct {
	*cluster.Cluster
	web   *cluster.Web
	model flux.Model
}

// MeasureSpans measures what spans and an open page add to a step of 50 ms. Spans cannot be turned
// off, so their cost shows only against -baseline, a build without them.
func MeasureSpans(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, model := filepath.Join(o.Dir, "spans-models"), synthetic.Flux(256, 2, 2, 2)
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	entries := weights.Entries(model.Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })
	if err := weights.Write(filepath.Join(models, "spans.safetensors"), entries); err != nil {
		return err
	}
	now, err := startSpansCluster(ctx, o, o.Binary, models, model)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, now.Stop()) }()
	before, name := now, "step with an open page, against without"
	if o.Baseline != "" {
		if before, err = startSpansCluster(ctx, o, o.Baseline, models, model); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, before.Stop()) }()
		name = "step with spans and an open page, against neither"
	}
	pixels, err := now.findSize(ctx)
	if err != nil {
		return err
	}
	watcher, err := now.Watcher(ctx)
	if err != nil {
		return err
	}
	var streamed int64
	times, err := harness.Alternate(ctx, o.Rounds, func(ctx context.Context) (time.Duration, error) {
		return before.meanStep(ctx, pixels, spansSteps)
	}, func(ctx context.Context) (time.Duration, error) {
		stop, err := watcher.Watch(ctx)
		if err != nil {
			return 0, err
		}
		defer func() { streamed = stop() }()
		return now.meanStep(ctx, pixels, spansSteps)
	})
	if err != nil {
		return err
	}
	without, with := harness.Median(times[0]), harness.Median(times[1])
	r.Figure(name, float64(with)/float64(without), harness.Target{Want: 1.01, IsMax: true}, "%s and %s per step; two stages, %d² pixels; %v watched in %d steps",
		harness.Seconds(with), harness.Seconds(without), pixels, tensor.Bytes(streamed), spansSteps)
	return nil
}

func startSpansCluster(ctx context.Context, o *harness.Options, binary, models string, model flux.Model) (*spansCluster, error) {
	own := *o
	own.Binary = binary
	c, err := harness.StartCluster(ctx, &own, models, 0, cluster.Member{Name: "a", Threads: 1}, cluster.Member{Name: "b", Threads: 1})
	if err != nil {
		return nil, err
	}
	w, err := c.Web(ctx)
	if err == nil {
		err = deploy(ctx, c, "spans", "spans", fmt.Sprintf("%dx%[1]d,tokens=%d", spansMaxPixels, spansText), "a=2,b=2")
	}
	if err != nil {
		return nil, errors.Join(err, c.Stop())
	}
	return &spansCluster{c, w, model}, nil
}

// findSize returns the smallest image size at which a step takes about spansStep.
func (c *spansCluster) findSize(ctx context.Context) (pixels int64, err error) {
	for pixels = 64; pixels < spansMaxPixels; pixels += 32 {
		if took, err := c.meanStep(ctx, pixels, 4); err != nil || took >= spansStep*9/10 {
			return pixels, err
		}
	}
	return pixels, nil
}

// meanStep runs one image and returns the mean time of its steps, without the first. A median would
// hide the few steps that an update of the page delays.
func (c *spansCluster) meanStep(ctx context.Context, pixels int64, steps int) (time.Duration, error) {
	a, run := forwards.NewFluxRequest("spans", c.model, pixels, spansText, tensor.F32), rand.Text()
	digest, err := a.Prepare(ctx, c.web)
	if err != nil {
		return 0, err
	}
	var sum time.Duration
	for step := range steps + 1 {
		wall, _, err := a.Forward(ctx, c.web, digest, run, step, 0)
		if err != nil {
			return 0, err
		}
		if step > 0 {
			sum += wall
		}
	}
	_, err = c.web.Call(ctx, "DELETE", "/v1/runs/"+run, nil)
	return sum / time.Duration(steps), err
}
