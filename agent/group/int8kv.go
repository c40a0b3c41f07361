// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"sync"

	"github.com/distorch/distorch/agent/group/kv8"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// With Config.Narrow, keys and values are transferred as int8, with one scale for each head of a
// row. A member also quantises its own rows, so the result does not depend on the partition.
// Quantisation runs in host memory, and a GPU gets its own rows back from there.

// isInt8 reports whether an item is transferred as int8.
func (x *forward) isInt8(it *shares.Item) bool {
	return x.member.cfg.Narrow && it.SupportsInt8()
}

// int8Offset returns the offset of the int8 area for block i.
func (x *forward) int8Offset(i int) tensor.Bytes {
	m := &x.member.memory
	return m.int8At + tensor.Bytes((x.before+i)%2)*shares.Int8Size(m.block)
}

// quantise converts own rows of an item of block i to int8 and returns their ranges.
func (x *forward) quantise(i int, it *shares.Item, rows []shares.ByteRange) []shares.ByteRange {
	out := make([]shares.ByteRange, len(rows))
	for k, s := range rows {
		out[k] = it.Int8Range(s)
		x.convert(i, it, s, kv8.Narrow, false)
	}
	return out
}

// rounders are the threads that round where another device computes; few are of use for less
// than minBytesPerThread bytes each.
const (
	quantiseThreads   = 4
	minBytesPerThread = 1 << 18
)

// convert quantises rows of an item of block i, or dequantises them if back is true. It uses
// several threads if the CPU is not the compute device.
func (x *forward) convert(i int, it *shares.Item, s shares.ByteRange, do func(dst, src []byte, wide, element int), back bool) {
	window, less := x.member.Window(), it.Int8Range(s)
	wide, narrow := window[x.windowOffset(i)+s.At:][:s.Bytes], window[x.int8Offset(i)+less.At:][:less.Bytes]
	parts := 1
	if x.copier != nil {
		parts = max(1, min(quantiseThreads, len(wide)/minBytesPerThread))
	}
	size := int(it.HeadWidth) * it.Element // of a head
	heads, step := len(wide)/size, len(narrow)/(len(wide)/size)
	var all sync.WaitGroup
	for p := range parts {
		from, to := heads*p/parts, heads*(p+1)/parts
		dst, src := narrow[from*step:to*step], wide[from*size:to*size]
		if back {
			dst, src = src, dst
		}
		if parts == 1 {
			do(dst, src, int(it.HeadWidth), it.Element)
			return
		}
		all.Go(func() { do(dst, src, int(it.HeadWidth), it.Element) })
	}
	all.Wait()
}

// sendInt8 sends own rows of item n of block i as int8, once they are computed.
func (x *forward) sendInt8(made stage.Issued, i, n int, it *shares.Item, rows []shares.ByteRange, to func(func(int))) {
	number := x.itemNumber(i, n)
	if x.copier == nil {
		x.send(made, number, x.int8Offset(i), x.quantise(i, it, rows), to)
		return
	}
	for _, s := range rows {
		done := make(chan struct{})
		x.quantised[number] = append(x.quantised[number], done)
		wide := shares.ByteRange{At: s.At + x.windowOffset(i), Bytes: s.Bytes}
		x.copier.copyOut(wide, made.Event(), func() {
			sent := x.quantise(i, it, []shares.ByteRange{s})[0]
			close(done)
			sent.At += x.int8Offset(i)
			to(func(member int) { x.f.Exchange.Send(member, Message{Item: number, ByteRange: sent}) })
		})
	}
}

// receiveInt8 waits for the other members' rows of item n of block i and dequantises them.
func (x *forward) receiveInt8(ctx context.Context, i, n int, it *shares.Item) error {
	_, err := x.receive(ctx, x.itemNumber(i, n), func(member int) (out []shares.ByteRange) {
		for _, s := range it.Of(x.f.Shares[member]) {
			out = append(out, it.Int8Range(s))
		}
		return out
	})
	if err != nil {
		return err
	}
	for member, own := range x.f.Shares {
		if member == x.f.Rank {
			continue
		}
		for _, s := range it.Of(own) {
			x.convert(i, it, s, kv8.Widen, true)
		}
	}
	if x.copier == nil {
		return nil
	}
	for _, done := range x.quantised[x.itemNumber(i, n)] {
		select {
		case <-done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	delete(x.quantised, x.itemNumber(i, n))
	var all []shares.ByteRange
	for _, own := range x.f.Shares {
		all = append(all, it.Of(own)...)
	}
	x.last = x.copier.copyIn(all, x.windowOffset(i), x.last)
	return nil
}
