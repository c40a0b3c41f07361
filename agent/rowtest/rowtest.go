// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package rowtest checks batch invariance: whether a device computes bit-identical rows of a
// matrix product regardless of how many rows it computes at once. GPU libraries choose kernels by
// the number of rows, and kernels may sum in different orders.
//
// agent/group runs the check on devices whose engine does not guarantee it. The check computes a
// model's products with synthetic data, once for all tokens and once for each member's tokens.
// This package must not import the stage runtime or the wire types.
package rowtest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
)

// UnlikeError reports a product whose rows change when fewer of them are computed.
type UnlikeError struct {
	Device     engine.DeviceID
	What       string // "linear single_blocks.{i}.linear1.weight"
	Rows, Of   int64
	Heads, All int64 // of an attention
}

func (e *UnlikeError) Error() string {
	heads := ""
	if e.Heads != e.All {
		heads = fmt.Sprintf(" and %d of %d heads", e.Heads, e.All)
	}
	return fmt.Sprintf("%s is not batch-invariant: %s gives different results for %d of %d rows%s", e.Device, e.What, e.Rows, e.Of, heads)
}

// Test is the batch-invariance check for one device. It caches its results. Its methods must not
// be called concurrently.
type Test struct {
	// Kernels are the stage's fused kernels, and Formats the ways in which its blocks store each weight,
	// by name template. Both may be nil, and must not change after the first check.
	Kernels kernels.Set
	Formats map[string][]linear.Weight

	// Results may be replaced before the first check, by those of other tests in the same session.
	Results *Results
	// BeforeTrial is called before the check computes on the device. It may be nil.
	BeforeTrial func() error

	session engine.Session
}

// Results caches the outcomes of trials in one session. It is safe for concurrent use, and its zero
// value is empty.
type Results struct {
	byTrial sync.Map // the values are errors, and nil for a trial that passed
}

// New tests on a session's device.
func New(s engine.Session) *Test { return &Test{session: s, Results: &Results{}} }

// Members describes the token partition of a stage, for Check.
type Members struct {
	Sized *shares.Sized
	Runs  []int // of blocks that the stage has
	Head  bool
	Tail  *shares.Tail // nil if the members do not share the tail
	Heads bool         // each group of heads is attended for all tokens
	Parts []shares.Span
	// QueryBlock is the number of queries that an attention kernel computes together. The parts begin
	// at its multiples. 0 is treated as 1.
	QueryBlock int64
	// MaxBytes limits the check's device memory, for members that cannot hold a product for all tokens. Their parts
	// are then compared with a smaller product that fits. 0 means no limit and no smaller product.
	MaxBytes tensor.Bytes
}

// Check returns an *[UnlikeError] if a member's rows would differ from a single device's. Any
// other error means that the check could not run.
func (t *Test) Check(ctx context.Context, m Members) error {
	pairs, err := m.pairs()
	if err != nil {
		return err
	}
	for _, p := range t.withFormats(pairs) {
		if err := t.tryOnce(ctx, p, m.MaxBytes); err != nil {
			return err
		}
	}
	return nil
}

// tryOnce returns the cached outcome of a trial, or runs the trial.
func (t *Test) tryOnce(ctx context.Context, p pair, maxBytes tensor.Bytes) error {
	key := fmt.Sprint(t.Kernels.String(), " ", p.String(), " ", maxBytes > 0)
	if cached, isKnown := t.Results.byTrial.Load(key); isKnown {
		failure, _ := cached.(error)
		return failure
	}
	if t.BeforeTrial != nil {
		if err := t.BeforeTrial(); err != nil {
			return err
		}
	}
	err := t.tryWithin(ctx, p, maxBytes)
	if _, hasFailed := errors.AsType[*UnlikeError](err); err == nil || hasFailed {
		t.Results.byTrial.Store(key, err)
	}
	return err
}

// product is a linear, a half of a low-rank change of one, or an attention, with all that a
// kernel may be chosen by.
type product struct {
	op    graph.Op
	name  string // of its weight; an attention has none
	rows  int64
	in    int64 // features of a row, or of a head
	out   int64 // of its result; for an attention, heads
	bias  bool
	keys  int64
	of    int64 // heads of the keys
	mask  int64 // rows of its mask; 0: it has none
	scale float64
	// result names the output of an attention. It is empty in a pair.
	result string
}

// pair is a product of one device, and a member's part of it.
type pair struct {
	whole, part product
	first       int64 // feature of the whole with which a part of its features begins
	firstRow    int64 // row of the whole with which the part begins
	dtype       tensor.DType
	codes       tensor.DType // in which a kernel multiplies the weight; Invalid: it is dequantised
}

func (p pair) String() string {
	p.whole.name, p.part.name = "", ""
	return fmt.Sprint(p.whole, p.part, p.first, p.firstRow, p.dtype, p.codes)
}

// start returns the row of the whole with which one of the pair's products begins.
func (p pair) start(of product) int64 {
	if of.rows == p.whole.rows {
		return 0
	}
	return p.firstRow
}

// products are those of a segment.
func products(s *graph.Segment) (out []product) {
	if s == nil {
		return nil
	}
	for i := range s.Steps {
		st := &s.Steps[i]
		from := 0
		switch st.Op {
		case graph.OpLinear, graph.OpLowRank, graph.OpAttention:
		case graph.OpLowRankAdd:
			from = 1
		default:
			continue
		}
		x := s.Values[st.In[from]].Shape
		if n, err := x.Elements(); st.Skipped || err != nil || n == 0 {
			continue
		}
		p := product{op: st.Op, rows: 1, in: x[len(x)-1]}
		if st.Op != graph.OpAttention {
			for _, n := range x[:len(x)-1] {
				p.rows *= n
			}
			w := s.Weights[st.Weights[0]]
			p.name, p.out, p.bias = w.Name, w.Shape[0], len(st.Weights) > 1
			out = append(out, p)
			continue
		}
		k := s.Values[st.In[1]].Shape
		p.rows, p.out, p.keys, p.of, p.scale = x[1], x[2], k[1], k[2], st.Attrs.Scale
		p.result = s.Values[st.Out[0]].Name
		if len(st.In) > 3 {
			if m := s.Values[st.In[3]].Shape; len(m) == 3 && m[0] > 0 {
				p.mask = m[1]
			}
		}
		out = append(out, p)
	}
	return out
}

// pairs are the products that members would compute in part, each once.
func (m *Members) pairs() (out []pair, err error) {
	seen := map[string]bool{}
	compare := func(whole []product, piece *shares.Piece) {
		if piece == nil {
			return
		}
		for _, part := range products(piece.Segment) {
			p, ok := match(whole, part)
			p.dtype = m.Sized.Program.Compute
			if p.firstRow = p.whole.rows - part.rows; part.op == graph.OpAttention {
				p.firstRow -= p.firstRow % max(m.QueryBlock, 1)
			}
			if key := p.whole.name + p.String(); ok && !seen[key] { // equal shapes may be stored differently
				seen[key] = true
				out = append(out, p)
			}
		}
	}
	p := m.Sized.Program
	for _, own := range m.Parts {
		if own.Len() == 0 {
			continue
		}
		if m.Head {
			for _, at := range m.Sized.HeadSteps() {
				piece, err := m.Sized.Head(at, own)
				if err != nil {
					return nil, err
				}
				compare(products(p.Head), piece)
			}
		}
		if m.Tail != nil {
			piece, err := m.Tail.Piece(own)
			if err != nil {
				return nil, err
			}
			compare(products(p.Tail), piece)
		}
		for _, run := range m.Runs {
			piece, err := m.Sized.Entry(run, own)
			if err != nil {
				return nil, err
			}
			compare(products(p.Runs[run].Entry), piece)
			steps, _ := m.Sized.Steps(run)
			for _, at := range steps {
				rows := own
				if m.Heads && at.Kind == shares.Heads {
					rows = shares.Span{End: m.Sized.Tokens}
				}
				if piece, err = m.Sized.Piece(run, at, 0, rows); err != nil {
					return nil, err
				}
				compare(products(p.Runs[run].Block), piece)
			}
		}
	}
	return out, nil
}

// match finds the product of one device that a member's is a part of; false where both are
// the same.
func match(all []product, part product) (pair, bool) {
	if part.name == "" {
		if i := slices.IndexFunc(all, func(w product) bool { return w.result == part.result }); i >= 0 {
			all = all[i : i+1] // the queries of several streams may attend to the same keys
		}
		for _, w := range all {
			if w.result, part.result = "", ""; w.name == "" && w.keys == part.keys && w.in == part.in && w.scale == part.scale && w.rows >= part.rows && w.out >= part.out {
				return pair{whole: w, part: part}, w != part
			}
		}
		return pair{}, false
	}
	of, first, _, _ := shares.RowsOf(part.name)
	if slices.ContainsFunc(all, func(w product) bool { return w.name == part.name }) {
		of, first = part.name, 0 // with a coded state, one device also multiplies by these rows alone
	}
	for _, w := range all {
		if w.name == of && w.op == part.op && w.rows >= part.rows {
			same := w.rows == part.rows && w.out == part.out
			return pair{whole: w, part: part, first: first}, !same
		}
	}
	return pair{}, false
}

// describe names a product in messages.
func (p product) describe() string {
	if p.name == "" {
		return "attention"
	}
	name, _, _, _ := shares.RowsOf(p.name)
	return "linear " + strings.TrimSuffix(name, ".weight")
}
