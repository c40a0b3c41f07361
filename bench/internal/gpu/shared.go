// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gpu

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// sharedOff is how far rounding in bf16 may take an output from that of the card alone.
const sharedOff = 4e-2

// forwarding does a forward and gives its output.
type forwarding = func(context.Context) ([]byte, error)

// sharedFigures has one card play two members, and two ranks, each in a session with streams of its
// own: the work is that of the card alone, so what it takes longer is what sharing costs. The model
// has a fifth of the blocks, as the card holds it three times.
func (g *gpuBench) sharedFigures(ctx context.Context) (err error) {
	z := g.z
	z.double, z.single = (z.double+4)/5, (z.single+4)/5
	p, err := synthetic.Specialise(z.model(), tensor.BF16, z.wide, z.high, z.text)
	if err != nil {
		return err
	}
	file, err := synthetic.NewCheckpoint(p.Model, g.file.Base)
	if err != nil {
		return err
	}
	e, err := g.engine(ctx, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, e.Close()) }() // and its sessions
	sessions := make([]engine.Session, 3)
	for i := range sessions {
		if sessions[i], err = e.Open(ctx, g.device); err != nil {
			return err
		}
	}
	layout := graph.ConditioningLayout(p)
	given, err := sessions[0].HostBuffer(layout.Bytes)
	if err != nil {
		return err
	}
	defer given.Free()
	synthetic.FillInputs(given.Host(), layout)
	cfg := stage.Config{Program: p, Blocks: p.Model.Blocks(), Head: true, Tail: true, Checkpoint: stage.Checkpoint{File: file}, ReadWorkers: 8}
	alone, closeAlone, err := loadStage(ctx, cfg, sessions[0], given)
	if err != nil {
		return err
	}
	defer closeAlone()
	g.r.Note("one card as two: %s, %d+%d blocks, %d tokens", sessions[0].Device().Class(tensor.BF16), z.double, z.single, p.Dims["S"])
	var failed []error
	for _, way := range []struct {
		name string
		load func() (forwarding, func(), error)
	}{
		{"two members", func() (forwarding, func(), error) { return g.halves(ctx, cfg, sessions[1:], given) }},
		{"two ranks", func() (forwarding, func(), error) {
			return loadRanks(ctx, ranks.Config{Stage: cfg}, sessions[1:], given)
		}},
		{"two ranks, sums", func() (forwarding, func(), error) {
			return loadRanks(ctx, ranks.Config{Stage: cfg, Sums: true}, sessions[1:], given)
		}},
	} {
		two, closeTwo, err := way.load()
		if err == nil {
			err = g.againstAlone(ctx, way.name, p.Output.Bytes, alone, two)
			closeTwo()
		}
		if err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", way.name, err))
		}
	}
	return errors.Join(failed...)
}

// againstAlone alternates steps of both, whose outputs have n bytes.
func (g *gpuBench) againstAlone(ctx context.Context, name string, n tensor.Bytes, alone, two forwarding) error {
	times, outputs, err := compareForwards(ctx, g.o.Rounds, alone, two)
	if err != nil {
		return err
	}
	want, got := outputs[0][:n], outputs[1][:n]
	off, err := differ(got, synthetic.Floats(want))
	if err != nil {
		return err
	}
	bits := "the same bits"
	if !bytes.Equal(got, want) {
		bits = fmt.Sprintf("other bits, off by %.2g of the largest value", off)
	}
	g.r.Ratio(name+" ÷ the card alone", harness.MedianRatio(times[0], times[1]), "%s and %s; %s", harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[0])), bits)
	if off > sharedOff {
		return fmt.Errorf("outputs differ by %.3g, at most %.3g is right", off, sharedOff)
	}
	return nil
}

// halves loads members with equal shares, and says what their trial of rows finds.
func (g *gpuBench) halves(ctx context.Context, cfg stage.Config, sessions []engine.Session, given engine.Buffer) (_ forwarding, _ func(), err error) {
	members, runs, closeAll, err := loadMembers(ctx, cfg, sessions)
	if err != nil {
		return nil, nil, err
	}
	parts := runs[0].Split(1, 1)
	if unlike := runs[0].Alike(ctx, parts); unlike != nil {
		g.r.Note("the trial of rows: %v", unlike)
	} else {
		g.r.Note("the trial of rows finds the same bits")
	}
	return func(ctx context.Context) ([]byte, error) {
		local := group.NewLocal(members...)
		var all errgroup.Group
		for i, r := range runs {
			all.Go(func() error {
				_, err := r.Do(ctx, group.Forward{Conditioning: given, Digest: [32]byte{1}, Shares: parts, Rank: i, Exchange: local.Of(i)})
				if err != nil {
					local.Fail(err)
				}
				return err
			})
		}
		return members[group.Leader].Stage().Outputs[0].Host(), all.Wait()
	}, closeAll, nil
}
