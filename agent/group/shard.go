// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph/shares"
)

// This file has the code for sharded members, which allocate only for their own share. See Config.Shards.

var errShardConfig = errors.New("members that hold only their own tokens need the whole model, the exchange of heads and all weights, without int8 keys and values")

// IsSharded reports whether the member allocates only for its own share. See Config.Shards.
func (m *Member) IsSharded() bool { return m.cfg.Shards != nil }

// checkShards rejects a configuration with which a member cannot be sharded.
func (c *Config) checkShards() error {
	switch {
	case c.Shards == nil:
		return nil
	case !c.Heads || !c.Stage.Head || !c.Stage.Tail || c.Narrow || len(c.First)+len(c.Without) > 0:
		return errShardConfig
	case len(c.Attends) != len(c.Shards) || c.Rank < 0 || c.Rank >= len(c.Shards):
		return fmt.Errorf("member %d of %d, with heads for %d members", c.Rank, len(c.Shards), len(c.Attends))
	}
	return nil
}

// largestPiece returns the piece that determines a launch's scratch memory. A sharded member computes a row-wise step in
// chunks, so its largest piece is a chunk.
func (m *Member) largestPiece(isRowWise bool, all shares.Span, piece func(shares.Span) (*shares.Piece, error)) (*shares.Piece, error) {
	if m.IsSharded() && isRowWise {
		return m.whole.LargestChunk(piece)
	}
	return piece(all)
}

// layOutShards lays out all members' buffers for a forward's partition, unless the last forward had the same.
func (r *Run) layOutShards(f *Forward) error {
	m, wanted := r.member, shares.Partition{Tokens: f.Shares, Heads: f.Heads}
	if f.Rank != m.cfg.Rank || !f.SharedTail || f.RedundantKeys || f.Chunks > 1 {
		return fmt.Errorf("member %d holds only its own tokens, and cannot compute this forward as member %d; install the same distorch on all nodes", m.cfg.Rank, f.Rank)
	}
	if err := m.restoreWorkspace(); err != nil {
		return err
	}
	if slices.Equal(r.partition.Tokens, wanted.Tokens) && slices.Equal(r.partition.Heads, wanted.Heads) {
		return nil
	}
	layouts := make([]*shares.Sized, len(f.Shares))
	for k := range layouts {
		var err error
		if layouts[k], err = m.cut.AtShard(r.program, wanted, k); err != nil {
			return err
		}
	}
	own := layouts[f.Rank]
	if err := m.checkAreas(own); err != nil {
		return fmt.Errorf("tokens %d to %d exceed the share of member %d: %w", f.Shares[f.Rank].First, f.Shares[f.Rank].End, f.Rank, err)
	}
	tail, err := own.Tail()
	if err != nil {
		return err
	}
	clear(r.programs)
	r.partition = shares.Partition{Tokens: slices.Clone(f.Shares), Heads: slices.Clone(f.Heads)}
	r.layouts, r.sized, r.tail = layouts, own, tail
	return r.planCache()
}

// itemAt returns item n of a run's blocks, with its location in one member's window.
func (r *Run) itemAt(member, run, n int) *shares.Item {
	if r.layouts == nil {
		return &r.sized.Items(run)[n]
	}
	return &r.layouts[member].Items(run)[n]
}

// rowPiece compiles a piece for the tokens of k.own. A sharded member compiles a row-wise step as a linked list of
// chunks.
func (r *Run) rowPiece(ctx context.Context, k programKey, launch int, isRowWise bool, build func(shares.Span) (*shares.Piece, error)) (first *program, err error) {
	if !r.member.IsSharded() || !isRowWise {
		return r.piece(ctx, k, launch, func() (*shares.Piece, error) { return build(k.own) })
	}
	for _, k.own = range slices.Backward(k.own.Chunks(r.member.whole.ChunkTokens())) {
		p, err := r.piece(ctx, k, launch, func() (*shares.Piece, error) { return build(k.own) })
		if err != nil {
			return nil, err
		}
		if p != nil {
			p.next, first = first, p
		}
	}
	return first, nil
}

// sendShard sends some tokens of item n of block i to one member. Their offsets differ between the two windows.
func (x *forward) sendShard(made stage.Issued, i, n int, tokens shares.Span, to int) {
	run := x.blocks[i].run
	theirs := x.itemAt(to, run, n).Of(tokens)
	for k, s := range x.itemAt(x.f.Rank, run, n).Of(tokens) {
		m := Message{Item: x.itemNumber(i, n), ByteRange: s, Shift: theirs[k].At - s.At}
		if x.copier == nil {
			x.offerOrBatch(to, m)
		} else {
			x.copier.copyOut(s, made.Event(), func() { x.offerOrBatch(to, m) })
		}
	}
}

// barrierItem is the item number of the barrier. It exceeds the numbers of all other items of a block.
const barrierItem = 1<<16 - 1

// awaitBlockEnd is the barrier of sharded members. It returns when all of them have computed block i, so that the next
// block may overwrite their only window.
func (x *forward) awaitBlockEnd(ctx context.Context, i int) error {
	if err := x.member.stage.Wait(ctx, x.last); err != nil {
		return err
	}
	signal := Message{Item: x.itemNumber(i, barrierItem), ByteRange: x.sized.Signal(x.f.Rank)}
	for k, s := range x.f.Shares {
		if k != x.f.Rank && s.Len() > 0 {
			x.f.Exchange.Send(k, signal)
		}
	}
	_, err := x.receive(ctx, signal.Item, func(member int) []shares.ByteRange {
		if x.f.Shares[member].Len() == 0 {
			return nil
		}
		return []shares.ByteRange{x.sized.Signal(member)}
	})
	return err
}

// checkInFreedMemory runs the batch-invariance check of a loaded member. A sharded member has no spare memory, so it
// frees its workspace before the first trial, and its next forward allocates it again.
func (m *Member) checkInFreedMemory(ctx context.Context, at *shares.Sized, parts []shares.Span) error {
	if m.IsSharded() && m.invariance != nil {
		m.turnMu.Lock()
		defer m.turnMu.Unlock()
		m.invariance.BeforeTrial = func() error {
			m.stage.Drain()
			m.freeWorkspace()
			return nil
		}
		defer func() { m.invariance.BeforeTrial = nil }()
	}
	return m.checkInvariance(ctx, at, parts, 0)
}

// restoreWorkspace allocates the workspace again if the batch-invariance check has freed it.
func (m *Member) restoreWorkspace() error {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	if m.hasWorkspace.Load() {
		return nil
	}
	return m.reallocateWorkspace()
}

// reallocateWorkspace allocates the freed workspace of an active stage. The caller holds turnMu.
func (m *Member) reallocateWorkspace() error {
	if keeper := m.cfg.Stage.Keeper; keeper != nil { // Step caches may have taken its memory.
		defer keeper.GiveUp()()
	}
	err := m.allocateWorkspace()
	if err != nil {
		m.freeWorkspace()
	}
	return err
}
