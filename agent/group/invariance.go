// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Alike is the batch-invariance check. It returns nil if members with this partition give
// bit-identical output to a single device. Unless the engine guarantees that, it tests this
// member's device, which stands for all devices of the same numerics class. A failed check returns
// a *rowtest.UnlikeError. No forward may be in progress.
func (r *Run) Alike(ctx context.Context, parts []shares.Span) error {
	key := fmt.Sprint(parts)
	err, known := r.invariant[key]
	if !known {
		err = r.member.checkInFreedMemory(ctx, r.unsharded, parts)
		if _, unlike := errors.AsType[*rowtest.UnlikeError](err); unlike || err == nil { // else it may be found out later
			r.invariant[key] = err
		}
	}
	return err
}

// newInvarianceCheck returns a batch-invariance check that uses the stage's kernels. If another stage has
// the device, the first trial takes it.
func newInvarianceCheck(cfg *Config) (*rowtest.Test, error) {
	c := &cfg.Stage
	choice, err := c.Choice()
	if err != nil {
		return nil, err
	}
	t := rowtest.New(c.Session)
	t.Results = cmp.Or(cfg.Checked, t.Results)
	if takeDevice := c.TakeDevice; takeDevice != nil {
		t.BeforeTrial = sync.OnceValue(func() error {
			c.TakeDevice = nil // The stage then loads on the device.
			return takeDevice()
		})
	}
	if len(choice.Kernels) == 0 {
		return t, nil
	}
	t.Kernels = choice.Kernels
	t.Formats, err = c.Formats()
	return t, err
}

// AnyRows reports whether the engine guarantees batch invariance.
func (m *Member) AnyRows() bool { return m.invariance == nil }

// mergeHeadGroups reduces the number of head groups until attention is bit-identical. Kernels
// split the keys when they have too few heads and rows, which changes the order of summation.
func (m *Member) mergeHeadGroups(ctx context.Context) error {
	if m.cfg.Alike == nil {
		return nil
	}
	for {
		others, err := m.full.Without(m.cfg.First...)
		if err != nil {
			return err
		}
		err = m.checkInvariance(ctx, m.full, m.split(m.full, others, m.cfg.Alike), m.cfg.PlannedBytes) // It tests all shares, so that all members choose the same groups.
		less := m.fewerGroups()
		if e, ok := errors.AsType[*rowtest.UnlikeError](err); !ok || e.All == 0 || less == 0 {
			return err
		}
		m.cfg.Groups = less
		if err := m.partition(); err != nil {
			return err
		}
	}
}

// fewerGroups returns the next smaller valid number of head groups, or 0.
func (m *Member) fewerGroups() int {
	if !m.cfg.Heads {
		return m.cfg.Groups / 2
	}
	for n := m.cfg.Groups - 1; n > 1; n-- {
		if !slices.ContainsFunc(m.cfg.Attends, func(part float64) bool {
			heads := part * float64(n)
			return math.Abs(heads-math.Round(heads)) > 1e-6
		}) {
			return n
		}
	}
	return 0
}

// Groups returns the number of head groups. It must be equal on all members.
func (m *Member) Groups() int { return m.cfg.Groups }

// checkInvariance runs the batch-invariance check. On a sharded member, it may use maxBytes of device memory, or
// the size of the workspace if that is larger.
func (m *Member) checkInvariance(ctx context.Context, at *shares.Sized, parts []shares.Span, maxBytes tensor.Bytes) error {
	if m.invariance == nil {
		return nil
	}
	c := &m.cfg.Stage
	of := rowtest.Members{Sized: at, Head: c.Head, Heads: m.cfg.Heads}
	split := splitChunks
	if tiles := at.Tiles(); tiles != nil {
		split = tiles.Chunks
	}
	for _, own := range parts {
		if m.IsSharded() {
			of.Parts = append(of.Parts, own.Chunks(m.whole.ChunkTokens())...)
		} else {
			of.Parts = append(append(of.Parts, own), split(own, m.cfg.Chunks)...)
		}
	}
	if m.IsSharded() {
		var err error
		if of.Tail, err = at.Tail(); err != nil {
			return err
		}
		of.MaxBytes = max(maxBytes, m.reserved.Memory().Sum())
	}
	if err := m.checkAlignment(at, of.Parts); err != nil {
		return err
	}
	of.QueryBlock = m.queryBlock
	for run := range at.Program.Runs {
		first, last := c.FirstBlock, c.FirstBlock+c.Blocks-1
		if a, _, _ := at.Program.Model.BlockAt(first); run < a {
			continue
		}
		if b, _, _ := at.Program.Model.BlockAt(last); run > b {
			break
		}
		of.Runs = append(of.Runs, run)
	}
	return m.invariance.Check(ctx, of)
}

// Split partitions the run's tokens in proportion to weights.
func (r *Run) Split(weights ...float64) []shares.Span {
	return r.member.split(r.sized, r.others, weights)
}

// layOutTokens partitions tokens in proportion to weights. most is the span that followers may
// have.
func layOutTokens(tokens int64, most shares.Span, weights []float64) []shares.Span {
	out := Split(tokens, weights...)
	first := max(tokens-most.Len(), out[Leader].Len(), 1) // it ends the forward
	if most.Len() == tokens && first == out[Leader].Len() || len(out) == 1 {
		return out
	}
	at := first
	if most.First == 0 && most.Len() < tokens { // the others' come before the first member's
		at = 0
	}
	rest := make([]shares.Span, len(out)-1)
	if first < tokens {
		rest = Split(tokens-first, weights[1:]...)
	}
	if out[Leader] = (shares.Span{End: first}); at == 0 {
		out[Leader] = shares.Span{First: tokens - first, End: tokens}
	}
	for i, s := range rest {
		out[1+i] = shares.Span{First: at + s.First, End: at + s.End}
	}
	return out
}

// Kernels work on tiles of rows, and treat few rows at an end in another way. Members' ends
// are where one device has them, too, or leave none so small.
const (
	tile        = 64
	minTailRows = 4
	tailModulus = 32
)

// split partitions tokens and moves the boundaries to where bit-identical output is most likely.
func (m *Member) split(at *shares.Sized, most shares.Span, weights []float64) []shares.Span {
	if tiles := at.Tiles(); tiles != nil {
		return tiles.Split(weights...)
	}
	out := layOutTokens(at.Tokens, most, weights)
	if m.invariance == nil {
		return out
	}
	smooth := func(own shares.Span) bool {
		for _, n := range append(at.Rows(own), own.Len()) {
			if end := n % tailModulus; n > 0 && (n < minTailRows || end > 0 && end < minTailRows) {
				return false
			}
		}
		return true
	}
	var order []*shares.Span // as their tokens come, of those that have some
	for i := range out {
		if out[i].Len() > 0 {
			order = append(order, &out[i])
		}
	}
	slices.SortFunc(order, func(a, b *shares.Span) int { return cmp.Compare(a.First, b.First) })
	for i := 1; i < len(order); i++ {
		own, next := order[i-1], order[i]
		low, high := own.First+1, next.End-1 // both keep some
		if own == &out[Leader] {
			low = max(low, most.First)
		} else if next == &out[Leader] {
			high = min(high, most.End)
		}
		if end, ok := m.alignBoundary(at, own.End, low, high); ok {
			own.End, next.First = end, end
			continue
		}
		best, far := own.End, at.Tokens
		for _, end := range candidates(own.End, low, high) {
			away := max(end-own.End, own.End-end)
			if end%tile != 0 {
				away += tile
			}
			if away < far && smooth(shares.Span{First: own.First, End: end}) && smooth(shares.Span{First: end, End: at.Tokens}) {
				best, far = end, away
			}
		}
		own.End, next.First = best, best
	}
	for i := 1; i < len(out); i++ {
		if out[i].Len() == 0 { // it has no place of its own
			out[i] = shares.Span{First: out[i-1].End, End: out[i-1].End}
		}
	}
	return out
}

// candidates returns the numbers between low and high that are within one tile of n.
func candidates(n, low, high int64) (out []int64) {
	for k := max(low, n-tile); k <= min(high, n+tile); k++ {
		out = append(out, k)
	}
	return out
}
