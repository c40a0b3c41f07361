// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/sim"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"golang.org/x/sync/errgroup"
)

// world is the demo model on one device, and on members that share it.
type world struct {
	t            *testing.T
	one          *stage.Stage
	members      []*group.Member
	conditioning engine.Buffer
	leaderSplits bool
	isSharded    bool
	overlap      bool // use redundant keys, and the shared tail where there is one
	chunks       int  // 0: as the members are configured
}

func newWorld(t *testing.T, members int, change ...func(member int, c *group.Config)) *world {
	t.Helper()
	return newWorldOf(t, stagetest.Demo(t, filepath.Join("..", "..")), members, change...)
}

// newWorldOf is newWorld for any model.
func newWorldOf(t *testing.T, demo stage.Config, members int, change ...func(member int, c *group.Config)) *world {
	t.Helper()
	p := demo.Program
	e, err := native.New(native.Config{ISA: slices.Max(isa.Supported()), Threads: 1, Copiers: 1})
	if err != nil {
		t.Fatal(err)
	}
	config := func() stage.Config {
		s, err := e.Open(t.Context(), native.CPU)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = s.Close() })
		c := demo
		c.Session = s
		return c
	}
	w := &world{t: t}
	c := config()
	if w.one, err = stage.Load(t.Context(), c); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(w.one.Close)
	if w.conditioning, err = c.Session.HostBuffer(graph.ConditioningLayout(p).Bytes); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(w.conditioning.Free)
	for i := range members {
		cfg := group.Config{Stage: config(), Groups: 2, Chunks: 2}
		for _, do := range change {
			do(i, &cfg)
		}
		m, err := group.Load(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(m.Close)
		w.members = append(w.members, m)
	}
	return w
}

// request opens runs of a picture of this size, and draws its inputs.
func (w *world) request(side int64, seed uint64, more ...string) (want []byte, runs []*group.Run) {
	w.t.Helper()
	words := map[string]int64{"width": side, "height": side, "text_tokens": 3, "batch": 1}
	for _, word := range more {
		words[word] = 1
	}
	return w.requestOf(words, seed)
}

// requestOf is request for any words.
func (w *world) requestOf(words map[string]int64, seed uint64) (want []byte, runs []*group.Run) {
	w.t.Helper()
	dims, err := w.one.Request(words)
	if err != nil {
		w.t.Fatal(err)
	}
	run, err := w.one.NewRun(w.t.Context(), dims)
	if err != nil {
		w.t.Fatal(err)
	}
	defer run.Close()
	random := rand.New(rand.NewPCG(seed, 1))
	draw := func(dst []byte, l graph.Layout) {
		for _, v := range l.Values {
			values := make([]float32, v.Bytes/4)
			for i := range values {
				values[i] = float32(random.NormFloat64())
			}
			tensor.PutF32(dst[v.Place.Offset:][:v.Bytes], values)
		}
	}
	step, _ := graph.StepLayout(run.Program())
	draw(w.one.Inputs[0].Host(), step)
	draw(w.conditioning.Host(), graph.ConditioningLayout(run.Program()))
	if _, err := run.Do(w.t.Context(), stage.Forward{Conditioning: w.conditioning}); err != nil {
		w.t.Fatal(err)
	}
	for _, m := range w.members {
		copy(m.Stage().Inputs[0].Host(), w.one.Inputs[0].Host())
		r, err := m.NewRun(w.t.Context(), dims)
		if err != nil {
			w.t.Fatal(err)
		}
		w.t.Cleanup(r.Close)
		runs = append(runs, r)
	}
	return bytes.Clone(w.one.Outputs[0].Host()[:run.OutputBytes()]), runs
}

// forward runs members by these weights; stop may be nil.
func (w *world) forward(runs []*group.Run, stop func() bool, local *group.Local, weights ...float64) ([]byte, error) {
	var all errgroup.Group
	split := w.split(runs[0], weights)
	sharedTail := w.isSharded || w.overlap && runs[0].CheckSharedTail(w.t.Context(), split) == nil
	for i, r := range runs[:len(weights)] {
		all.Go(func() error {
			_, err := r.Do(w.t.Context(), group.Forward{Conditioning: w.conditioning, Shares: split, Heads: weights, Rank: i, Exchange: local.Of(i), Stop: stop, RedundantKeys: w.overlap, SharedTail: sharedTail, Chunks: w.chunks})
			if err != nil {
				local.Fail(err)
			}
			return err
		})
	}
	err := all.Wait()
	return bytes.Clone(w.members[group.Leader].Stage().Outputs[0].Host()[:runs[0].OutputBytes()]), err
}

func (w *world) same(what string, want, got []byte, err error) {
	w.t.Helper()
	if err != nil {
		w.t.Errorf("%s: %v", what, err)
	} else if !bytes.Equal(want, got) {
		w.t.Errorf("%s: other bits than those of one device", what)
	}
}

// Shares may change with every forward, and sizes within the workload.
func TestSharesAndSizesChange(t *testing.T) {
	w := newWorld(t, 3)
	for i, side := range []int64{128, 64, 96} {
		want, runs := w.request(side, uint64(i))
		for _, weights := range [][]float64{{1, 1, 1}, {1, 0, 6}, {9, 1}, {1}} {
			got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
			w.same("shares", want, got, err)
		}
	}
}

// A run may leave the guidance out, beside others that have it.
func TestWithoutGuidance(t *testing.T) {
	w := newWorld(t, 2)
	var with []byte
	for _, more := range [][]string{nil, {"without_guidance"}, nil} {
		want, runs := w.request(64, 5, more...)
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), 2, 1)
		w.same(fmt.Sprint("with ", more), want, got, err)
		if with == nil {
			with = want
		} else if len(more) > 0 && bytes.Equal(with, want) {
			t.Error("guidance changes nothing")
		}
	}
}

// Where a member is lost the others end, and do the forward again by themselves.
func TestMemberLost(t *testing.T) {
	w := newWorld(t, 3)
	want, runs := w.request(128, 7)
	lost := errors.New("member 2 is gone")
	local := group.NewLocal(w.members...)
	var asked atomic.Int32
	split := group.Split(runs[0].Tokens(), 1, 1, 1)
	var all errgroup.Group
	for i, r := range runs[:2] {
		all.Go(func() error {
			_, err := r.Do(t.Context(), group.Forward{Conditioning: w.conditioning, Shares: split, Rank: i, Exchange: local.Of(i), Stop: func() bool {
				if asked.Add(1) == 9 {
					local.Fail(lost)
				}
				return false
			}})
			if !errors.Is(err, lost) {
				t.Errorf("member %d: %v, want %v", i, err, lost)
			}
			return nil
		})
	}
	_ = all.Wait() // they return none
	got, err := w.forward(runs, nil, group.NewLocal(w.members...), 1, 1)
	w.same("those left", want, got, err)
}

// A forward stops between two pieces, and the next one is as good as any.
func TestStopAndCancel(t *testing.T) {
	w := newWorld(t, 2)
	want, runs := w.request(128, 9)
	var asked atomic.Int32
	if _, err := w.forward(runs, func() bool { return asked.Add(1) > 20 }, group.NewLocal(w.members...), 1, 1); !errors.Is(err, stage.ErrStopped) {
		t.Errorf("stopped: %v, want %v", err, stage.ErrStopped)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := runs[0].Do(ctx, group.Forward{Conditioning: w.conditioning, Shares: group.Split(runs[0].Tokens(), 1, 1), Exchange: group.NewLocal(w.members...).Of(0)}); !errors.Is(err, context.Canceled) {
		t.Errorf("cancelled: %v", err)
	}
	got, err := w.forward(runs, nil, group.NewLocal(w.members...), 1, 2)
	w.same("behind them", want, got, err)
}

func TestSharesRefused(t *testing.T) {
	w := newWorld(t, 1)
	_, runs := w.request(64, 1)
	n := runs[0].Tokens()
	for name, f := range map[string]group.Forward{
		"a gap":             {Shares: []shares.Span{{First: 0, End: 1}, {First: 2, End: n}}},
		"too few":           {Shares: []shares.Span{{First: 0, End: n - 1}}},
		"nobody":            {},
		"another member":    {Shares: []shares.Span{{First: 0, End: n}}, Rank: 1},
		"an idle leader":    {Shares: []shares.Span{{First: 0, End: 0}, {First: 0, End: n}}},
		"no way to another": {Shares: []shares.Span{{First: 0, End: 1}, {First: 1, End: n}}},
	} {
		f.Conditioning = w.conditioning
		if _, err := runs[0].Do(t.Context(), f); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
}

// A member that never has text has no weights that only text takes.
func TestWithoutText(t *testing.T) {
	for _, heads := range []bool{false, true} {
		w := newWorld(t, 2, func(member int, c *group.Config) {
			if c.Heads = heads; member > 0 {
				c.Without = []string{"txt"}
			}
		})
		all, less := w.members[0].Stage().Resting()[offload.Device].Bytes, w.members[1].Stage().Resting()[offload.Device].Bytes
		if less > all*3/4 {
			t.Errorf("without text a member has %v of weights, with it %v", less, all)
		}
		want, runs := w.request(128, 11)
		for range 2 {
			got, err := w.forward(runs, nil, group.NewLocal(w.members...), 3, 5)
			w.same("without text", want, got, err)
		}
		f := group.Forward{Conditioning: w.conditioning, Shares: group.Split(runs[0].Tokens(), 1, 100), Heads: []float64{1, 1}, Rank: 1, Exchange: group.NewLocal(w.members...).Of(1)}
		if _, err := runs[1].Do(t.Context(), f); err == nil || !strings.Contains(err.Error(), "without [txt]") {
			t.Errorf("tokens of text for a member without: %v", err)
		}
	}
}

// card opens devices with memory of their own.
func card(t *testing.T) func() engine.Session {
	card := sim.Device{Name: "sim:0", Memory: tensor.GiB, Threads: 1, H2D: 2e8, D2H: 2e8}
	e, err := sim.New(sim.Config{ISA: slices.Max(isa.Supported()), Host: engine.NewAccount(tensor.GiB, ""), Devices: []sim.Device{card}})
	if err != nil {
		t.Fatal(err)
	}
	return func() engine.Session {
		s, err := e.Open(t.Context(), "sim:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = s.Close() })
		return s
	}
}

// Devices with memory of their own bring rows to the host's and back beside computing. A
// forward that is given up leaves nothing on its way.
func TestMemoryOfTheirOwn(t *testing.T) {
	open := card(t)
	for _, heads := range []bool{false, true} {
		w := newWorld(t, 3, func(_ int, c *group.Config) { c.Stage.Session, c.Heads = open(), heads })
		want, runs := w.request(128, 3)
		var asked atomic.Int32
		for _, weights := range [][]float64{{1, 1, 1}, {5, 1, 0}, {1}} {
			got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
			w.same("in memory of their own", want, got, err)
			asked.Store(0)
			if _, err := w.forward(runs, func() bool { return asked.Add(1) > 25 }, group.NewLocal(w.members...), weights...); !errors.Is(err, stage.ErrStopped) {
				t.Errorf("stopped: %v, want %v", err, stage.ErrStopped)
			}
		}
	}
}

// A card with less free than was planned has blocks rest in RAM, so that there is room for the
// rows of others.
func TestRoomForOthersRows(t *testing.T) {
	load := func(memory tensor.Bytes) *group.Member {
		e, err := sim.New(sim.Config{ISA: slices.Max(isa.Supported()), Host: engine.NewAccount(tensor.GiB, ""), Devices: []sim.Device{{Name: "sim:0", Memory: memory}}})
		if err != nil {
			t.Fatal(err)
		}
		w := newWorld(t, 1, func(_ int, c *group.Config) {
			s, err := e.Open(t.Context(), "sim:0")
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = s.Close() })
			c.Stage.Session = s
		})
		want, runs := w.request(128, 19)
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), 1)
		w.same("with "+memory.String(), want, got, err)
		return w.members[0]
	}
	m := load(tensor.GiB)
	if len(m.Stage().Moved()) > 0 {
		t.Fatal("blocks leave a card that has room")
	}
	all, _ := m.Need()
	if m = load(all - m.Memory()/2); len(m.Stage().Moved()) == 0 {
		t.Error("no block leaves the card")
	}
}

// K and V in 8 bits change the output a little, and in the same way whatever the shares, the
// exchange, the chunks, and where devices have their memory.
func TestNarrowShares(t *testing.T) {
	var want []byte
	open := card(t)
	for _, x := range []struct {
		name          string
		apart, heads  bool
		chunks, group int
	}{{name: "rows"}, {name: "heads", heads: true}, {name: "in chunks", chunks: 3, group: 2}, {name: "in memory of their own", apart: true, chunks: 2}, {name: "heads in memory of their own", apart: true, heads: true}} {
		w := newWorld(t, 3, func(_ int, c *group.Config) {
			c.Narrow, c.Heads, c.Chunks, c.Groups = true, x.heads, x.chunks, x.group
			if x.apart {
				c.Stage.Session = open()
			}
		})
		one, runs := w.request(128, 13)
		for _, weights := range [][]float64{{1}, {1, 1}, {1, 2, 4}, {9, 1}} {
			got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
			if want == nil {
				want = got
			}
			w.same(fmt.Sprint("8 bits, ", x.name, weights), want, got, err)
		}
		if bytes.Equal(one, want) {
			t.Error("8 bits change nothing")
		}
	}
}

// few is a device that attends to less than two heads in another way.
type few struct{ engine.Session }

func (f few) Device() engine.Device {
	d := f.Session.Device()
	d.AnyRows = false
	return d
}

func (f few) Run(p engine.Program, weights engine.Buffer, at tensor.Bytes, scratch engine.Buffer, bound []engine.Binding, after ...engine.Event) engine.Event {
	e := f.Session.Run(p, weights, at, scratch, bound, after...)
	s := p.Segment()
	out := &s.Values[s.Outputs[0]]
	if s.Steps[len(s.Steps)-1].Op != graph.OpAttention || out.Shape[2] > 1 {
		return e
	}
	for _, b := range bound {
		if b.Name == out.Name {
			e = f.Copy(b.Buffer, b.Offset, b.Buffer, b.Offset+graph.Align, graph.Align, e)
		}
	}
	return e
}

// Heads stay together where a group of fewer would have other bits.
func TestFewerGroups(t *testing.T) {
	w := newWorld(t, 2, func(_ int, c *group.Config) { c.Stage.Session, c.Alike = few{c.Stage.Session}, []float64{1, 2} })
	for i, m := range w.members {
		if n := m.Groups(); n != 1 {
			t.Errorf("member %d has %d groups of heads", i, n)
		}
	}
	want, runs := w.request(128, 17)
	got, err := w.forward(runs, nil, group.NewLocal(w.members...), 1, 2)
	w.same("heads together", want, got, err)
}

// Who has no weight gets no tokens, wherever members' tokens end.
func TestSplitWithoutSome(t *testing.T) {
	w := newWorld(t, 1, func(_ int, c *group.Config) { c.Stage.Session = few{c.Stage.Session} })
	dims, err := w.one.Request(map[string]int64{"width": 128, "height": 128, "text_tokens": 5, "batch": 1})
	if err != nil {
		t.Fatal(err)
	}
	r, err := w.members[0].NewRun(t.Context(), dims)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	for _, weights := range [][]float64{{1, 0, 0}, {1, 1, 0}, {1, 0, 1}, {30, 0, 1}, {0.001, 1, 1}, {1, 1, 1}} {
		parts, at := r.Split(weights...), int64(0)
		for i, p := range parts {
			if p.First != at || (p.Len() > 0) != (weights[i] > 0) {
				t.Errorf("member %d by weights %v: %v", i, weights, parts)
			}
			at = p.End
		}
		if at != r.Tokens() {
			t.Errorf("%v of %d tokens", parts, r.Tokens())
		}
	}
}

// A forward says how much of its work was kept from the one before: forecasts are of all of it.
func TestShareOfWorkDone(t *testing.T) {
	w := newWorld(t, 1, func(_ int, c *group.Config) { c.Stage.Keeps = 1 })
	_, runs := w.request(64, 1)
	for step, kept := range []bool{false, true} {
		res, err := runs[0].Do(t.Context(), group.Forward{Conditioning: w.conditioning, Shares: runs[0].Split(1), Exchange: group.NewLocal(w.members...).Of(0)})
		if share := res.Share(); err != nil || share < 0.9 || share > 1 || share < 1 != kept {
			t.Errorf("step %d did %v of its work, %v", step, share, err)
		}
	}
}

// split partitions the tokens as the leader does if it must have some streams, else evenly by weight.
func (w *world) split(leader *group.Run, weights []float64) []shares.Span {
	if w.leaderSplits {
		return leader.Split(weights...)
	}
	return group.Split(leader.Tokens(), weights...)
}

// loadReference replaces the single device, whose output the members must match, by a stage on another session.
func (w *world) loadReference(cfg stage.Config) {
	w.t.Helper()
	var err error
	w.one, err = stage.Load(w.t.Context(), cfg)
	must(w.t, err)
	w.t.Cleanup(w.one.Close)
	w.conditioning, err = cfg.Session.HostBuffer(w.conditioning.Bytes())
	must(w.t, err)
	w.t.Cleanup(w.conditioning.Free)
}
