// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gpu

import (
	"context"
	"errors"
	"fmt"
	"math"

	engine "github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// openHost loads a model cut at cuts; each changes every stage's configuration.
func openHost(ctx context.Context, e engine.Engine, id engine.DeviceID, f *synthetic.Checkpoint, p *graph.Program, each func(*stage.Config), cuts ...int) (_ *synthetic.Chain, err error) {
	h := &synthetic.Chain{}
	defer func() {
		if err != nil {
			h.Close()
		}
	}()
	first := 0
	for i, end := range append(cuts, p.Model.Blocks()) {
		cfg := stage.Config{
			Checkpoint: stage.Checkpoint{File: f}, Program: p, FirstBlock: first, Blocks: end - first,
			Head: i == 0, Tail: i == len(cuts), InFlight: 1, ReadWorkers: 8,
		}
		if each != nil {
			each(&cfg)
		}
		if err := h.Load(ctx, e, id, cfg); err != nil {
			return nil, err
		}
		first = end
	}
	layout := graph.ConditioningLayout(p)
	if h.Conditioning, err = h.Sessions[0].HostBuffer(layout.Bytes); err != nil {
		return nil, err
	}
	step, _ := graph.StepLayout(p)
	synthetic.FillInputs(h.Conditioning.Host(), layout)
	synthetic.FillInputs(h.Stages[0].Inputs[0].Host(), step)
	return h, nil
}

// shareInputs sends the conditioning and the step inputs of c to PyTorch.
func (e *eager) shareInputs(c *synthetic.Chain, p *graph.Program) error {
	return e.give(
		func() (graph.Layout, []byte) { return graph.ConditioningLayout(p), c.Conditioning.Host() },
		func() (graph.Layout, []byte) { l, _ := graph.StepLayout(p); return l, c.Stages[0].Inputs[0].Host() },
	)
}

// distance returns the largest difference between raw and PyTorch's output, relative to the largest value.
func (e *eager) distance(raw []byte) (float64, error) {
	want, err := e.output()
	if err != nil {
		return 0, err
	}
	return differ(raw, want)
}

// differ returns the largest difference between raw and want, relative to the largest value of want.
func differ(raw []byte, want []float32) (float64, error) {
	got := make([]float32, len(raw)/4)
	if err := tensor.ToF32(got, raw, tensor.F32); err != nil {
		return 0, err
	}
	if len(got) < len(want) {
		return 0, fmt.Errorf("%d values, eager PyTorch has %d", len(got), len(want))
	}
	diff, top := 0.0, 0.0
	for i, w := range want {
		d := math.Abs(float64(got[i]) - float64(w))
		if math.IsNaN(d) {
			return 0, errors.New("outputs are no numbers")
		}
		diff, top = max(diff, d), max(top, math.Abs(float64(w)))
	}
	return diff / top, nil
}
