// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package parallel

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/sim"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// MeasureTensor compares two ranks, of one thread and one core each, with one stage of one
// thread: by columns that are gathered, and by sums that are added up.
func MeasureTensor(ctx context.Context, o *harness.Options, r *harness.Report) error {
	numbers := synthetic.NewBase()
	if err := eachSharedModel(ctx, o, r, numbers, tensorFigure); err != nil {
		return err
	}
	for _, f := range []struct {
		name string
		run  func() error
	}{
		{"a card that streams", func() error { return streamFigure(ctx, o, r, numbers) }},
		{"forecast", func() error { return cardFigure(ctx, o, r) }},
	} {
		if !o.Parts.MatchString(f.name) {
			continue
		}
		if err := f.run(); err != nil {
			return fmt.Errorf("%s: %w", f.name, err)
		}
	}
	return nil
}

// cardFigure holds an agent's forecast of a plan whose weights two cards share against what
// its forwards take.
func cardFigure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models := filepath.Join(o.Dir, "tensor-models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	b := &linkBench{Options: o, Report: r, runs: map[string]bool{}}
	if b.model, err = writeLinkFlux(models, synthetic.SmallHidden, synthetic.SmallHeads); err != nil {
		return err
	}
	b.c, err = cluster.Start(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir, Models: models}, cluster.Member{
		Name: "a", Threads: 1, Args: []string{"--device", "cpu off", "--device", "sim:0 memory=2GiB", "--device", "sim:1 memory=2GiB"},
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.c.Stop()) }()
	if b.web, err = b.c.Web(ctx); err != nil {
		return err
	}
	defer b.web.Close()
	if _, err := b.deploy(ctx, "one", "--split", "layers"); err != nil {
		return err
	}
	forecast, err := b.deploy(ctx, "both", "--split", "tensor")
	if err != nil {
		return err
	}
	var out []byte
	var sides []harness.Side
	for _, name := range []string{"both", "one"} {
		s, err := b.forwards(ctx, name, &out)
		if err != nil {
			return err
		}
		sides = append(sides, s)
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	r.Figure("two simulated GPUs ÷ one, in an agent", harness.MedianRatio(times[0], times[1]), harness.Target{Want: 1.7}, "%s, %s", harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])))
	b.forecast("two simulated GPUs", forecast, times[0])
	return nil
}

// onCores are sessions of one thread, each on a core of its own.
func onCores(ctx context.Context, n int) (all []engine.Session, closeAll func() error, err error) {
	closeAll = func() (err error) {
		for _, s := range all {
			err = errors.Join(err, s.Close())
		}
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, closeAll())
		}
	}()
	for core := range n {
		begin, err := cores.PinDevice(core)
		if err != nil {
			return nil, nil, err
		}
		e, err := native.New(native.Config{ISA: harness.BestISA(), Threads: 1, Copiers: 1, Begin: begin})
		if err != nil {
			return nil, nil, err
		}
		s, err := e.Open(ctx, native.CPU)
		if err != nil {
			return nil, nil, err
		}
		all = append(all, s)
	}
	return all, closeAll, nil
}

// subject is a model that is computed in several ways, on made-up weights and inputs.
type subject struct {
	stage        stage.Config
	conditioning engine.Buffer
}

func subjectOf(m *graph.Model, words map[string]int64, numbers []byte, s engine.Session) (*subject, error) {
	dims, err := m.Request(words)
	if err != nil {
		return nil, err
	}
	p, err := graph.Specialise(m, dims, synthetic.SmallCompute())
	if err != nil {
		return nil, err
	}
	file, err := synthetic.NewCheckpoint(m, numbers)
	if err != nil {
		return nil, err
	}
	given := graph.ConditioningLayout(p)
	conditioning, err := s.HostBuffer(given.Bytes)
	if err != nil {
		return nil, err
	}
	synthetic.FillInputs(conditioning.Host(), given)
	return &subject{stage.Config{Program: p, Blocks: m.Blocks(), Head: true, Tail: true, Checkpoint: stage.Checkpoint{File: file}}, conditioning}, nil
}

// CompareForwards times forwards in alternating rounds, and also returns their outputs.
func CompareForwards(ctx context.Context, rounds int, forwards ...func(context.Context) ([]byte, error)) ([][]time.Duration, [][]byte, error) {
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

func tensorFigure(ctx context.Context, o *harness.Options, r *harness.Report, name string, m *graph.Model, words map[string]int64, numbers []byte) (err error) {
	sessions, closeSessions, err := onCores(ctx, 2)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, closeSessions()) }()
	s, err := subjectOf(m, words, numbers, sessions[0])
	if err != nil {
		return err
	}
	defer s.conditioning.Free()
	one, closeOne, err := LoadStage(ctx, s.stage, sessions[0], s.conditioning)
	if err != nil {
		return err
	}
	defer closeOne()
	forwards := []func(context.Context) ([]byte, error){one}
	for _, sums := range []bool{false, true} {
		two, closeTwo, err := LoadRanks(ctx, ranks.Config{Stage: s.stage, Sums: sums}, sessions, s.conditioning)
		if err != nil {
			return err
		}
		defer closeTwo()
		forwards = append(forwards, two)
	}
	times, outputs, err := CompareForwards(ctx, o.Rounds, forwards...)
	if err != nil {
		return err
	}
	if !bytes.Equal(outputs[0], outputs[1]) {
		return errors.New("two ranks give other bits than one")
	}
	for i, how := range []string{"", ", sums"} {
		r.Figure(name+", two ranks"+how+" ÷ one", harness.MedianRatio(times[i+1], times[0]), harness.Target{Want: 1.8}, "%s, %s", harness.Seconds(harness.Median(times[i+1])), harness.Seconds(harness.Median(times[0])))
	}
	return nil
}

// card is a simulated device that computes on a core, behind a link of so many bytes per
// second; 0: no limit.
func card(ctx context.Context, core int, h2d float64) (engine.Session, error) {
	begin, err := cores.PinDevice(core)
	if err != nil {
		return nil, err
	}
	id := engine.DeviceID(fmt.Sprintf("sim:%d", core))
	e, err := sim.New(sim.Config{
		ISA: harness.BestISA(), Host: engine.NewAccount(0, ""), Devices: []sim.Device{{Name: id, Memory: synthetic.AmpleMemory, H2D: h2d, Threads: 1}},
		Begin: func(q native.Queue) {
			if q == native.Computing { // a card's copies take nothing of its computing
				begin(q)
			}
		},
	})
	if err != nil {
		return nil, err
	}
	return e.Open(ctx, id)
}

// streamFigure compares two cards that hold a model together with one that holds half of
// it, and brings the others' weights for each use over a link that takes as long for them
// as it computes with all.
func streamFigure(ctx context.Context, o *harness.Options, r *harness.Report, numbers []byte) (err error) {
	m := synthetic.Flux(synthetic.SmallHidden, synthetic.SmallHeads, 1, 5).Build(arch.Options{})
	var sessions []engine.Session
	defer func() {
		for _, s := range sessions {
			err = errors.Join(err, s.Close())
		}
	}()
	for core := range 2 {
		s, err := card(ctx, core, 0)
		if err != nil {
			return err
		}
		sessions = append(sessions, s)
	}
	s, err := subjectOf(m, map[string]int64{"batch": 1, "text_tokens": 128, "width": 384, "height": 256}, numbers, sessions[0])
	if err != nil {
		return err
	}
	defer s.conditioning.Free()
	resident, closeResident, err := LoadStage(ctx, s.stage, sessions[0], s.conditioning)
	if err != nil {
		return err
	}
	defer closeResident()
	alone, _, err := CompareForwards(ctx, 3, resident)
	if err != nil {
		return err
	}
	half := s.stage
	half.Tiers = []offload.Tier{{FirstBlock: 3, Blocks: 3, Kind: offload.RAM}}
	bytesOf := tensor.Bytes(0)
	single := s.stage.Program.Runs[1].Block
	for _, w := range single.Weights {
		n, err := w.Shape.Bytes(synthetic.SmallCompute())
		if err != nil {
			return err
		}
		bytesOf += 3 * n
	}
	behind, err := card(ctx, 0, float64(bytesOf)/harness.Median(alone[0]).Seconds())
	if err != nil {
		return err
	}
	sessions = append(sessions, behind)
	streaming, closeStreaming, err := LoadStage(ctx, half, behind, s.conditioning)
	if err != nil {
		return err
	}
	defer closeStreaming()
	two, closeTwo, err := LoadRanks(ctx, ranks.Config{Stage: s.stage}, sessions[:2], s.conditioning)
	if err != nil {
		return err
	}
	defer closeTwo()
	times, outputs, err := CompareForwards(ctx, o.Rounds, streaming, two)
	if err != nil {
		return err
	}
	if !bytes.Equal(outputs[0], outputs[1]) {
		return errors.New("two cards give other bits than one that streams")
	}
	r.Figure("two simulated GPUs ÷ one that offloads half", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.8}, "%s, %s; %v take as long to copy as one GPU computes", harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[0])), bytesOf)
	return nil
}

// LoadRanks loads a tensor-parallel stage on the sessions. It returns functions that run a forward and close the
// stage.
func LoadRanks(ctx context.Context, cfg ranks.Config, sessions []engine.Session, conditioning engine.Buffer) (func(context.Context) ([]byte, error), func(), error) {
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
