// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// itemNumber returns the Message.Item of an item of block i. Numbers rise in the order of use.
func (x *forward) itemNumber(i, item int) uint64 { return uint64(x.before+i+x.item)<<16 | uint64(item) }

// scatter sends this member's rows for an exchange of block i: to all members in the all-gather,
// or to the owner of each head group in the all-to-all.
func (x *forward) scatter(ctx context.Context, i, exchange int, part shares.Span, made stage.Issued) error {
	if len(x.f.Shares) < 2 && !x.member.cfg.Narrow {
		return nil
	}
	if part = (shares.Span{First: max(part.First, x.own.First), End: min(part.End, x.own.End)}); part.Len() == 0 {
		return nil // redundant keys of other members' tokens
	}
	if err := x.ready(ctx, made); err != nil {
		return err
	}
	b := &x.blocks[i]
	items := x.sized.Items(b.run)
	for n := range items {
		if items[n].ProducedAt != exchange || items[n].Result {
			continue
		}
		if x.member.IsSharded() {
			if owner := x.owner(b, items[n].Group); owner != x.f.Rank {
				x.sendShard(made, i, n, part, owner)
			}
			continue
		}
		to := func(do func(int)) {
			for k, s := range x.f.Shares {
				concerned := items[n].IsReceivedBy(s)
				if x.member.cfg.Heads {
					concerned = k == x.owner(b, items[n].Group)
				}
				if k != x.f.Rank && concerned {
					do(k)
				}
			}
		}
		if rows := x.transferred(i, &items[n], part); x.isInt8(&items[n]) {
			x.sendInt8(made, i, n, &items[n], rows, to)
		} else {
			x.send(made, x.itemNumber(i, n), x.windowOffset(i), rows, to)
		}
	}
	x.endBatch()
	return nil
}

// ready waits until rows are computed, unless the copier does that.
func (x *forward) ready(ctx context.Context, made stage.Issued) error {
	if x.copier != nil {
		return nil
	}
	return x.member.stage.Wait(ctx, made)
}

// batcher is the optional part of an Exchange that sends small messages together.
type batcher interface {
	// AddToBatch is like Send, but may hold the message until SendBatch.
	AddToBatch(to int, m Message)
	// SendBatch sends the held messages. It does not wait for the receivers.
	SendBatch()
}

// endBatch sends the messages that send has batched, once they are in host memory.
func (x *forward) endBatch() {
	if b, canBatch := x.f.Exchange.(batcher); canBatch && x.copier != nil {
		x.copier.sends <- pendingSend{send: b.SendBatch}
	} else if canBatch {
		b.SendBatch()
	}
}

// addToBatch passes a message to the exchange.
func (x *forward) addToBatch(to int, m Message) {
	if b, canBatch := x.f.Exchange.(batcher); canBatch {
		b.AddToBatch(to, m)
	} else {
		x.f.Exchange.Send(to, m)
	}
}

// send sends ranges of the window to other members once they are computed. The caller must call
// endBatch before it waits for anything.
func (x *forward) send(made stage.Issued, item uint64, at tensor.Bytes, parts []shares.ByteRange, to func(func(int))) {
	for _, s := range parts {
		s.At += at
		send := func() { to(func(member int) { x.offerOrBatch(member, Message{Item: item, ByteRange: s}) }) }
		if x.copier == nil {
			send()
			continue
		}
		wanted := false
		if to(func(int) { wanted = true }); wanted {
			x.copier.copyOut(s, made.Event(), send)
		}
	}
}

// await waits for the rows of other members. The function of returns the ranges that a sender's rows have in
// the window of member in.
func (x *forward) await(ctx context.Context, item uint64, at tensor.Bytes, of func(sender, in int) []shares.ByteRange) error {
	others, err := x.receive(ctx, item, func(sender int) []shares.ByteRange { return of(sender, x.f.Rank) })
	if err != nil || len(others) == 0 || x.copier == nil {
		return err
	}
	for k := range x.f.Shares {
		if k == x.f.Rank {
			continue
		}
		source, err := x.locateRows(k)
		if err != nil {
			return err
		}
		holder := k
		if source == x.member.memory.host {
			holder = x.f.Rank
		}
		x.copier.upload(source, of(k, holder), of(k, x.f.Rank), at)
	}
	x.last = x.copier.joinUploads(x.last)
	return nil
}

// poller is the optional part of an Exchange that saves the goroutine and the timer of a wait.
type poller interface {
	// HasArrived reports whether Await would return at once.
	HasArrived(item uint64, n int64) bool
}

// receive waits until other members' rows are in host memory, and returns their ranges.
func (x *forward) receive(ctx context.Context, item uint64, of func(member int) []shares.ByteRange) (others []shares.ByteRange, err error) {
	missing := tensor.Bytes(0)
	for k := range x.f.Shares {
		if k == x.f.Rank {
			continue
		}
		for _, part := range of(k) {
			others, missing = append(others, part), missing+part.Bytes
		}
	}
	if missing == 0 {
		return nil, nil
	}
	if inbox, canPoll := x.f.Exchange.(poller); canPoll && inbox.HasArrived(item, int64(missing)) {
		return others, nil
	}
	idle := x.watchIdle(ctx)
	if err := x.f.Exchange.Await(ctx, item, int64(missing)); err != nil {
		return nil, err
	}
	x.res.Waited += idle()
	return others, nil
}

// watchIdle returns a function that reports how long the device has been idle.
func (x *forward) watchIdle(ctx context.Context) func() time.Duration {
	if x.inline != nil {
		return stopwatch.Start().Elapsed
	}
	var since atomic.Pointer[stopwatch.Stopwatch]
	last := x.last.Event()
	x.watch.Go(func() {
		if x.member.session.Wait(ctx, last) == nil {
			since.Store(new(stopwatch.Start()))
		}
	})
	return func() time.Duration {
		if at := since.Load(); at != nil {
			return at.Elapsed()
		}
		return 0
	}
}

// attend does the attention behind an exchange of block i, group by group as keys arrive.
func (x *forward) attend(ctx context.Context, i, exchange int) error {
	b := &x.blocks[i]
	at := shares.Step{Exchange: exchange, Kind: shares.Heads}
	own := x.own
	if x.member.cfg.Heads {
		own = shares.Span{End: x.sized.Tokens}
	}
	var done []stage.Issued // by group that this member attends
	var mine []int
	ahead := 1 // groups that keep an asynchronous device busy while results are awaited
	if x.inline != nil {
		ahead = 0
	}
	for g := range b.groups {
		if x.member.cfg.Heads && x.owner(b, g) != x.f.Rank {
			continue
		}
		if err := x.awaitGroup(ctx, i, exchange, g, false); err != nil {
			return err
		}
		if err := x.step(ctx, i, at, g, own); err != nil {
			return err
		}
		done, mine = append(done, x.last), append(mine, g)
		if n := len(done) - 1 - ahead; n >= 0 && x.member.cfg.Heads {
			if err := x.returnResults(ctx, i, exchange, mine[n], done[n]); err != nil {
				return err
			}
		}
	}
	if !x.member.cfg.Heads {
		return nil
	}
	if n := len(done) - 1; n >= 0 && ahead > 0 {
		if err := x.returnResults(ctx, i, exchange, mine[n], done[n]); err != nil {
			return err
		}
	}
	for g := range b.groups {
		if x.owner(b, g) != x.f.Rank {
			if err := x.awaitGroup(ctx, i, exchange, g, true); err != nil {
				return err
			}
		}
	}
	return nil
}

// owner returns the member that attends a head group in the all-to-all. Members without tokens own
// none.
func (x *forward) owner(b *block, group int) int {
	groups := shares.Partition{Tokens: x.f.Shares, Heads: x.f.Heads}.Groups(b.groups)
	return slices.IndexFunc(groups, func(s shares.Span) bool { return s.First <= int64(group) && int64(group) < s.End })
}

// awaitGroup waits for the attention inputs of a head group or, if results is true, for its
// owner's results.
func (x *forward) awaitGroup(ctx context.Context, i, exchange, group int, results bool) error {
	b := &x.blocks[i]
	items := x.sized.Items(b.run)
	for n := range items {
		it := &items[n]
		if it.Needed != exchange || it.Group != group || it.Result != results || !x.member.cfg.Heads && !it.IsReceivedBy(x.own) {
			continue
		}
		if x.isInt8(it) {
			if err := x.receiveInt8(ctx, i, n, it); err != nil {
				return err
			}
			continue
		}
		from := func(sender, in int) []shares.ByteRange {
			return x.transferred(i, x.itemAt(in, b.run, n), x.f.Shares[sender])
		}
		if results { // all that is this member's comes from one
			from = func(sender, in int) []shares.ByteRange {
				if sender != x.owner(b, group) {
					return nil
				}
				return x.itemAt(in, b.run, n).Of(x.own)
			}
		}
		if err := x.await(ctx, x.itemNumber(i, n), x.windowOffset(i), from); err != nil {
			return err
		}
	}
	return nil
}

// windowOffset returns the offset of the window for block i.
func (x *forward) windowOffset(i int) tensor.Bytes {
	return tensor.Bytes((x.before+i)%2) * x.member.memory.block
}

// returnResults completes the all-to-all. It sends each member the attention results of its
// tokens, for a head group that this member owns.
func (x *forward) returnResults(ctx context.Context, i, exchange, group int, made stage.Issued) error {
	if err := x.ready(ctx, made); err != nil {
		return err
	}
	items := x.sized.Items(x.blocks[i].run)
	for n := range items {
		it := &items[n]
		if !it.Result || it.ProducedAt != exchange || it.Group != group {
			continue
		}
		for k, s := range x.f.Shares {
			switch {
			case k == x.f.Rank:
			case x.member.IsSharded():
				x.sendShard(made, i, n, s, k)
			default:
				x.send(made, x.itemNumber(i, n), x.windowOffset(i), it.Of(s), func(do func(int)) { do(k) })
			}
		}
	}
	x.endBatch()
	return nil
}
