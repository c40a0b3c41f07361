// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"context"
	"time"

	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// MeasureStateCodec compares the state codec with a block of WAN 14B, on one core of the native engine.
// It takes the work of one of two members, which encodes one tile and decodes two for each tile that it
// computes. The block has one tile of tokens and a short text, so the codec's share of a video is lower.
func MeasureStateCodec(ctx context.Context, _ *harness.Options, r *harness.Report) error {
	const width, bits, rounds = 5120, 3, 3
	m, err := synthetic.PublishedGraph("wan2.1-14b")
	if err != nil {
		return err
	}
	dims, err := m.Request(map[string]int64{"batch": 1, "text_tokens": 16, "width": 256, "height": 256, "frames": 1})
	if err != nil {
		return err
	}
	e, err := native.New(native.Config{ISA: harness.BestISA(), Threads: 1})
	if err != nil {
		return err
	}
	var sides []harness.Side
	for _, model := range []*graph.Model{m, buildMemberCodec(width, bits)} {
		p, err := graph.Specialise(model, dims, tensor.BF16)
		if err != nil {
			return err
		}
		b, err := blockOf(ctx, e, native.CPU, p, 0)
		if err != nil {
			return err
		}
		defer b.close()
		if err := b.fillRandomly(); err != nil {
			return err
		}
		sides, dims = append(sides, b.forward), graph.Dims{}
	}
	times, err := harness.Alternate(ctx, rounds, sides...)
	if err != nil {
		return err
	}
	r.Figure("encoding and decoding, as a share of a block's time at WAN 14B's width", harness.MedianRatio(times[0], times[1]), harness.Target{Want: 0.03, IsMax: true},
		"%v to encode one tile and decode two at %d bits, %s for the block on one tile", harness.Median(times[1]).Round(10*time.Microsecond), bits, harness.Seconds(harness.Median(times[0])))
	return nil
}

// buildMemberCodec returns a model whose only block encodes one tile, and decodes it onto two copies.
func buildMemberCodec(width int64, bits int) *graph.Model {
	var g graph.Graph
	addValue := func(name string, rows, columns int64) graph.ValueID {
		g.Values = append(g.Values, graph.Value{Name: name, Kind: graph.F32, Shape: []graph.Expr{graph.Int(1), graph.Int(rows), graph.Int(columns)}})
		return graph.ValueID(len(g.Values) - 1)
	}
	addTile := func(name string) graph.ValueID { return addValue(name, graph.StateTileRows, width) }
	addNode := func(op graph.Op, out graph.ValueID, in ...graph.ValueID) graph.ValueID {
		g.Nodes = append(g.Nodes, graph.Node{Op: op, In: in, Out: []graph.ValueID{out}, Attrs: graph.Attrs{Bits: bits}})
		return out
	}
	own, peer, x := addTile("own"), addTile("peer"), addTile("x")
	codes := addNode(graph.OpStateEncode, addValue("codes", 1, graph.StateTileWords(width, bits)), x, own)
	g.Inputs = []graph.ValueID{own, peer, x}
	g.Outputs = []graph.ValueID{
		addNode(graph.OpStateDecode, addTile("new_own"), codes, own),
		addNode(graph.OpStateDecode, addTile("new_peer"), codes, peer),
	}
	return &graph.Model{
		Arch: "codec", OpSet: graph.StateOpSet, Output: graph.Value{Name: "none", Shape: []graph.Expr{graph.Int(1)}},
		Runs: []graph.Run{{Name: "blocks", Count: 1, Block: g, State: []graph.Value{g.Values[own], g.Values[peer]}}},
	}
}

// fillRandomly gives the block random inputs and weights, without a checkpoint. The packed weights are
// written directly, because their order does not affect the time.
func (b *block) fillRandomly() (err error) {
	for i, id := range b.segment.Inputs {
		if v := &b.segment.Values[id]; !b.chooses(id) {
			if err := repeatRandomValues(b.bindings[i].Buffer.Host(), v.Name, v.DType, 1); err != nil {
				return err
			}
		}
	}
	if b.weights, err = b.session.Buffer(b.program.PackedBytes()); err != nil {
		return err
	}
	return repeatRandomValues(b.weights.Host(), "weights", b.segment.Compute, 0.02)
}

// repeatRandomValues fills dst with values between −limit and limit. Their period is prime, so rows differ.
func repeatRandomValues(dst []byte, name string, d tensor.DType, limit float32) error {
	values, key := make([]float32, 65521), weights.Stream(name, weights.Seed)
	for i := range values {
		values[i] = limit * weights.Uniform(weights.Mix(key, uint64(i)))
	}
	period := make([]byte, len(values)*d.Size())
	if err := tensor.PutFloats(period, values, d); err != nil {
		return err
	}
	for len(dst) > 0 {
		dst = dst[copy(dst, period):]
	}
	return nil
}
