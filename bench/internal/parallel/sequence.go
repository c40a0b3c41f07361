// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package parallel

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"runtime"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
)

// MeasureSequence compares two sequence-parallel members, of one thread and one core each, with one stage of one
// thread. They exchange rows in memory, so the network's cost is not included.
func MeasureSequence(ctx context.Context, o *harness.Options, r *harness.Report) error {
	// As in agents, who waits for rows goes on at once, though every core computes.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 4))
	return eachSharedModel(ctx, o, r, synthetic.NewBase(), tokenFigure)
}

// eachSharedModel measures one figure for each selected model.
func eachSharedModel(ctx context.Context, o *harness.Options, r *harness.Report, numbers []byte,
	figure func(context.Context, *harness.Options, *harness.Report, string, *graph.Model, map[string]int64, []byte) error) error {
	models, err := sharedModels()
	if err != nil {
		return err
	}
	for _, f := range models {
		if !o.Parts.MatchString(f.name) {
			continue
		}
		if err := figure(ctx, o, r, f.name, f.model, f.words, numbers); err != nil {
			return fmt.Errorf("%s: %w", f.name, err)
		}
	}
	return nil
}

// sharedModel is what devices that share a model's blocks are compared with.
type sharedModel struct {
	name  string
	model *graph.Model
	words map[string]int64
}

// sharedModels are FLUX.1's blocks, narrower, and two of WAN's.
func sharedModels() ([]sharedModel, error) {
	flux := synthetic.Flux(synthetic.SmallHidden, synthetic.SmallHeads, 1, 2).Build(arch.Options{})
	wan, err := synthetic.PublishedGraph("wan2.1-1.3b")
	if err != nil {
		return nil, err
	}
	wan.Runs[0].Count = 2
	return []sharedModel{
		{"FLUX.1's blocks, 1024 wide", flux, map[string]int64{"batch": 1, "text_tokens": 128, "width": 512, "height": 448}},
		{"WAN 2.1 1.3B's blocks", wan, map[string]int64{"batch": 1, "text_tokens": 128, "width": 512, "height": 512, "frames": 1}},
	}, nil
}

func tokenFigure(ctx context.Context, o *harness.Options, r *harness.Report, name string, m *graph.Model, words map[string]int64, numbers []byte) (err error) {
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
	cfg := stage.Config{Program: p, Blocks: m.Blocks(), Head: true, Tail: true, Checkpoint: stage.Checkpoint{File: file}}
	var sessions []engine.Session
	defer func() {
		for _, s := range sessions {
			err = errors.Join(err, s.Close())
		}
	}()
	for core := range 2 {
		begin, err := cores.PinDevice(core)
		if err != nil {
			return err
		}
		e, err := native.New(native.Config{ISA: harness.BestISA(), Threads: 1, Copiers: 1, Begin: begin})
		if err != nil {
			return err
		}
		s, err := e.Open(ctx, native.CPU)
		if err != nil {
			return err
		}
		sessions = append(sessions, s)
	}
	given := graph.ConditioningLayout(p)
	conditioning, err := sessions[0].HostBuffer(given.Bytes)
	if err != nil {
		return err
	}
	defer conditioning.Free()
	synthetic.FillInputs(conditioning.Host(), given)
	one, closeOne, err := LoadStage(ctx, cfg, sessions[0], conditioning)
	if err != nil {
		return err
	}
	defer closeOne()
	other, closeOther, err := LoadStage(ctx, cfg, sessions[1], conditioning)
	if err != nil {
		return err
	}
	defer closeOther()
	two, closeTwo, err := twoMembers(ctx, cfg, sessions, conditioning)
	if err != nil {
		return err
	}
	defer closeTwo()
	var outputs [2][]byte
	timed := func(i int, do func(context.Context) ([]byte, error)) harness.Side {
		return func(ctx context.Context) (time.Duration, error) {
			began := time.Now()
			out, err := do(ctx)
			took := time.Since(began)
			outputs[i] = bytes.Clone(out)
			return took, err
		}
	}
	// Cores that share caches, power or a host do not do twice the work of one.
	both := func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		all, ctx := errgroup.WithContext(ctx)
		for _, do := range []func(context.Context) ([]byte, error){one, other} {
			all.Go(func() error { _, err := do(ctx); return err })
		}
		err := all.Wait()
		return time.Since(began), err
	}
	times, err := harness.Alternate(ctx, o.Rounds, timed(0, one), timed(1, two), both)
	if err != nil {
		return err
	}
	if !bytes.Equal(outputs[0], outputs[1]) {
		return errors.New("two members give other bits than one")
	}
	r.Figure(name+", two members ÷ one", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.85}, "%s, %s; two independent cores would give %.3g",
		harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[0])), 2*harness.MedianRatio(times[2], times[0]))
	return nil
}

// LoadStage loads an undivided stage as the baseline. It returns functions that run a forward and close the
// stage.
func LoadStage(ctx context.Context, cfg stage.Config, s engine.Session, conditioning engine.Buffer) (func(context.Context) ([]byte, error), func(), error) {
	cfg.Session = s
	st, err := stage.Load(ctx, cfg)
	if err != nil {
		return nil, nil, err
	}
	run, err := st.NewRun(ctx, cfg.Program.Dims)
	if err != nil {
		st.Close()
		return nil, nil, err
	}
	step, _ := graph.StepLayout(cfg.Program)
	synthetic.FillInputs(st.Inputs[0].Host(), step)
	return func(ctx context.Context) ([]byte, error) {
		_, err := run.Do(ctx, stage.Forward{Conditioning: conditioning, Digest: [32]byte{1}})
		return st.Outputs[0].Host(), err
	}, func() { run.Close(); st.Close() }, nil
}

// forwardsToLearn are those in which members learn their shares: after the first, which prepares
// them, and several, for one alone may have been disturbed.
const forwardsToLearn = 5

// LoadMembers loads one member of a sequence-parallel group on each session, with a run and random inputs.
func LoadMembers(ctx context.Context, cfg stage.Config, sessions []engine.Session) (members []*group.Member, runs []*group.Run, closeAll func(), err error) {
	closeAll = func() {
		for _, r := range runs {
			r.Close()
		}
		for _, m := range members {
			m.Close()
		}
	}
	step, _ := graph.StepLayout(cfg.Program)
	for _, s := range sessions {
		cfg.Session = s
		m, err := group.Load(ctx, group.Config{Stage: cfg})
		if err != nil {
			closeAll()
			return nil, nil, nil, err
		}
		members = append(members, m)
		synthetic.FillInputs(m.Stage().Inputs[0].Host(), step)
		run, err := m.NewRun(ctx, cfg.Program.Dims)
		if err != nil {
			closeAll()
			return nil, nil, nil, err
		}
		runs = append(runs, run)
	}
	return members, runs, closeAll, nil
}

func twoMembers(ctx context.Context, cfg stage.Config, sessions []engine.Session, conditioning engine.Buffer) (func(context.Context) ([]byte, error), func(), error) {
	members, runs, closeAll, err := LoadMembers(ctx, cfg, sessions)
	if err != nil {
		return nil, nil, err
	}
	// As in agents, shares follow how long members take; here they are learnt before it counts.
	speed := []float64{1, 1}
	forward := func(ctx context.Context) (done [2]float64, err error) {
		local, split := group.NewLocal(members...), group.Split(runs[0].Tokens(), speed...)
		var all errgroup.Group
		for i, run := range runs {
			all.Go(func() error {
				res, err := run.Do(ctx, group.Forward{Conditioning: conditioning, Shares: split, Rank: i, Exchange: local.Of(i), SharedTail: true})
				if err != nil {
					local.Fail(err)
				}
				done[i] = float64(split[i].Len()) / (res.Compute - res.Waited).Seconds()
				return err
			})
		}
		return done, all.Wait()
	}
	var seen [2][]float64
	for n := range 1 + forwardsToLearn {
		done, err := forward(ctx)
		if err != nil {
			closeAll()
			return nil, nil, err
		}
		if n == 0 {
			continue
		}
		for i, tokens := range done {
			seen[i] = append(seen[i], tokens)
			speed[i] = harness.Median(seen[i])
		}
	}
	return func(ctx context.Context) ([]byte, error) {
		_, err := forward(ctx)
		return members[group.Leader].Stage().Outputs[0].Host(), err
	}, closeAll, nil
}
