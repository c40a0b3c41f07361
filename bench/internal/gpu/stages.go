// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gpu

import (
	"bytes"
	"context"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/graph"
)

// loadStage loads an undivided stage as the baseline. It returns functions that run a forward and close the
// stage.
func loadStage(ctx context.Context, cfg stage.Config, s engine.Session, conditioning engine.Buffer) (forwarding, func(), error) {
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

// loadMembers loads one member of a sequence-parallel group on each session, with a run and random inputs.
func loadMembers(ctx context.Context, cfg stage.Config, sessions []engine.Session) (members []*group.Member, runs []*group.Run, closeAll func(), err error) {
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

// loadRanks loads a tensor-parallel stage on the sessions. It returns functions that run a forward and close the
// stage.
func loadRanks(ctx context.Context, cfg ranks.Config, sessions []engine.Session, conditioning engine.Buffer) (forwarding, func(), error) {
	for _, s := range sessions {
		cfg.Ranks = append(cfg.Ranks, ranks.Rank{Session: s, Share: 1})
	}
	g, err := ranks.Load(ctx, cfg)
	if err != nil {
		return nil, nil, err
	}
	run, err := g.NewRun(ctx, cfg.Stage.Program.Dims)
	if err != nil {
		g.Close()
		return nil, nil, err
	}
	step, _ := graph.StepLayout(cfg.Stage.Program)
	synthetic.FillInputs(g.Stage().Inputs[0].Host(), step)
	return func(ctx context.Context) ([]byte, error) {
		_, err := run.Do(ctx, stage.Forward{Conditioning: conditioning, Digest: [32]byte{1}})
		return g.Stage().Outputs[0].Host(), err
	}, func() { run.Close(); g.Close() }, nil
}

// compareForwards times forwards in alternating rounds, and also returns their outputs.
func compareForwards(ctx context.Context, rounds int, forwards ...forwarding) ([][]time.Duration, [][]byte, error) {
	outputs := make([][]byte, len(forwards))
	var sides []harness.Side
	for i, do := range forwards {
		sides = append(sides, func(ctx context.Context) (time.Duration, error) {
			began := time.Now()
			out, err := do(ctx)
			took := time.Since(began)
			outputs[i] = bytes.Clone(out)
			return took, err
		})
	}
	times, err := harness.Alternate(ctx, rounds, sides...)
	return times, outputs, err
}
