// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// The dimensions of the causal variant, in latent frames.
const (
	sinkDim     = "sink"      // first frames, which are never evicted
	windowDim   = "window"    // latest frames
	heldDim     = "held"      // cached frames that this forward reads
	heldSinkDim = "held_sink" // cached frames of the sink that this forward reads
)

// AsCausal returns the causal model with the same weights.
func (f Model) AsCausal() (arch.Params, error) {
	f.Causal = true
	if err := f.refuseCausal(); err != nil {
		return nil, err
	}
	return f, nil
}

// refuseCausal returns an error if a causal model has inputs other than the latent and the text.
func (f Model) refuseCausal() error {
	if !f.Causal || f.Concat+f.Image+f.Reference+f.Camera+f.Control == 0 && !f.framewise() {
		return nil
	}
	f.Causal = false
	return arch.Unsupported("variant", "%s cannot run as a causal model (causal_ar); use a causal model that is based on WAN 2.1 text to video", f.variant())
}

func causalDims() []graph.Dim {
	capacity, past := graph.Sum(graph.D(sinkDim), graph.D(windowDim)), graph.D(graph.PastDim)
	return []graph.Dim{
		{Name: sinkDim, Max: graph.MaxSink, Request: sinkDim, Unit: 1},
		{Name: windowDim, Max: graph.MaxWindow, Request: windowDim, Unit: 1},
		{Name: graph.PastDim, Max: graph.MaxSink + graph.MaxWindow, Default: &capacity},
		layers.CacheCount(),
		layers.Derived(heldDim, graph.Min(past, capacity)),
		layers.Derived(heldSinkDim, graph.Min(past, graph.D(sinkDim))),
	}
}

// caches returns the caches of self-attention, in the order of their outputs. Keys are rotated to their
// absolute positions. Every forward replaces the sink's frames in keys, so sinkKeys has the originals.
func caches() (sinkKeys, keys, values graph.Cache) {
	cache := func(name string, last graph.Expr) graph.Cache {
		return graph.Cache{Name: name, First: graph.D(sinkDim), Last: last, Chunk: graph.D("T")}
	}
	return cache("sink_keys", graph.Int(0)), cache("keys", graph.D(windowDim)), cache("values", graph.D(windowDim))
}

// causalRun returns the blocks of the causal variant.
func (p parts) causalRun() graph.Run {
	b := &layers.Builder{}
	x := b.Input(p.stream)
	x = p.block(b, 0, x, p.view(b))
	b.Graph.Outputs = append([]layers.Val{x}, b.Graph.Outputs...) // the state precedes the caches
	sinkKeys, keys, values := caches()
	return graph.Run{Name: "blocks", Count: p.Blocks, Block: b.Graph, State: []graph.Value{p.stream}, Caches: []graph.Cache{sinkKeys, keys, values}}
}

// attendCached returns the self-attention of a chunk to the cached frames and to itself, and adds the caches
// to the block's outputs. cos and sin are the rotary tables of a chunk at frame 0.
func (p parts) attendCached(b *layers.Builder, q, k, v, cos, sin layers.Val) layers.Val {
	sinkKeys, keys, values := caches()
	held, heldSink := graph.D(heldDim), graph.D(heldSinkDim)
	read := func(c graph.Cache, frames graph.Expr) layers.Val {
		return b.Input(layers.Inner(c.PastName(), graph.D("B"), tokensOf(frames), graph.Int(p.Heads), graph.Int(p.headSize())))
	}
	write := func(c graph.Cache, frames graph.Expr, pieces ...layers.Val) layers.Val {
		all := b.Concat(c.AllName(), 1, tokensOf(graph.Sum(frames, c.Chunk)), pieces...)
		b.Output(all)
		return all
	}

	start, evicted := p.readOffsets(b)
	at := p.shiftTable(b, rotation{cos, sin}, start)
	q = b.Like(graph.OpRoPE, graph.Attrs{}, "q.rotated", q, at.cos, at.sin)
	k = b.Like(graph.OpRoPE, graph.Attrs{}, "k.rotated", k, at.cos, at.sin)

	// The sink moves forward by the number of evicted frames, so that it sits directly before the window and
	// no distance exceeds the trained range.
	sink := read(sinkKeys, heldSink)
	write(sinkKeys, heldSink, sink, k)
	moved := p.rotateAll(b, "sink_keys.moved", graph.Attrs{}, sink, evicted)
	window := b.Split(read(keys, held), 1, []string{"keys.replaced", "keys.window"}, tokensOf(heldSink), tokensOf(graph.Diff(held, heldSink)))[1]
	return b.Attention(q, write(keys, held, moved, window, k), write(values, held, read(values, held), v))
}
