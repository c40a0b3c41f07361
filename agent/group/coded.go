// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// This file runs the blocks of a model with a coded state. Each exchange has two loops over chunks
// of tiles. The first decodes the chunks of all members as they arrive, and projects K and V. In
// the second, each own chunk attends, finishes the block, and is encoded and sent. Each loop
// repeats one launch with weights, so offloaded weights are transferred once.

var errCodedInt8 = errors.New("a model with a coded state exchanges no keys and values; deploy it without --kv int8")

// Tiles returns the tiles to which shares must align, or nil if the model has no coded state.
func (r *Run) Tiles() shares.Tiles { return r.sized.Tiles() }

func (r *Run) isCoded() bool { return r.Tiles() != nil }

func (r *Run) allTokens() shares.Span { return shares.Span{End: r.sized.Tokens} }

// RepeatedFraction returns the fraction of the blocks' FLOPs that every member computes for all
// tokens. It is 0 without a coded state.
func (r *Run) RepeatedFraction() (float64, error) {
	repeated, all := 0.0, 0.0
	for i, run := range r.sized.Program.Runs {
		cost, err := r.sized.Repeated(i)
		if err != nil {
			return 0, err
		}
		for _, b := range r.blocks {
			if b.run == i {
				repeated += float64(cost.LinearFLOPs)
				all += float64(run.Block.Cost.LinearFLOPs + run.Block.Cost.AttentionFLOPs)
			}
		}
	}
	return repeated / max(all, 1), nil
}

// checkTiles rejects a partition with which members cannot exchange a coded state.
func (r *Run) checkTiles(parts []shares.Span) error {
	if !r.isCoded() {
		return nil
	}
	if len(parts) > shares.MaxCodedMembers {
		return fmt.Errorf("%d members cannot exchange a coded state; use at most %d", len(parts), shares.MaxCodedMembers)
	}
	for member, own := range parts {
		if !r.Tiles().IsAligned(own) {
			return fmt.Errorf("tokens %d to %d of member %d divide a tile of the coded state; install the same distorch on all members", own.First, own.End, member)
		}
	}
	return nil
}

// codedForward is a forward of a model with a coded state.
type codedForward struct {
	*forward
	chunksOf [][]shares.Span // by member
}

// runCodedBlocks computes all blocks of the stage.
func (x *forward) runCodedBlocks(ctx context.Context) error {
	c := codedForward{forward: x}
	for _, own := range x.f.Shares {
		c.chunksOf = append(c.chunksOf, x.Tiles().Chunks(own, min(cmp.Or(x.f.Chunks, x.member.cfg.Chunks), shares.StateChunks)))
	}
	x.chunks = c.chunksOf[x.f.Rank]
	// Every member has all rows of the first state, so it computes the first codes itself.
	if err := c.encode(ctx, exchangeAt{}, x.allTokens(), true); err != nil {
		return err
	}
	for i := range x.blocks {
		if err := c.runBlock(ctx, i); err != nil {
			return err
		}
		x.res.Blocks++
	}
	return nil
}

// exchangeAt identifies an exchange by the index of its block in the stage and its index in the block.
type exchangeAt struct{ block, exchange int }

// runBlock computes block i from its first codes, and sends the first codes of the next block.
func (x codedForward) runBlock(ctx context.Context, i int) error {
	for _, kind := range []shares.Kind{shares.Invariant, shares.Replicated} {
		if err := x.runStep(ctx, exchangeAt{block: i}, kind, x.allTokens()); err != nil {
			return err
		}
	}
	if err := x.runStep(ctx, exchangeAt{block: i}, shares.Rest, x.own); err != nil {
		return err
	}
	steps := x.blocks[i].steps
	last := steps[len(steps)-1].Exchange
	for e := 0; e <= last; e++ {
		at, next := exchangeAt{i, e}, exchangeAt{i, e + 1}
		if e == last {
			next = exchangeAt{block: i + 1}
		}
		if err := x.holdWeights(ctx, at, shares.Project, func() error { return x.project(ctx, at) }); err != nil {
			return err
		}
		if err := x.attendAndSend(ctx, at, next); err != nil {
			return err
		}
	}
	return nil
}

func (x codedForward) runStep(ctx context.Context, at exchangeAt, kind shares.Kind, tokens shares.Span) error {
	return x.step(ctx, at.block, shares.Step{Exchange: at.exchange, Kind: kind}, 0, tokens)
}

// holdWeights calls loop, and keeps the weights of one step on the device meanwhile. The loop must
// issue no other step with weights.
func (x codedForward) holdWeights(ctx context.Context, at exchangeAt, kind shares.Kind, loop func() error) error {
	x.holdsWeights = true
	err := loop()
	x.holdsWeights = false
	launch, has := x.member.launch[launchKey{block: x.blocks[at.block].number, step: shares.Step{Exchange: at.exchange, Kind: kind}}]
	if err != nil || !has {
		return err
	}
	return x.launch(ctx, launch, nil, nil)
}

// project decodes all tokens and computes their K and V. Own tokens come first, because they need
// no transfer.
func (x codedForward) project(ctx context.Context, at exchangeAt) error {
	if at == (exchangeAt{}) {
		return x.runStep(ctx, at, shares.Project, x.allTokens())
	}
	if err := x.runStep(ctx, at, shares.Project, x.own); err != nil {
		return err
	}
	for chunk := range shares.StateChunks {
		var messages []checkedMessage
		for _, member := range x.peers() {
			if chunk < len(x.chunksOf[member]) {
				messages = append(messages, x.codesOf(at, member, chunk))
			}
		}
		if err := x.awaitChecked(ctx, messages); err != nil {
			return err
		}
		for _, m := range messages {
			if err := x.runStep(ctx, at, shares.Project, x.chunksOf[m.from][chunk]); err != nil {
				return err
			}
		}
	}
	return nil
}

// attendAndSend computes the own chunks up to the next exchange, and sends the codes of each while
// the later ones are computed.
func (x codedForward) attendAndSend(ctx context.Context, at, next exchangeAt) error {
	isLast := next.block == len(x.blocks)
	encodesLater := !isLast && next.exchange == 0 && x.beginsWithWeights(next.block)
	err := x.holdWeights(ctx, at, shares.Heads, func() error {
		for chunk, tokens := range x.chunks {
			if err := x.runStep(ctx, at, shares.Heads, tokens); err != nil {
				return err
			}
			if isLast || encodesLater {
				continue
			}
			if err := x.encode(ctx, next, tokens, chunk == 0); err != nil {
				return err
			}
			if err := x.sendChunk(ctx, next, chunk); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil || !encodesLater {
		return err
	}
	err = x.encode(ctx, next, x.own, true)
	for chunk := 0; err == nil && chunk < len(x.chunks); chunk++ {
		err = x.sendChunk(ctx, next, chunk)
	}
	return err
}

// beginsWithWeights reports whether the first codes of block i depend on its weights or its entry's.
func (x codedForward) beginsWithWeights(i int) bool {
	b := x.blocks[i].number
	keys := []launchKey{{block: b, part: entry}, {block: b, step: shares.Step{Kind: shares.Once}}, {block: b, step: shares.Step{Kind: shares.Keys}}}
	return slices.ContainsFunc(keys, func(k launchKey) bool {
		launch, has := x.member.launch[k]
		return has && len(x.member.stage.Packing(launch).Weights) > 0
	})
}

// encode computes the codes of some tokens. isFirst marks the first call for an exchange, which
// also does the work that all tokens share.
func (x codedForward) encode(ctx context.Context, at exchangeAt, tokens shares.Span, isFirst bool) error {
	if at.exchange == 0 {
		if err := x.runEntry(ctx, at.block, tokens); err != nil {
			return err
		}
	}
	if at.exchange == 0 && isFirst {
		if err := x.passCopies(ctx, at.block); err != nil {
			return err
		}
		if err := x.runStep(ctx, at, shares.Once, x.allTokens()); err != nil {
			return err
		}
	}
	return x.runStep(ctx, at, shares.Keys, tokens)
}

// passCopies passes the copies through the entry before block i, if there is one.
func (x codedForward) passCopies(ctx context.Context, i int) error {
	b := &x.blocks[i]
	launch, has := x.member.launch[launchKey{block: b.number, part: entryCopies}]
	if !has {
		return nil
	}
	p, err := x.piece(ctx, programKey{run: b.run, part: entryCopies}, launch, func() (*shares.Piece, error) { return x.sized.EntryCopies(b.run) })
	if err != nil {
		return err
	}
	return x.issue(ctx, launch, p, i, b.given, b.first)
}

// sendChunk sends the codes of an own chunk to all other members.
func (x codedForward) sendChunk(ctx context.Context, at exchangeAt, chunk int) error {
	return x.sendChecked(ctx, x.codesOf(at, x.f.Rank, chunk), x.peers()...)
}

// peers returns the other members that have tokens.
func (x *forward) peers() (members []int) {
	for member, own := range x.f.Shares {
		if member != x.f.Rank && own.Len() > 0 {
			members = append(members, member)
		}
	}
	return members
}

// codesOf returns the message with the codes of a member's chunk.
func (x codedForward) codesOf(at exchangeAt, member, chunk int) checkedMessage {
	var rows []shares.ByteRange
	items := x.sized.Items(x.blocks[at.block].run)
	for n := range items {
		if items[n].ProducedAt == at.exchange {
			rows = append(rows, items[n].Of(x.chunksOf[member][chunk])...)
		}
	}
	return x.newMessage(at, member, chunk, x.windowOffset(at.block), rows)
}

// newMessage returns the message for a member's chunk, whose rows count from offset. The chunks of
// all members with the same index form one item.
func (x *forward) newMessage(at exchangeAt, member, chunk int, offset tensor.Bytes, rows []shares.ByteRange) checkedMessage {
	m := checkedMessage{item: x.itemNumber(at.block, at.exchange*shares.StateChunks+chunk), from: member, checksum: x.sized.Checksum(at.exchange, member, chunk)}
	m.checksum.At += x.windowOffset(at.block)
	for _, s := range rows {
		m.rows = append(m.rows, shares.ByteRange{At: s.At + offset, Bytes: s.Bytes})
	}
	return m
}

// gatherChecked is gather with checksums.
func (x *forward) gatherChecked(ctx context.Context, at tensor.Bytes, left func(shares.Span) []shares.ByteRange) error {
	from := func(member int) checkedMessage {
		return x.newMessage(exchangeAt{block: len(x.blocks)}, member, 0, at, left(x.f.Shares[member]))
	}
	if x.f.Rank != Leader {
		return x.sendChecked(ctx, from(x.f.Rank), Leader)
	}
	if err := x.member.stage.Wait(ctx, x.last); err != nil {
		return err
	}
	var messages []checkedMessage
	for _, member := range x.peers() {
		messages = append(messages, from(member))
	}
	return x.awaitChecked(ctx, messages)
}
