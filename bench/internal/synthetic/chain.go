// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package synthetic

import (
	"context"
	"time"
	"unsafe"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/test/support/weights"
)

// Chain is a pipeline of stages in this process. Each stage has its own session.
type Chain struct {
	Sessions     []engine.Session
	Stages       []*stage.Stage
	runs         []*stage.Run
	Conditioning engine.Buffer
}

// OpenChain loads a model on the CPU, split before the blocks in cuts.
func OpenChain(ctx context.Context, f *safetensors.File, p *graph.Program, threads int, cuts ...int) (_ *Chain, err error) {
	c := &Chain{}
	defer func() {
		if err != nil {
			c.Close()
		}
	}()
	e, err := native.New(native.Config{ISA: harness.BestISA(), Threads: threads})
	if err != nil {
		return nil, err
	}
	first := 0
	for i, end := range append(cuts, p.Model.Blocks()) {
		if err := c.Add(ctx, e, f, stage.Config{Program: p, FirstBlock: first, Blocks: end - first, Head: i == 0, Tail: i == len(cuts)}); err != nil {
			return nil, err
		}
		first = end
	}
	return c, c.SetInputs(p)
}

// Add appends a stage on the CPU.
func (c *Chain) Add(ctx context.Context, e engine.Engine, f *safetensors.File, cfg stage.Config) error {
	cfg.Checkpoint, cfg.InFlight = stage.Checkpoint{File: checkpoint.Safetensors(f)}, 1
	return c.Load(ctx, e, native.CPU, cfg)
}

// Load opens a session on a device and appends a stage on it.
func (c *Chain) Load(ctx context.Context, e engine.Engine, id engine.DeviceID, cfg stage.Config) error {
	session, err := e.Open(ctx, id)
	if err != nil {
		return err
	}
	c.Sessions = append(c.Sessions, session)
	cfg.Session = session
	st, err := stage.Load(ctx, cfg)
	if err != nil {
		return err
	}
	c.Stages = append(c.Stages, st)
	run, err := st.NewRun(ctx, cfg.Program.Dims)
	if err != nil {
		return err
	}
	c.runs = append(c.runs, run)
	return nil
}

// SetInputs writes random inputs, which are the same for every chain.
func (c *Chain) SetInputs(p *graph.Program) error {
	layout := graph.ConditioningLayout(p)
	b, err := c.Sessions[0].Buffer(layout.Bytes)
	if err != nil {
		return err
	}
	c.Conditioning = b
	step, _ := graph.StepLayout(p)
	FillInputs(b.Host(), layout)
	FillInputs(c.Stages[0].Inputs[0].Host(), step)
	return nil
}

// FillInputs writes values of a usual size; timesteps lie in [0, 1].
func FillInputs(dst []byte, l graph.Layout) {
	for _, t := range l.Values {
		key := weights.Stream(t.Name, weights.Seed)
		v := Floats(dst[t.Place.Offset : t.Place.Offset+t.Bytes])
		for i := range v {
			v[i] = 1.7 * weights.Uniform(weights.Mix(key, uint64(i)))
		}
		switch t.Name {
		case "timestep":
			v[0] = 0.75
		case "guidance":
			v[0] = 3.5
		case graph.HeaderInput:
			clear(v)
		}
	}
}

// Forward runs all stages, one after the other.
func (c *Chain) Forward(ctx context.Context) (time.Duration, error) {
	began := time.Now()
	for i, r := range c.runs {
		if i > 0 {
			copy(c.Stages[i].Inputs[0].Host(), c.Stages[i-1].Outputs[0].Host())
		}
		if _, err := r.Do(ctx, stage.Forward{Conditioning: c.Conditioning}); err != nil {
			return 0, err
		}
	}
	return time.Since(began), nil
}

// Output returns the last stage's output buffer.
func (c *Chain) Output() []byte { return c.Stages[len(c.Stages)-1].Outputs[0].Host() }

// Close frees the stages and their sessions.
func (c *Chain) Close() {
	for _, r := range c.runs {
		r.Close()
	}
	for _, s := range c.Stages {
		s.Close()
	}
	if c.Conditioning != nil {
		c.Conditioning.Free()
	}
	for _, s := range c.Sessions {
		_ = s.Close() // nothing is running
	}
}

// Floats reinterprets b as float32 values, without a copy.
func Floats(b []byte) []float32 {
	return unsafe.Slice((*float32)(unsafe.Pointer(unsafe.SliceData(b))), len(b)/4)
}
