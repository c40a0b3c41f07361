// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Result describes a member's part of a forward.
type Result struct {
	Compute time.Duration // all of it
	Waited  time.Duration // for rows of others, while it had nothing to compute
	Blocks  uint64

	work, spared float64 // the work done, and the work that the step cache saved
}

// Share returns the fraction of its work that the member did. The step cache saved the rest.
func (r Result) Share() float64 {
	if r.spared == 0 {
		return 1
	}
	return r.work / (r.work + r.spared)
}

// forward is one item of a batch.
type forward struct {
	*Run
	f         *Forward
	own       shares.Span
	chunks    []shares.Span
	redundant shares.Span        // tokens whose first K and V are not sent; see Forward.RedundantKeys
	named     stepcache.Bindings // constants, pass-through values and the head's inputs
	made      engine.Buffer      // by the head: the first state
	cached    *cacheEntry        // nil without the step cache
	copier    *hostCopier        // nil if the device computes in host memory
	inline    inlineRunner       // nil if the device computes asynchronously
	last      stage.Issued
	watch     sync.WaitGroup             // goroutines started by watchIdle
	keys      []computedKeys             // of the next block
	ended     []stage.Issued             // by chunk: the last block; nil where it ended in one piece
	quantised map[uint64][]chan struct{} // by item: closed when the copier has quantised own rows
	before    int                        // blocks of the items before this one
	item      int
	res       *Result

	holdsWeights bool // launches keep their prefetched weights; see holdWeights
}

// computedKeys is a span of tokens and the launch that computes their keys and values.
type computedKeys struct {
	tokens shares.Span
	made   stage.Issued
}

// Do computes this member's share of a forward. The leader has the output in its stage's
// region when it returns. After an error nothing runs any more.
func (r *Run) Do(ctx context.Context, f Forward) (res Result, err error) {
	began := stopwatch.Start()
	if err := f.check(r.sized.Tokens, r.member.cfg.Heads); err != nil {
		return res, err
	}
	if err := r.checkTiles(f.Shares); err != nil {
		return res, err
	}
	if f.SharedTail && r.tail == nil {
		return res, errNoSharedTail
	}
	if r.member.IsSharded() {
		if err := r.layOutShards(&f); err != nil {
			return res, err
		}
	}
	st := r.member.stage
	defer func() {
		if err != nil {
			st.Drain()
		}
		res.Compute = began.Elapsed()
	}()
	own := f.Shares[f.Rank]
	if !r.sized.Allows(own) {
		return res, fmt.Errorf("member %d was loaded without %v, and is to have tokens %d to %d", f.Rank, r.member.cfg.Without, own.First, own.End)
	}
	if own.Len() == 0 {
		return res, nil
	}
	var k *cacheEntry
	ctx, porter := r.member.startCopier(ctx)
	defer func() {
		if ended := porter.end(ctx); ended != nil { // which is why the others failed
			err = ended
		}
		if err == nil && hasIntactRows(f.Exchange) {
			k.MarkFilled()
		}
	}()
	var redundant shares.Span
	cachedTokens := own
	if r.isCoded() { // the head runs for all tokens, so its cached values serve any share
		redundant, cachedTokens = r.allTokens(), r.allTokens()
	} else if f.RedundantKeys {
		redundant = r.redundantTokens()
	}
	k = r.cacheFor(&f, cachedTokens)
	for i := range r.items {
		if err := st.Begin(); err != nil {
			return res, err
		}
		x := &forward{Run: r, f: &f, own: own, chunks: r.member.chunksOf(own, f.Chunks), redundant: redundant, before: i * len(r.blocks), item: i, res: &res, cached: k, copier: porter, quantised: map[uint64][]chan struct{}{}}
		x.inline = x.chooseInline()
		err := x.do(ctx)
		x.watch.Wait()
		if err != nil {
			return res, err
		}
	}
	return res, nil
}

func (x *forward) do(ctx context.Context) error {
	if x.item > 0 && x.f.Rank != Leader { // one that has waited for nobody may be blocks ahead
		idle := x.watchIdle(ctx)
		if err := x.f.Exchange.Await(ctx, x.itemNumber(0, 0)-1, int64(graph.Align)); err != nil {
			return err
		}
		x.res.Waited += idle()
	}
	if err := x.begin(ctx); err != nil {
		return err
	}
	runBlocks := x.runBlocks
	if x.isCoded() {
		runBlocks = x.runCodedBlocks
	}
	if err := runBlocks(ctx); err != nil {
		return err
	}
	return x.end(ctx)
}

// runBlocks computes all blocks of the stage, with an exchange of keys and values.
func (x *forward) runBlocks(ctx context.Context) error {
	for _, chunk := range x.firstChunks() {
		if err := x.enter(ctx, 0, chunk); err != nil {
			return err
		}
	}
	for i := range x.blocks {
		if err := x.block(ctx, i); err != nil {
			return err
		}
		x.res.Blocks++
	}
	return nil
}

// step issues a step of block i for some rows.
func (x *forward) step(ctx context.Context, i int, at shares.Step, group int, own shares.Span) error {
	b := &x.blocks[i]
	launch, has := x.member.launch[launchKey{b.number, "", at}]
	if !has {
		return nil // of streams that this member is without
	}
	build := func(own shares.Span) (*shares.Piece, error) { return x.sized.Piece(b.run, at, group, own) }
	p, err := x.rowPiece(ctx, programKey{run: b.run, step: at, group: group, own: own}, launch, at.IsRowWise(false), build)
	if err != nil {
		return err
	}
	return x.issueCached(ctx, launch, p, i, at, b.first, b.next)
}

// issue queues all chunks of a piece. from and to are the indices of its input and output state buffers. Offloaded
// weights are transferred once for all chunks.
func (x *forward) issue(ctx context.Context, launch int, p *program, i, from, to int) error {
	for ; p != nil && p.next != nil; p = p.next {
		x.holdsWeights = true
		err := x.issueChunk(ctx, launch, p, i, from, to)
		if x.holdsWeights = false; err != nil {
			return err
		}
	}
	return x.issueChunk(ctx, launch, p, i, from, to)
}

// issueChunk is issue for one chunk.
func (x *forward) issueChunk(ctx context.Context, launch int, p *program, i, from, to int) error {
	if x.f.Stop != nil && x.f.Stop() {
		return stage.ErrStopped
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	var prog engine.Program
	var bound []engine.Binding
	if p != nil {
		prog = p.Program
		x.res.work += p.work
		bound = make([]engine.Binding, 0, len(p.arguments))
		for _, a := range p.arguments {
			b, err := x.bind(a, i, from, to)
			if err != nil {
				return err
			}
			bound = append(bound, b)
		}
	}
	return x.launch(ctx, launch, prog, bound)
}

// launch queues a program after the forward's last work.
func (x *forward) launch(ctx context.Context, launch int, prog engine.Program, bound []engine.Binding) (err error) {
	var done stage.Issued
	issue := (*stage.Stage).Issue
	if x.holdsWeights {
		issue = (*stage.Stage).IssueAndHold
	}
	x.submit(func() { done, err = issue(x.member.stage, ctx, launch, prog, bound, x.last.Event()) })
	if err == nil {
		x.last = done
	}
	return err
}

// bind returns the memory of an argument in block i.
func (x *forward) bind(a shares.Argument, i, from, to int) (engine.Binding, error) {
	m, turn := &x.member.memory, (x.before+i+2)%2
	b := engine.Binding{Name: a.Name, Offset: a.At}
	switch a.Area {
	case shares.State:
		b.Buffer = m.state[from]
	case shares.Cached:
		b.Buffer, b.Offset = m.late, b.Offset+x.member.reserved.Sizes[shares.Late]
	case shares.Next:
		if i == headBlock {
			b.Buffer = x.made
			break
		}
		b.Buffer = m.state[to]
		if i == tailBlock || !x.f.SharedTail && i == len(x.blocks)-1 && from == x.blocks[i].first { // others send theirs there
			b.Buffer, b.Offset = m.window, b.Offset+2*m.block
		}
	case shares.Early:
		b.Buffer = m.early[turn%len(m.early)]
	case shares.Late:
		b.Buffer = m.late
	case shares.Window:
		b.Buffer, b.Offset = m.window, b.Offset+tensor.Bytes(turn)*m.block
	default:
		at, ok := x.named[a.Of]
		if !ok {
			p, constants := x.sized.Program, x.constants
			if i == headBlock && x.items > 1 {
				p, constants = x.program, x.batchConstants
			}
			c, err := constants.Get(p, a.Of, x.member.stage)
			if err != nil {
				return b, err
			}
			at = engine.Binding{Buffer: c}
		}
		b.Buffer, b.Offset = at.Buffer, at.Offset+a.At
	}
	return b, nil
}

// runEntry runs the entry before block i for a chunk, if there is one.
func (x *forward) runEntry(ctx context.Context, i int, chunk shares.Span) error {
	b := &x.blocks[i]
	if !b.entered {
		return nil
	}
	launch := x.member.launch[launchKey{block: b.number, part: entry}]
	p, err := x.rowPiece(ctx, programKey{run: b.run, part: entry, own: chunk}, launch, true, func(own shares.Span) (*shares.Piece, error) { return x.sized.Entry(b.run, own) })
	if err != nil {
		return err
	}
	return x.issue(ctx, launch, p, i, b.given, b.first)
}

// enter starts block i for a chunk. It runs the entry segment and computes the values that other
// members need.
func (x *forward) enter(ctx context.Context, i int, chunk shares.Span) error {
	b := &x.blocks[i]
	if i > 0 && x.member.IsSharded() {
		if err := x.awaitBlockEnd(ctx, i-1); err != nil {
			return err
		}
	}
	if err := x.runEntry(ctx, i, chunk); err != nil {
		return err
	}
	for _, at := range b.steps {
		if at.Exchange > 0 || at.Kind > shares.Keys || at.Kind == shares.Once && len(x.keys) > 0 {
			continue
		}
		own := chunk
		if at.Kind == shares.Once {
			own = x.own
		}
		if err := x.step(ctx, i, at, 0, own); err != nil {
			return err
		}
	}
	x.keys = append(x.keys, computedKeys{chunk, x.last})
	return nil
}

// block does the rest of block i, and begins the next one.
func (x *forward) block(ctx context.Context, i int) error {
	b := &x.blocks[i]
	lastExchange := b.steps[len(b.steps)-1].Exchange
	for e := 0; e <= lastExchange; e++ {
		if e == lastExchange && e > 0 {
			return x.leave(ctx, i, e)
		}
		keys := x.keys
		x.keys = nil
		if e > 0 { // nothing of it was begun
			if err := x.steps(ctx, i, e, shares.Once, shares.Keys); err != nil {
				return err
			}
			keys = []computedKeys{{x.own, x.last}}
		}
		if err := x.overlapKeys(ctx, i, e, keys); err != nil {
			return err
		}
		if err := x.attend(ctx, i, e); err != nil {
			return err
		}
	}
	if i+1 == len(x.blocks) {
		return nil
	}
	return x.enter(ctx, i+1, x.own)
}

// overlapKeys sends the keys of an exchange of block i, and computes the steps that hide their
// transfer. An asynchronous device gets these steps first, because sending waits for the keys.
func (x *forward) overlapKeys(ctx context.Context, i, exchange int, keys []computedKeys) error {
	if x.inline == nil {
		if err := x.steps(ctx, i, exchange, shares.Invariant, shares.Rest); err != nil {
			return err
		}
	}
	for _, k := range keys {
		if err := x.scatter(ctx, i, exchange, k.tokens, k.made); err != nil {
			return err
		}
	}
	if x.inline == nil {
		return nil
	}
	return x.steps(ctx, i, exchange, shares.Invariant, shares.Rest)
}

// steps issues those of block i between two exchanges for all own rows.
func (x *forward) steps(ctx context.Context, i, exchange int, from, to shares.Kind) error {
	for _, at := range x.blocks[i].steps {
		if at.Exchange == exchange && at.Kind >= from && at.Kind <= to {
			if err := x.step(ctx, i, at, 0, x.own); err != nil {
				return err
			}
		}
	}
	return nil
}

// leave ends block i chunk by chunk, each of which begins the next one.
func (x *forward) leave(ctx context.Context, i, exchange int) error {
	for _, own := range x.chunks {
		for _, at := range x.blocks[i].steps {
			if at.Exchange == exchange {
				if err := x.step(ctx, i, at, 0, own); err != nil {
					return err
				}
			}
		}
		if i+1 == len(x.blocks) {
			x.ended = append(x.ended, x.last)
		} else if err := x.enter(ctx, i+1, own); err != nil {
			return err
		}
	}
	return nil
}
