// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package memory

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Of the pictures that steps are timed with.
const (
	keepSide = 256 // pixels
	keepText = 32  // rows: as many to a token of the picture as at 1024×1024
)

// MeasureStepCache times a step of each family's smallest published model with and without the step cache. It
// adds up the separate times of the head, the tail and one block of each run. Families that take references have
// a second row, with a reference as large as the image.
func MeasureStepCache(ctx context.Context, o *harness.Options, r *harness.Report) error {
	e, err := native.New(native.Config{ISA: harness.BestISA(), Threads: o.Threads})
	if err != nil {
		return err
	}
	numbers := synthetic.NewBase()
	smallest := map[string]arch.Published{}
	var order []string
	for _, p := range families.Published() {
		name := p.Params.Arch()
		was, seen := smallest[name]
		if !seen {
			order = append(order, name)
		}
		if !seen || elementsOf(p.Params) < elementsOf(was.Params) {
			smallest[name] = p
		}
	}
	r.Note("one picture of %d×%[1]d with %d rows of text, %v, %d threads; kept of one conditioning", keepSide, keepText, synthetic.SmallCompute(), o.Threads)
	for _, name := range order {
		model := smallest[name]
		words := map[string]int64{"width": keepSide, "height": keepSide, "text_tokens": keepText, "batch": 1}
		if _, ok := model.Workload["frames"]; ok {
			words["frames"] = 1
		}
		if err := keepFigure(ctx, o, r, e, model, model.Name, words, numbers); err != nil {
			return fmt.Errorf("%s: %w", model.Name, err)
		}
		if model.Params.Traits().References.Most == 0 {
			continue
		}
		words["ref0_width"], words["ref0_height"] = keepSide, keepSide
		if err := keepFigure(ctx, o, r, e, model, model.Name+", a reference", words, numbers); err != nil {
			return fmt.Errorf("%s with a reference: %w", model.Name, err)
		}
	}
	return nil
}

func elementsOf(p arch.Params) (n int64) {
	for _, s := range p.Build(arch.Options{}).Weights() {
		k, _ := s.Elements() // of a published model
		n += k
	}
	return n
}

func keepFigure(ctx context.Context, o *harness.Options, r *harness.Report, e engine.Engine, model arch.Published, row string, words map[string]int64, numbers []byte) error {
	m := model.Params.Build(arch.Options{})
	dims, err := m.Request(words)
	if err != nil {
		return err
	}
	p, err := graph.Specialise(m, dims, synthetic.SmallCompute())
	if err != nil {
		return err
	}
	file, err := synthetic.NewCheckpoint(m, numbers)
	if err != nil {
		return err
	}
	parts := []keptPart{{cfg: stage.Config{Head: true}, times: 1}}
	for first, i := 0, 0; i < len(m.Runs); i++ {
		n := int(m.Runs[i].Count)
		parts = append(parts, keptPart{cfg: stage.Config{FirstBlock: first, Blocks: 1}, times: n})
		first += n
	}
	parts = append(parts, keptPart{cfg: stage.Config{FirstBlock: m.Blocks(), Tail: true}, times: 1})
	whole := footprint.Stage{Program: p, Blocks: m.Blocks(), Head: true, Tail: true}
	kept, err := whole.Kept()
	if err != nil {
		return err
	}
	rounds := make([][2]time.Duration, o.Rounds)
	for _, part := range parts {
		part.cfg.Program, part.cfg.Checkpoint = p, stage.Checkpoint{File: file}
		times, err := part.measure(ctx, o, e, numbers)
		if err != nil {
			return err
		}
		for i := range rounds {
			rounds[i][0] += times[0][i] * time.Duration(part.times)
			rounds[i][1] += times[1][i] * time.Duration(part.times)
		}
	}
	var with, without []time.Duration
	for _, t := range rounds {
		with, without = append(with, t[0]), append(without, t[1])
	}
	r.Row("step cache, "+row, fmt.Sprintf("%.3f", harness.MedianRatio(with, without)), "", "%s without and %s with a cache of %v",
		harness.Seconds(harness.Median(without)), harness.Seconds(harness.Median(with)), kept/tensor.Bytes(footprint.Keeps(whole.InFlight)))
	return nil
}

// keptPart is a stage that stands for as many as there are like it.
type keptPart struct {
	cfg   stage.Config
	times int
}

// measure times a stage that keeps and one that does not by turns.
func (k *keptPart) measure(ctx context.Context, o *harness.Options, e engine.Engine, numbers []byte) (times [][]time.Duration, err error) {
	session, err := e.Open(ctx, native.CPU)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, session.Close()) }()
	k.cfg.Session, k.cfg.InFlight = session, 1
	st, err := stage.Load(ctx, k.cfg)
	if err != nil {
		return nil, err
	}
	defer st.Close()
	run, err := st.NewRun(ctx, k.cfg.Program.Dims)
	if err != nil {
		return nil, err
	}
	defer run.Close()
	f := stage.Forward{}
	if k.cfg.Head {
		given := graph.ConditioningLayout(run.Program())
		if f.Conditioning, err = session.HostBuffer(given.Bytes); err != nil {
			return nil, err
		}
		defer f.Conditioning.Free()
		synthetic.FillInputs(f.Conditioning.Host(), given)
		step, _ := graph.StepLayout(run.Program())
		synthetic.FillInputs(st.Inputs[0].Host(), step)
		f.Digest[0] = 1
	} else {
		for at := 0; at < len(st.Inputs[0].Host()); {
			at += copy(st.Inputs[0].Host()[at:], numbers)
		}
	}
	outputs := map[bool][]byte{}
	forward := func(again bool) harness.Side {
		return func(ctx context.Context) (time.Duration, error) {
			f := f
			f.Anew = again
			began := time.Now()
			_, err := run.Do(ctx, f)
			took := time.Since(began)
			if outputs[again] == nil {
				outputs[again] = bytes.Clone(st.Outputs[0].Host())
			}
			return took, err
		}
	}
	if times, err = harness.Alternate(ctx, o.Rounds, forward(false), forward(true)); err != nil {
		return nil, err
	}
	if !bytes.Equal(outputs[true], outputs[false]) {
		return nil, errors.New("what is kept gives other bits")
	}
	return times, nil
}
