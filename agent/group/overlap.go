// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph/shares"
)

// This file holds the two ways in which members spend compute time to hide a slow link. They end
// each block in chunks, so that the next block's first keys are sent while the later chunks are
// computed. The first block has no such predecessor, so each member computes its K and V for the
// other members' tokens as well.

// chunksOf splits the member's rows into chunks. With offloaded weights it returns one chunk, so
// that they are transferred once.
func (m *Member) chunksOf(own shares.Span, asked int) []shares.Span {
	if m.stage.Streams() {
		return []shares.Span{own}
	}
	return splitChunks(own, cmp.Or(asked, m.cfg.Chunks))
}

// splitChunks splits tokens into at most the given number of chunks. If there are enough tokens,
// all chunks but the last consist of whole tiles.
func splitChunks(own shares.Span, chunks int) (out []shares.Span) {
	n, unit := min(int64(chunks), own.Len()), int64(1)
	if own.Len() >= n*tile {
		unit = tile
	}
	first := own.First
	for i := int64(1); i <= n; i++ {
		end := own.First + (own.Len()*i/n+unit/2)/unit*unit
		if i == n {
			end = own.End
		}
		out = append(out, shares.Span{First: first, End: end})
		first = end
	}
	return out
}

// redundantTokens returns the tokens whose first K and V every member computes, which are those
// that all members have the weights for. The span is empty if the exchange does not allow that.
func (r *Run) redundantTokens() shares.Span {
	if r.member.cfg.Heads || r.member.cfg.Narrow || r.items > 1 {
		return shares.Span{}
	}
	return r.others
}

// hull returns the smallest span that contains own and redundant.
func hull(own, redundant shares.Span) shares.Span {
	if redundant.Len() == 0 {
		return own
	}
	return shares.Span{First: min(own.First, redundant.First), End: max(own.End, redundant.End)}
}

// subtract returns the parts of a that are not in b.
func subtract(a, b shares.Span) []shares.Span {
	if b.Len() == 0 {
		return []shares.Span{a}
	}
	parts := []shares.Span{{First: a.First, End: min(a.End, b.First)}, {First: max(a.First, b.End), End: a.End}}
	return slices.DeleteFunc(parts, func(s shares.Span) bool { return s.Len() == 0 })
}

// firstChunks returns the chunks in which the first block begins. Own tokens come first, because
// others may be waiting for some of them.
func (x *forward) firstChunks() []shares.Span {
	all := hull(x.own, x.redundant)
	switch {
	case x.redundant.Len() == 0:
		return x.chunks
	case x.member.stage.Streams():
		return []shares.Span{all}
	}
	return append([]shares.Span{x.own}, subtract(all, x.own)...)
}

// transferred returns where the rows of an item of block i lie that the owner of these tokens sends.
func (x *forward) transferred(i int, it *shares.Item, tokens shares.Span) (out []shares.ByteRange) {
	if i > 0 || it.ProducedAt > 0 {
		return it.Of(tokens)
	}
	for _, part := range subtract(tokens, x.redundant) {
		out = append(out, it.Of(part)...)
	}
	return out
}

// errAlignedAttention is the reason why members with a fused attention kernel do not use chunks.
var errAlignedAttention = errors.New("the attention kernel computes neighbouring rows together")

// CheckOverlap is the batch-invariance check for forwards with this partition, this number of
// chunks and RedundantKeys. It returns nil if their output is bit-identical to a single device's.
func (r *Run) CheckOverlap(ctx context.Context, parts []shares.Span, chunks int) error {
	var spans []shares.Span
	if r.isCoded() {
		for _, own := range parts {
			spans = append(spans, r.Tiles().Chunks(own, chunks)...)
		}
		return r.Alike(ctx, spans)
	}
	if set, err := kernels.Parse(r.member.cfg.Stage.Kernels); err != nil || set[kernels.Attention] != "" {
		return cmp.Or(err, errAlignedAttention)
	}
	for _, own := range parts {
		if own.Len() > 0 {
			all := hull(own, r.redundantTokens())
			spans = slices.Concat(spans, splitChunks(own, chunks), subtract(all, own), []shares.Span{all})
		}
	}
	return r.Alike(ctx, spans)
}
