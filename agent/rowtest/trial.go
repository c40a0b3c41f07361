// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rowtest

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// RoomError reports that there was not enough memory for the check.
type RoomError struct {
	Device engine.DeviceID
	Err    error
}

func (e *RoomError) Error() string {
	return fmt.Sprintf("%s had no memory for the batch-invariance check: %v", e.Device, e.Err)
}
func (e *RoomError) Unwrap() error { return e.Err }

// bench is memory for one pair. It takes no more than the stage will that has the product.
type bench struct {
	session engine.Session
	taken   []engine.Buffer
	numbers engine.Buffer // in host memory, repeated where more are needed
	inputs  map[string]engine.Buffer
	last    engine.Event
	dtype   tensor.DType
	choice  linear.Choice
	codes   tensor.DType // as in pair

	maxBytes tensor.Bytes                   // of device memory; 0: no limit
	onDevice map[engine.Buffer]tensor.Bytes // sizes of the device's buffers, including freed ones
}

// maxSampledRows limits the rows that are compared. They come from both ends, where kernels handle
// remainders, and from the middle.
const maxSampledRows = 384

// tryWithin computes a pair in at most maxBytes of device memory. It halves the whole product until that fits, and
// ignores the limit once the product cannot be halved. A pass then does not prove that the full size is bit-identical:
// see placement.ShardClass. A maxBytes of 0 means no limit.
func (t *Test) tryWithin(ctx context.Context, p pair, maxBytes tensor.Bytes) error {
	for {
		half, canHalve := p.halve()
		if maxBytes == 0 || !canHalve {
			return t.try(ctx, p, 0)
		}
		err := t.try(ctx, p, maxBytes)
		if _, isShort := errors.AsType[*RoomError](err); !isShort {
			return err
		}
		p = half
	}
}

// halvingUnit is a multiple of the rows that kernels compute together. Halving removes only its multiples, so the
// remainder at the end of a product stays the same.
const halvingUnit = 128

// halve returns the pair with about half of the whole product's rows or heads. It reports false unless that half is
// still twice the part.
func (p pair) halve() (pair, bool) {
	w := &p.whole
	if removed := w.rows / 2 / halvingUnit * halvingUnit; removed > 0 && w.rows-removed >= 2*p.part.rows {
		if w.mask == w.rows {
			w.mask -= removed
		}
		w.rows, p.firstRow = w.rows-removed, p.firstRow-removed
		return p, true
	}
	if groups := w.out / p.part.out / 2; w.op == graph.OpAttention && groups >= 2 {
		w.out, w.of = groups*p.part.out, groups*p.part.of
		return p, true
	}
	return p, false
}

// try computes a pair in at most maxBytes of device memory, or without a limit if that is 0.
func (t *Test) try(ctx context.Context, p pair, maxBytes tensor.Bytes) (err error) {
	b := &bench{
		session: t.session, dtype: p.dtype, choice: linear.Choice{Kernels: t.Kernels}, codes: p.codes, inputs: map[string]engine.Buffer{},
		maxBytes: maxBytes, onDevice: map[engine.Buffer]tensor.Bytes{},
	}
	defer func() {
		err = errors.Join(err, t.session.Wait(context.WithoutCancel(ctx), b.last)) // nothing uses them any more
		b.free(0)
	}()
	size := tensor.Bytes(b.dtype.Size())
	if b.numbers, err = b.take(t.session.HostBuffer, size*numbers); err != nil {
		return err
	}
	fill(b.numbers.Host(), b.dtype)
	run := b.linear
	width := p.part.out
	if p.whole.name == "" {
		run, width = b.attention, p.part.in*p.part.out
	}
	row, rows := size*tensor.Bytes(width), sample(p.part.rows)
	half := row * tensor.Bytes(len(rows))
	seen, err := b.take(t.session.HostBuffer, 2*half)
	if err != nil {
		return err
	}
	for k, of := range []product{p.whole, p.part} {
		kept := len(b.taken)
		y, wide, err := run(ctx, p, of)
		if err != nil {
			return err
		}
		first := tensor.Bytes(0)
		if k == 0 {
			first = size * tensor.Bytes(p.first)
		}
		for i, n := 0, 0; i < len(rows); i += n {
			for n = 1; wide == width && i+n < len(rows) && rows[i+n] == rows[i]+int64(n); { // neighbours in one copy
				n++
			}
			from := size*tensor.Bytes(wide)*tensor.Bytes(p.firstRow-p.start(of)+rows[i]) + first
			b.last = t.session.Copy(seen, tensor.Bytes(k)*half+tensor.Bytes(i)*row, y, from, tensor.Bytes(n)*row, b.last)
		}
		if err := t.session.Wait(ctx, b.last); err != nil {
			return err
		}
		b.free(kept)
	}
	for i := range rows {
		at := tensor.Bytes(i) * row
		if !bytes.Equal(seen.Host()[at:at+row], seen.Host()[half+at:half+at+row]) {
			e := &UnlikeError{Device: t.session.Device().ID, What: p.whole.describe(), Rows: p.part.rows, Of: p.whole.rows}
			if p.whole.name == "" {
				e.Heads, e.All = p.part.out, p.whole.out
			}
			return e
		}
	}
	return nil
}

// numbers is how many there are.
const numbers = 1 << 22

// sample are the rows of n that are compared.
func sample(n int64) (out []int64) {
	for i := range min(n, maxSampledRows) {
		switch third := int64(maxSampledRows / 3); {
		case n <= maxSampledRows || i < third:
			out = append(out, i)
		case i >= 2*third:
			out = append(out, n-maxSampledRows+i)
		default:
			out = append(out, third+(i-third)*(n-2*third)/third)
		}
	}
	return out
}

// fill makes numbers of both signs between a half and one.
func fill(to []byte, d tensor.DType) {
	random := rand.New(rand.NewPCG(1, 2))
	keep, set := uint64(0x807fffff807fffff), uint64(0x3f0000003f000000)
	if d == tensor.BF16 {
		keep, set = 0x807f807f807f807f, 0x3f003f003f003f00
	}
	if d == tensor.F16 { // Between 1/16 and 1/8, so that sums of products stay finite.
		keep, set = 0x83ff83ff83ff83ff, 0x2c002c002c002c00
	}
	for ; len(to) >= 8; to = to[8:] {
		binary.LittleEndian.PutUint64(to, random.Uint64()&keep|set)
	}
}

func (b *bench) take(from func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes) (engine.Buffer, error) {
	x, err := from(graph.Aligned(n))
	if errors.Is(err, engine.ErrNoMemory) {
		return nil, &RoomError{b.session.Device().ID, err}
	}
	if err != nil {
		return nil, fmt.Errorf("memory for the batch-invariance check: %w", err)
	}
	b.taken = append(b.taken, x)
	return x, nil
}

// takeOnDevice allocates device memory within maxBytes.
func (b *bench) takeOnDevice(n tensor.Bytes) (engine.Buffer, error) {
	total := graph.Aligned(n)
	for _, x := range b.taken {
		total += b.onDevice[x]
	}
	if b.maxBytes > 0 && total > b.maxBytes {
		return nil, &RoomError{b.session.Device().ID, fmt.Errorf("%w: it needs %v, and may use %v", engine.ErrNoMemory, total, b.maxBytes)}
	}
	x, err := b.take(b.session.Buffer, n)
	if err == nil {
		b.onDevice[x] = graph.Aligned(n)
	}
	return x, err
}

// free gives back all but what was taken first, and inputs. Nothing may use it.
func (b *bench) free(first int) {
	kept := b.taken[:first]
	for _, x := range b.taken[first:] {
		if first > 0 && slices.Contains(slices.Collect(maps.Values(b.inputs)), x) {
			kept = append(kept, x)
			continue
		}
		x.Free()
	}
	b.taken = kept
}

// filled is memory of the device with the numbers.
func (b *bench) filled(n tensor.Bytes) (engine.Buffer, error) {
	x, err := b.takeOnDevice(n)
	if err != nil {
		return nil, err
	}
	for at := tensor.Bytes(0); at < n; at += b.numbers.Bytes() {
		b.last = b.session.Copy(x, at, b.numbers, 0, min(n-at, b.numbers.Bytes()), b.last)
	}
	return x, nil
}

// input is memory of the device with rows of numbers, the same one for both parts of a pair.
func (b *bench) input(name string, shape tensor.Shape) (engine.Buffer, error) {
	if x := b.inputs[name]; x != nil {
		return x, nil
	}
	n, err := shape.Bytes(b.dtype)
	if err != nil {
		return nil, err
	}
	x, err := b.filled(n)
	if err != nil {
		return nil, err
	}
	b.inputs[name] = x
	return x, nil
}

// value is a value of a graph with a known shape.
func value(name string, shape ...int64) graph.Value {
	v := graph.Value{Name: name, Kind: graph.Compute}
	for _, n := range shape {
		v.Shape = append(v.Shape, graph.Int(n))
	}
	return v
}

// linear computes the last rows of p.whole by a part of its weight.
func (b *bench) linear(ctx context.Context, p pair, of product) (engine.Buffer, int64, error) {
	g := &graph.Graph{
		Values: []graph.Value{value("x", 1, of.rows, of.in), value("y", 1, of.rows, of.out)}, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
		Weights: []graph.Weight{{Name: "w", Shape: tensor.Shape{of.out, of.in}}},
		Nodes:   []graph.Node{{Op: graph.OpLinear, In: []graph.ValueID{0}, Out: []graph.ValueID{1}, Weights: []graph.WeightID{0}}},
	}
	size := tensor.Bytes(b.dtype.Size())
	first := tensor.Bytes(0)
	if of == p.part {
		first = tensor.Bytes(p.first)
	}
	weights := []engine.Weight{{Name: "w", DType: b.dtype, Shape: g.Weights[0].Shape, Offset: first * tensor.Bytes(of.in) * size}}
	if b.codes != tensor.Invalid {
		weights[0].DType, weights[0].Offset = b.codes, first*tensor.Bytes(b.codes.RowBytes(of.in))
	}
	if of.bias {
		g.Weights = append(g.Weights, graph.Weight{Name: "b", Shape: tensor.Shape{of.out}})
		g.Nodes[0].Weights = append(g.Nodes[0].Weights, 1)
		weights = append(weights, engine.Weight{Name: "b", DType: b.dtype, Shape: g.Weights[1].Shape, Offset: first * size})
		if b.cancels() { // behind the matrix
			weights[1].Offset += tensor.Bytes(p.whole.out*of.in) * size
		}
	}
	x, err := b.input("x", tensor.Shape{p.whole.rows, of.in})
	if err == nil && b.cancels() && of == p.whole {
		err = b.repeat(x, 0, x.Bytes(), cancellingRows(of.in, 1))
	}
	if err != nil {
		return nil, 0, err
	}
	before := p.start(of)
	bound := []engine.Binding{{Name: "x", Buffer: x, Offset: tensor.Bytes(before*of.in) * size}}
	if of.op != graph.OpLinear {
		more, err := b.lowRank(g, p, of)
		if err != nil {
			return nil, 0, err
		}
		bound = append(bound, more)
	}
	y, err := b.run(ctx, g, weights, bound...)
	return y, of.out, err
}

// lowRank makes g, a linear, half of a low-rank change of one, which takes another input: a strength
// or what is changed.
func (b *bench) lowRank(g *graph.Graph, p pair, of product) (engine.Binding, error) {
	n := &g.Nodes[0]
	n.Op, g.Inputs = of.op, append(g.Inputs, 2)
	if of.op == graph.OpLowRank {
		strength := value("strength", 1)
		strength.Kind = graph.F32
		g.Values, n.In, n.Attrs.Ranks = append(g.Values, strength), []graph.ValueID{0, 2}, []int{int(of.out)}
		x, err := b.input("strength", tensor.Shape{2})
		return engine.Binding{Name: "strength", Buffer: x}, err
	}
	g.Values, n.In = append(g.Values, value("changed", 1, of.rows, of.out)), []graph.ValueID{2, 0}
	x, err := b.equal("changed", tensor.Shape{p.whole.rows, p.whole.out})
	return engine.Binding{Name: "changed", Buffer: x}, err
}

// equal is memory of the device with one number everywhere: members have parts of its rows, and
// of its columns.
func (b *bench) equal(name string, shape tensor.Shape) (engine.Buffer, error) {
	if x := b.inputs[name]; x != nil {
		return x, nil
	}
	numbers := b.numbers
	defer func() { b.numbers = numbers }()
	var err error
	if b.numbers, err = b.take(b.session.HostBuffer, numbers.Bytes()/4); err != nil {
		return nil, err
	}
	for i := range b.numbers.Host() {
		b.numbers.Host()[i] = 0x3f
	}
	return b.input(name, shape)
}

// attention computes the last rows and the first heads of p.whole. All groups of heads have
// the same numbers.
func (b *bench) attention(ctx context.Context, p pair, of product) (engine.Buffer, int64, error) {
	w, groups := p.part, int(of.out/p.part.out) // w's heads are those of a group
	g := &graph.Graph{Values: []graph.Value{
		value("q", 1, of.rows, w.out, of.in), value("k", 1, of.keys, w.of, of.in), value("v", 1, of.keys, w.of, of.in), value("o", 1, of.rows, of.out, of.in),
	}, Inputs: []graph.ValueID{0, 1, 2}, Outputs: []graph.ValueID{3}}
	var bound []engine.Binding
	size := tensor.Bytes(b.dtype.Size())
	for i, rows := range []int64{p.whole.rows, of.keys, of.keys} {
		heads := []int64{w.out, w.of, w.of}[i]
		x, err := b.input(g.Values[i].Name, tensor.Shape{rows, heads, of.in})
		if err != nil {
			return nil, 0, err
		}
		bound = append(bound, engine.Binding{Name: g.Values[i].Name, Buffer: x})
	}
	bound[0].Offset = tensor.Bytes(p.start(of)*w.out*of.in) * size
	in := []graph.ValueID{0, 1, 2}
	for i := range in {
		if groups == 1 {
			break
		}
		like := g.Values[i]
		heads := []int64{of.out, of.of, of.of}[i]
		all := value("all "+like.Name, 1, like.Shape[1].Value, heads, of.in)
		g.Values = append(g.Values, all)
		in[i] = graph.ValueID(len(g.Values) - 1)
		join := graph.Node{Op: graph.OpConcat, Attrs: graph.Attrs{Axis: 2}, Out: []graph.ValueID{in[i]}}
		for range heads / like.Shape[2].Value {
			join.In = append(join.In, graph.ValueID(i))
		}
		g.Nodes = append(g.Nodes, join)
	}
	if of.mask > 0 {
		x, err := b.input("mask", tensor.Shape{p.whole.mask, of.keys})
		if err != nil {
			return nil, 0, err
		}
		g.Values = append(g.Values, value("mask", 1, of.mask, of.keys))
		in = append(in, graph.ValueID(len(g.Values)-1))
		g.Inputs = append(g.Inputs, in[3])
		bound = append(bound, engine.Binding{Name: "mask", Buffer: x, Offset: tensor.Bytes(min(p.start(of), p.whole.mask-of.mask)*of.keys) * size})
	}
	g.Nodes = append(g.Nodes, graph.Node{Op: graph.OpAttention, Attrs: graph.Attrs{Scale: of.scale}, In: in, Out: []graph.ValueID{3}})
	y, err := b.run(ctx, g, nil, bound...)
	return y, of.out * of.in, err
}

// run executes a graph of one output once, and gives that.
func (b *bench) run(ctx context.Context, g *graph.Graph, weights []engine.Weight, bound ...engine.Binding) (engine.Buffer, error) {
	s, err := graph.SpecialiseGraph("rows", g, nil, b.dtype)
	if err != nil {
		return nil, err
	}
	s = b.choice.Segment(s, func(w graph.WeightID) linear.Weight {
		return linear.Weight{DType: weights[w].DType, Product: quantised.InCodes}
	})
	prog, err := b.session.Compile(ctx, s)
	if err != nil {
		return nil, err
	}
	packed, err := b.takeOnDevice(prog.PackedBytes())
	if err != nil {
		return nil, err
	}
	if len(weights) > 0 {
		pack := b.pack
		if b.codes != tensor.Invalid {
			pack = b.packCodes
		}
		if err := pack(ctx, prog, packed, weights); err != nil {
			return nil, err
		}
	}
	out := &s.Values[s.Outputs[0]]
	y, yErr := b.takeOnDevice(out.Bytes)
	scratch, scratchErr := b.takeOnDevice(prog.Scratch())
	if err := errors.Join(yErr, scratchErr); err != nil {
		return nil, err
	}
	b.last = b.session.Run(prog, packed, 0, scratch, append(bound, engine.Binding{Name: out.Name, Buffer: y}), b.last)
	return y, nil
}

// pack lays made-up weights out. Only then there need be room for what is computed.
func (b *bench) pack(ctx context.Context, prog engine.Program, to engine.Buffer, weights []engine.Weight) error {
	n := tensor.Bytes(0)
	for _, w := range weights {
		size, err := w.Shape.Bytes(w.DType)
		if err != nil {
			return err
		}
		n = max(n, w.Offset+size)
	}
	raw, err := b.filled(n)
	if err == nil && b.cancels() {
		err = b.fillWeights(raw, weights)
	}
	if err != nil {
		return err
	}
	return b.packFrom(ctx, prog, to, raw, weights)
}

// packFrom packs weights from raw, and frees raw.
func (b *bench) packFrom(ctx context.Context, prog engine.Program, to, raw engine.Buffer, weights []engine.Weight) error {
	b.last = b.session.Pack(prog, to, 0, raw, weights, b.last)
	if err := b.session.Wait(ctx, b.last); err != nil {
		return err
	}
	b.taken = slices.DeleteFunc(b.taken, func(x engine.Buffer) bool { return x == raw })
	raw.Free()
	return nil
}
