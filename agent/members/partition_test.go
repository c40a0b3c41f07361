// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"bytes"
	"context"
	"log/slog"
	"path/filepath"
	"slices"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// pair is two members with equal shares by the plan, whose times are made up.
type pair struct {
	*Group
	t       *testing.T
	members []*group.Member
}

func newPair(t *testing.T, e engine.Engine, s *pb.Stage) *pair {
	t.Helper()
	cfg := stagetest.Demo(t, filepath.Join("..", ".."))
	cfg.Blocks, cfg.Tail = 1, false
	p := &pair{t: t}
	var err error
	if cfg.Program, err = graph.Specialise(cfg.Program.Model, square(t, cfg.Program.Model, 256), tensor.F32); err != nil {
		t.Fatal(err)
	}
	for range s.Members {
		session, err := e.Open(t.Context(), "cpu")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = session.Close() })
		cfg.Session = session
		m, err := group.Load(t.Context(), group.Config{Stage: cfg, Groups: 1})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(m.Close)
		p.members = append(p.members, m)
	}
	p.Group = &Group{
		server: &Server{log: slog.New(slog.DiscardHandler)}, plan: &pb.Plan{Stages: []*pb.Stage{s}},
		batchInvariant: isBatchInvariant(p.members[0], s), balancer: newBalancer([]float64{0.5, 0.5}, nil),
	}
	return p
}

func halves(first, second string) []*pb.Member {
	return []*pb.Member{{Share: 0.5, DeviceClass: first}, {Share: 0.5, DeviceClass: second}}
}

func square(t *testing.T, m *graph.Model, side int64) graph.Dims {
	t.Helper()
	dims, err := m.Request(map[string]int64{"width": side, "height": side, "text_tokens": 5, "batch": 1})
	if err != nil {
		t.Fatal(err)
	}
	return dims
}

// run is a member's, for pictures of so many pixels a side.
func (p *pair) run(member int, side int64) *groupRun {
	p.t.Helper()
	m := p.members[member]
	r, err := m.NewRun(p.t.Context(), square(p.t, m.Stage().Program().Model, side))
	if err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(r.Close)
	return &groupRun{Run: r, group: p.Group, work: work{tokens: r.Tokens()}}
}

// deals are the different ones of so many forwards, in which the second member takes slower times as long
// for a token as the first, which takes an hour: no trial is dear beside that.
func (p *pair) deals(r *groupRun, forwards int, slower float64) (out []partition) {
	p.t.Helper()
	for range forwards {
		d, err := r.choosePartition(p.t.Context(), []bool{true, true})
		if err != nil {
			p.t.Fatal(err)
		}
		if len(out) == 0 || !slices.Equal(d.parts, out[len(out)-1].parts) {
			out = append(out, d)
		}
		p.balancer.learn(0, &d, 3600*d.load(0))
		p.balancer.learn(1, &d, 3600*d.load(1)*slower)
	}
	return out
}

// output is that of a forward by a deal.
func (p *pair) output(side int64, d partition) []byte {
	p.t.Helper()
	local := group.NewLocal(p.members...)
	var all errgroup.Group
	for i, m := range p.members {
		r := p.run(i, side)
		given, err := m.Stage().HostBuffer(graph.ConditioningLayout(r.Run.Program()).Bytes)
		if err != nil {
			p.t.Fatal(err)
		}
		defer given.Free()
		for _, raw := range [][]byte{given.Host(), m.Stage().Inputs[0].Host()} {
			values := make([]float32, len(raw)/4)
			for k := range values {
				values[k] = float32(k%97) / 97
			}
			tensor.PutF32(raw[:4*len(values)], values)
		}
		all.Go(func() error {
			_, err := r.Run.Do(p.t.Context(), group.Forward{Conditioning: given, Shares: d.parts, Rank: i, Exchange: local.Of(i)})
			if err != nil {
				local.Fail(err)
			}
			return err
		})
	}
	if err := all.Wait(); err != nil {
		p.t.Fatal(err)
	}
	return bytes.Clone(p.members[0].Stage().Outputs[0].Host())
}

// On PyTorch a slow member gets fewer tokens, as far as the bits stay: this one gives fewer than 40
// rows other ones.
func TestSharesFollowTimesOnPyTorch(t *testing.T) {
	e := torchtest.Engine(t, torch.Config{Threads: 1, Python: torchtest.UnlikePython(t)})
	p := newPair(t, e, &pb.Stage{Alike: true, Members: halves("torch", "torch")})
	r := p.run(0, 256)
	all := p.deals(r, 3*minImbalanced, 3)
	if len(all) != 2 || all[1].parts[1].Len() > r.Tokens()/3 {
		t.Fatalf("with a member of a third of the speed: %v", all)
	}
	taken := all[1]
	if !bytes.Equal(p.output(256, all[0]), p.output(256, taken)) {
		t.Errorf("%v gives other bits than %v", taken.parts, all[0].parts)
	}
	if next := p.deals(p.run(0, 256), 1, 3)[0]; !slices.Equal(next.parts, taken.parts) {
		t.Errorf("the next picture begins with %v, not with %v", next.parts, taken.parts)
	}

	all = p.deals(r, 3*minImbalanced, 30)
	if len(all) != 1 || !slices.Equal(all[0].parts, taken.parts) || p.trials.refused == 0 || p.alone != nil {
		t.Errorf("where fewer rows have other bits: %v after %d refusals, alone for %v", all, p.trials.refused, p.alone)
	}

	small := p.run(0, 160) // of which a quarter is too few rows, and a half is not
	if d := p.deals(small, 1, 30)[0]; !slices.Equal(d.parts, small.Split(1, 1)) {
		t.Errorf("a smaller picture has %v, not the plan's shares", d.parts)
	}
}

// unpromising is an engine that says nothing of the bits of rows, as PyTorch.
type unpromising struct{ engine.Engine }

func (u unpromising) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := u.Engine.Open(ctx, id)
	return unpromisingSession{s}, err
}

type unpromisingSession struct{ engine.Session }

func (s unpromisingSession) Device() engine.Device {
	d := s.Session.Device()
	d.AnyRows = false
	return d
}

// Where bits depend on the shares, these are the plan's, also if the first member's own rows do not.
func TestSharesOfTheirOwnClassStay(t *testing.T) {
	own, err := native.New(native.Config{ISA: isa.Generic, Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		engine  engine.Engine
		members []*pb.Member
		stay    bool
	}{
		"native":             {own, halves("native", "native"), false},
		"native and PyTorch": {own, halves("native", "torch"), true},
		"PyTorch":            {unpromising{own}, halves("torch", "torch"), true},
	} {
		p := newPair(t, c.engine, &pb.Stage{Members: c.members})
		if all := p.deals(p.run(0, 256), 3*minImbalanced, 3); (len(all) == 1) != c.stay {
			t.Errorf("%s: %v", name, all)
		}
	}
}
