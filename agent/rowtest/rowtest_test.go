// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rowtest_test

import (
	"errors"
	"path/filepath"
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/wantest"
)

// demo is the demo model at 64 tokens of a picture and 5 of text, and all of its members.
func demo(t *testing.T) rowtest.Members {
	t.Helper()
	p := stagetest.Demo(t, filepath.Join("..", "..")).Program
	cut, err := shares.New(p, 2)
	if err != nil {
		t.Fatal(err)
	}
	sized, err := cut.At(p)
	if err != nil {
		t.Fatal(err)
	}
	return rowtest.Members{Sized: sized, Runs: []int{0, 1}, Head: true, Parts: []shares.Span{{End: 37}, {First: 37, End: sized.Tokens}}}
}

// hasty is a device that computes an operation otherwise where it has fewer rows.
type hasty struct {
	engine.Session
	op    graph.Op
	below int64
	runs  int
}

func (h *hasty) Run(p engine.Program, weights engine.Buffer, at tensor.Bytes, scratch engine.Buffer, bound []engine.Binding, after ...engine.Event) engine.Event {
	h.runs++
	e := h.Session.Run(p, weights, at, scratch, bound, after...)
	s := p.Segment()
	out := bound[slices.IndexFunc(bound, func(b engine.Binding) bool { return b.Name == s.Values[s.Outputs[0]].Name })]
	if s.Steps[len(s.Steps)-1].Op == h.op && s.Values[s.Outputs[0]].Shape[1] < h.below {
		return h.Copy(out.Buffer, 0, out.Buffer, graph.Align, graph.Align, e)
	}
	return e
}

func TestCheck(t *testing.T) {
	e, err := native.New(native.Config{ISA: slices.Max(isa.Supported()), Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	s, err := e.Open(t.Context(), native.CPU)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close() }()
	members := demo(t)
	for _, c := range []struct {
		name  string
		op    graph.Op
		below int64
		want  string
	}{
		{"as one device", "", 0, ""},
		{"few rows of a linear", graph.OpLinear, 33, "cpu is not batch-invariant: linear img_in gives different results for 32 of 64 rows"},
		{"attention to part of the heads", graph.OpAttention, 38, "cpu is not batch-invariant: attention gives different results for 37 of 69 rows and 1 of 2 heads"},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := &hasty{Session: s, op: c.op, below: c.below}
			of := rowtest.New(h)
			err := of.Check(t.Context(), members)
			unlike, ok := errors.AsType[*rowtest.UnlikeError](err)
			if ok && unlike.Error() != c.want || !ok && (err != nil || c.want != "") {
				t.Errorf("%v, want %q", err, c.want)
			}
			runs := h.runs
			if again := of.Check(t.Context(), members); !errors.Is(again, err) || h.runs != runs {
				t.Errorf("the second time: %v, by %d more runs", again, h.runs-runs)
			}
			if used, _, _ := s.Account(); used > 0 {
				t.Errorf("%v are still taken", used)
			}
		})
	}
}

// tight is a device with little memory.
type tight struct {
	engine.Session
	account *engine.Account
}

func (s tight) Buffer(n tensor.Bytes) (engine.Buffer, error) {
	if err := s.account.Take(n); err != nil {
		return nil, err
	}
	b, err := s.Session.Buffer(n)
	return &counted{Buffer: b, account: s.account, n: n}, err
}

type counted struct {
	engine.Buffer
	account *engine.Account
	n       tensor.Bytes
}

func (b *counted) Unwrap() engine.Buffer { return b.Buffer }

func (b *counted) Free() {
	b.account.Give(b.n)
	b.n = 0
	b.Buffer.Free()
}

// Rows are compared with what one block takes that has the products, its weights and its arena. Who
// has less says so, and finds out when there is more.
func TestLittleMemory(t *testing.T) {
	e, err := native.New(native.Config{ISA: slices.Max(isa.Supported()), Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	s, err := e.Open(t.Context(), native.CPU)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close() }()
	members := demo(t)
	var need tensor.Bytes
	for _, r := range members.Sized.Program.Runs {
		p, err := s.Compile(t.Context(), r.Block)
		if err != nil {
			t.Fatal(err)
		}
		need = max(need, p.PackedBytes()+p.Scratch())
	}
	if err := rowtest.New(tight{s, engine.NewAccount(need, "")}).Check(t.Context(), members); err != nil {
		t.Errorf("with the %v of a block: %v", need, err)
	}
	account := engine.NewAccount(need, "place fewer blocks here")
	if err := account.Take(need - 1); err != nil {
		t.Fatal(err)
	}
	of := rowtest.New(tight{s, account})
	err = of.Check(t.Context(), members)
	if short, ok := errors.AsType[*rowtest.RoomError](err); !ok || !errors.Is(err, engine.ErrNoMemory) || short.Device != native.CPU {
		t.Errorf("on a full device: %v", err)
	}
	account.Give(need - 1)
	if err := of.Check(t.Context(), members); err != nil {
		t.Errorf("when there is room: %v", err)
	}
	if used, _, _ := account.Use(); used != 0 {
		t.Errorf("%v are still taken", used)
	}
}

// reordering is a device that sums the products of a linear layer backwards when it has few rows.
type reordering struct {
	engine.Session
	t       *testing.T
	weights [][]float32 // of the last Pack: the matrix, and the bias if there is one
}

func (r *reordering) floats(b engine.Buffer, at tensor.Bytes, shape tensor.Shape) []float32 {
	n, _ := shape.Elements()
	out := make([]float32, n)
	if err := tensor.ToF32(out, b.Host()[at:][:2*n], tensor.BF16); err != nil {
		r.t.Error(err)
	}
	return out
}

func (r *reordering) Pack(p engine.Program, dst engine.Buffer, at tensor.Bytes, src engine.Buffer, weights []engine.Weight, after ...engine.Event) engine.Event {
	e := r.Session.Pack(p, dst, at, src, weights, after...)
	if err := r.Wait(r.t.Context(), e); err != nil {
		r.t.Error(err)
	}
	r.weights = nil
	for _, w := range weights {
		r.weights = append(r.weights, r.floats(src, w.Offset, w.Shape))
	}
	return e
}

func (r *reordering) Run(p engine.Program, weights engine.Buffer, at tensor.Bytes, scratch engine.Buffer, bound []engine.Binding, after ...engine.Event) engine.Event {
	e, s := r.Session.Run(p, weights, at, scratch, bound, after...), p.Segment()
	if err := r.Wait(r.t.Context(), e); err != nil || s.Steps[0].Op != graph.OpLinear {
		return e
	}
	shape, features := s.Values[s.Inputs[0]].Shape, int(s.Weights[0].Shape[0])
	x, columns := r.floats(bound[0].Buffer, bound[0].Offset, shape), int(shape[2])
	y := make([]float32, int(shape[1])*features)
	for i := range y {
		for k := range columns {
			if shape[1] < 33 {
				k = columns - 1 - k
			}
			y[i] += x[i/features*columns+k] * r.weights[0][i%features*columns+k]
		}
		if len(r.weights) > 1 {
			y[i] += r.weights[1][i%features]
		}
	}
	if err := tensor.PutFloats(bound[1].Buffer.Host()[:2*len(y)], y, tensor.BF16); err != nil {
		r.t.Error(err)
	}
	return e
}

// The rounding to bf16 must not hide another order of summation, even in the smallest product.
func TestOrderOfSummationShows(t *testing.T) {
	e, err := native.New(native.Config{ISA: slices.Max(isa.Supported()), Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	s, err := e.Open(t.Context(), native.CPU)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close() }()
	err = rowtest.New(&reordering{Session: s, t: t}).Check(t.Context(), demo(t))
	if unlike, ok := errors.AsType[*rowtest.UnlikeError](err); !ok || unlike.What != "linear img_in" {
		t.Errorf("got %v, want the first linear layer to differ", err)
	}
}

// A member that cannot hold the products for all tokens stays within its limit, and still finds rows that differ.
func TestMaxBytes(t *testing.T) {
	words := map[string]int64{"width": 1024, "height": 512, "frames": 1, "text_tokens": 16, "batch": 1}
	file := filepath.Join(t.TempDir(), "wan.safetensors")
	wantest.Write(t, file, wan.Model{Channels: 16, Hidden: 64, Heads: 8, MLP: 256, Context: 32, Blocks: 1}, tensor.F32, 1)
	p := stagetest.Of(t, file, words).Program
	cut, err := shares.NewSharded(p, 8)
	if err != nil {
		t.Fatal(err)
	}
	members := rowtest.Members{Runs: []int{0}, Heads: true, Parts: []shares.Span{{End: 128}}}
	if members.Sized, err = cut.At(p); err != nil {
		t.Fatal(err)
	}
	check := func(otherBelow int64) (peak tensor.Bytes, _ error) {
		e, err := native.New(native.Config{ISA: slices.Max(isa.Supported()), Threads: 1})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = e.Session().Close() }()
		account := engine.NewAccount(tensor.GiB, "")
		err = rowtest.New(tight{&hasty{Session: e.Session(), op: graph.OpLinear, below: otherBelow}, account}).Check(t.Context(), members)
		_, peak, _ = account.Use()
		return peak, err
	}
	unlimited, err := check(0)
	if err != nil {
		t.Fatal(err)
	}
	members.MaxBytes = unlimited / 2
	if peak, err := check(0); err != nil || peak > members.MaxBytes {
		t.Errorf("the check used %v with a limit of %v: %v", peak, members.MaxBytes, err)
	}
	_, err = check(129)
	if _, hasFailed := errors.AsType[*rowtest.UnlikeError](err); !hasFailed {
		t.Errorf("the check of a device that is not batch-invariant returned %v", err)
	}
}
