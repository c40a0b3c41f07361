// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltx2

import (
	"fmt"

	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Rows of a block's table.
const (
	shift1, scale1, gate1 = 0, 1, 2 // for self-attention
	shift2, scale2, gate2 = 3, 4, 5 // for the feed-forward layer
	shift3, scale3, gate3 = 6, 7, 8 // for cross-attention to the text
)

// walk holds a stream's current values while a graph is built.
type walk struct {
	*stream
	b      *builder
	x      layers.Val
	at     layers.Val   // the noise level of each token
	table  []layers.Val // by rows of the block's table [levels,w]
	place  layers.Val   // of each token [tokens,axes]
	turned turned
}

// each gathers every token's row of a table [levels,w], giving [B·tokens,w].
func (w *walk) each(name string, table layers.Val) layers.Val {
	return w.b.take(name, w.at, table, graph.Product(graph.D("B"), w.tokens), graph.Int(w.width))
}

// alone reshapes x [B,tokens,w] into a batch of single tokens, so that each has its own modulation.
func (w *walk) alone(name string, x layers.Val) layers.Val {
	return w.b.Reshape(name, layers.Shape(graph.Product(graph.D("B"), w.tokens), graph.Int(1), graph.Int(w.width)), x)
}

// modulated computes normed·(1+scale)+shift.
func (w *walk) modulated(name string, normed, scale, shift layers.Val) layers.Val {
	name = w.tap + "." + name
	y := w.b.Like(graph.OpModulate, graph.Attrs{}, name+".tokens", w.alone(name+".x", normed), w.each(name+".scale", scale), w.each(name+".shift", shift))
	return w.b.Reshape(name, w.state.Shape, y)
}

// gated adds gate·y to the stream.
func (w *walk) gated(name string, fused bool, gate, y layers.Val) {
	name = w.tap + "." + name
	x := w.b.Like(graph.OpGatedAdd, graph.Attrs{Fused: fused}, name+".tokens", w.alone(name+".x", w.x), w.each(name+".gate", gate), w.alone(name+".y", y))
	w.x = w.b.Reshape(name, w.state.Shape, x)
}

// tables adds the stored table [k,w] to the noise levels' table [n,k·w], and splits the sum into its k rows.
func (w *walk) tables(name, weight string, k int64, of layers.Val) []layers.Val {
	sum := w.b.Like(graph.OpAdd, graph.Attrs{}, w.tap+"."+name, of, w.b.row(weight, k, w.width))
	if k == 1 {
		return []layers.Val{sum}
	}
	each := make([]graph.Expr, k)
	for i := range each {
		each[i] = graph.Int(w.width)
	}
	return w.b.split(sum, 1, w.tap+"."+name+".row", each...)
}

const blocks = "transformer_blocks.{i}."

func (p *parts) block(c constants) graph.Graph {
	b := newBuilder(c)
	v, a := &walk{stream: p.video, b: b}, &walk{stream: p.audio, b: b}
	for _, s := range []*walk{v, a} {
		s.x, s.at = b.Input(s.state), b.Input(s.stream.at)
		s.place = b.Input(s.places)
		s.turned = b.turn("rope."+map[*walk]string{v: "V", a: "U"}[s], s.place, s.tokens, s.axes, s.width, s.heads)
	}
	skips := b.split(b.Input(p.skips), 1, "skips", graph.Int(1), graph.Int(ring-1))
	links := b.split(b.Input(p.links), 1, "links", graph.Int(1), graph.Int(1))
	w := p.weights(b)
	for _, s := range []*walk{v, a} {
		s.table = s.tables("levels", blocks+s.prefix+"scale_shift_table", p.modulations(), b.Input(s.stream.table))
		p.attendSelf(s, skips[0], w)
		p.attendText(s, b.Input(s.text))
	}
	p.cross(b, v, a, links, w)
	for _, s := range []*walk{v, a} {
		y := s.modulated("mod2", b.plainNorm(s.tap+".norm2", s.x), s.table[scale2], s.table[shift2])
		b.Unbiased = s.unbiased
		y = b.forward(s.tap+".ff", blocks+s.prefix+"ff", s.width, y)
		b.Unbiased = false
		s.gated("out", true, s.table[gate2], y)
		b.Tap("block.{i}."+s.tap, graph.TapAsIs, s.x)
		b.Output(s.x)
	}
	b.Output(b.Concat("skips.next", 1, graph.Int(ring), skips[1], skips[0]))
	return b.Graph
}

// weighed holds the extra head features that implement a request's guide weights.
type weighed struct{ asking, asked, muted, listening layers.Val }

func (p *parts) weights(b *builder) weighed {
	n, g, s := graph.D("B"), graph.D("G"), p.video.tokens
	more := graph.Product(graph.Int(bias), g)
	of := func(v graph.Value, heads int64) layers.Val {
		h := graph.Int(heads)
		rows := b.numbers(fmt.Sprintf("weighed.%d", heads), 0, 2, g, n, s, h)
		x := b.take(v.Name+".heads", rows, b.Input(v), graph.Product(g, n, s, h), graph.Int(bias))
		return b.Reshape(v.Name+".each", layers.Shape(n, s, h, more), x)
	}
	u, h := p.audio.tokens, graph.Int(p.AudioHeads)
	ones := b.Cast("listening.ones", graph.Compute, b.numbers("ones", 1, -1, g, n, u, h, graph.Int(bias)))
	return weighed{of(p.asking, p.Heads), of(p.asked, p.Heads), of(p.muted, p.AudioHeads), b.Reshape("listening", layers.Shape(n, u, h, more), ones)}
}

// attendSelf builds a stream's self-attention.
func (p *parts) attendSelf(s *walk, skip layers.Val, w weighed) {
	b := s.b
	y := s.modulated("mod1", b.plainNorm(s.tap+".norm1", s.x), s.table[scale1], s.table[shift1])
	a := attention{weight: blocks + s.prefix + "attn1", name: s.tap + ".attn1", heads: s.heads, inner: s.width, gated: p.Gated, skips: true, skip: skip}
	q := side{x: y, tokens: s.tokens, width: s.width, turned: &s.turned}
	k := q
	if s.stream == p.video {
		a.weighed, q.more, k.more = true, w.asking, w.asked
	}
	s.gated("attended", true, s.table[gate1], b.attend(a, q, k))
}

// attendText builds a stream's cross-attention to the text.
func (p *parts) attendText(s *walk, text layers.Val) {
	b := s.b
	y := b.plainNorm(s.tap+".norm3", s.x)
	if p.TextModulated {
		prompt := s.tables("prompt.table", blocks+s.prefix+"prompt_scale_shift_table", 2, b.Input(s.prompt))
		text = b.Like(graph.OpModulate, graph.Attrs{}, s.tap+".text.now", text, prompt[1], prompt[0])
		y = s.modulated("mod3", y, s.table[scale3], s.table[shift3])
	}
	a := attention{weight: blocks + s.prefix + "attn2", name: s.tap + ".attn2", heads: s.heads, inner: s.width, gated: p.Gated}
	y = b.attend(a, side{x: y, tokens: s.tokens, width: s.width}, side{x: text, tokens: p.rows, width: s.width})
	if p.TextModulated {
		s.gated("told", false, s.table[gate3], y)
		return
	}
	s.x = b.Like(graph.OpAdd, graph.Attrs{}, s.tap+".told", s.x, y)
}

// cross builds attention from the video to the audio, then from the audio to the updated video. This follows
// ComfyUI of August 2026. Lightricks' code attends to the video before its update.
func (p *parts) cross(b *builder, v, a *walk, links []layers.Val, w weighed) {
	time := b.split(v.place, 1, "video.place", graph.Int(1), graph.Int(2))[0]
	when := b.turn("rope.XV", time, v.tokens, 1, a.width, a.heads)
	b.Tap("rope.XU.cos", graph.TapAsIs, a.turned.cos) // the audio's positions are the same as in self-attention
	b.Tap("rope.XU.sin", graph.TapAsIs, a.turned.sin)
	audioPart := b.plainNorm("audio.heard", a.x)
	tables, gates := map[*walk][]layers.Val{}, map[*walk]layers.Val{}
	for i, s := range []*walk{v, a} {
		tables[s], gates[s] = s.linked(b.Input(s.stream.cross), b.Input(s.hears), links[i])
	}
	link := func(name string, from, to *walk, q, kv side) {
		o := b.attend(attention{weight: blocks + name, name: name, heads: a.heads, inner: a.width, gated: p.Gated, weighed: to == a}, q, kv)
		to.x = b.Like(graph.OpGatedAdd, graph.Attrs{Fused: true}, to.tap+".heard."+from.tap, to.x, gates[to], o)
	}
	seen := func(name string, s *walk, normed layers.Val, first int, t *turned, more layers.Val) side {
		return side{x: s.modulated(name, normed, tables[s][first], tables[s][first+1]), tokens: s.tokens, width: s.width, turned: t, more: more}
	}
	link("audio_to_video_attn", a, v, seen("listens", v, b.plainNorm("video.hears.norm", v.x), 0, &when, 0), seen("is_heard", a, audioPart, 0, &a.turned, 0))
	link("video_to_audio_attn", v, a, seen("sees", a, audioPart, 2, &a.turned, w.listening), seen("is_seen", v, b.plainNorm("video.seen.norm", v.x), 2, &when, w.muted))
}

// linked returns a stream's modulation tables for attention between video and audio, and the gate of its result.
// The gate is 0 if the request disables that direction.
func (w *walk) linked(levels, gate, link layers.Val) ([]layers.Val, layers.Val) {
	b, width := w.b, w.width
	table := b.split(b.row(blocks+"scale_shift_table_a2v_ca_"+w.tap, 5, width), 1, w.tap+".linked", graph.Int(4*width), graph.Int(width))
	all := b.Like(graph.OpAdd, graph.Attrs{}, w.tap+".linked.levels", levels, table[0])
	each := b.split(all, 1, w.tap+".linked.row", graph.Int(width), graph.Int(width), graph.Int(width), graph.Int(width))
	open := b.Like(graph.OpAdd, graph.Attrs{}, w.tap+".linked.gate", gate, table[1])
	return each, b.Like(graph.OpMul, graph.Attrs{}, w.tap+".linked.open", open, link)
}

// tail projects both streams back to their latents and concatenates them.
func (p *parts) tail(c constants) graph.Graph {
	b := newBuilder(c)
	n := graph.D("B")
	var out []layers.Val
	for _, s := range []*walk{{stream: p.video, b: b}, {stream: p.audio, b: b}} {
		s.x, s.at = b.Input(s.state), b.Input(s.stream.at)
		e := b.Input(s.embedded)
		twice := b.Concat(s.tap+".embedded.twice", 1, graph.Int(2*s.width), e, e)
		table := s.tables("last", s.prefix+"scale_shift_table", 2, twice)
		x := s.modulated("modulated", b.Like(graph.OpLayerNorm, graph.Attrs{Eps: eps}, s.tap+".norm", s.x), table[1], table[0])
		if s.stream == p.video {
			out = append(out, p.seen(b, x))
			continue
		}
		out = append(out, p.audioLatent(b, x))
	}
	sizes := graph.Sum(graph.Product(graph.Int(p.Channels), p.video.tokens), graph.Product(graph.Int(soundFeatures), graph.D("Ta")))
	for i, e := range sizes.Args {
		out[i] = b.Reshape([]string{"video", "sound"}[i]+".packed", layers.Shape(n, graph.Int(1), e), out[i])
	}
	b.Output(b.Cast("out", graph.F32, b.Concat("packed", 2, sizes, out...)))
	return b.Graph
}

// seen returns the video's latent [B,C,S]. It is 0 for masked tokens.
func (p *parts) seen(b *builder, x layers.Val) layers.Val {
	x = b.Linear("proj_out", "proj_out", p.Channels, p.Hidden, x)
	x = b.Like(graph.OpMul, graph.Attrs{}, "proj_out.kept", x, b.Input(p.keep))
	b.Tap("proj_out", graph.TapAsIs, x)
	return b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, "video.latent", graph.Compute, layers.Shape(graph.D("B"), graph.Int(p.Channels), p.video.tokens), x)
}

// audioLatent returns the audio's latent [B,8,Ta,16], without the leading reference.
func (p *parts) audioLatent(b *builder, x layers.Val) layers.Val {
	n, steps := graph.D("B"), graph.D("Ta")
	x = b.Linear("audio_proj_out.all", "audio_proj_out", soundFeatures, p.AudioHidden, x)
	rest := graph.Diff(p.audio.tokens, graph.Sum(graph.D("R"), steps))
	x = b.split(x, 1, "audio_proj_out", graph.D("R"), steps, rest)[1]
	b.Tap("audio_proj_out", graph.TapAsIs, x)
	x = b.Reshape("sound.bins", layers.Shape(n, steps, graph.Int(soundChannels), graph.Int(soundBins)), x)
	return b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1, 3}}, "sound.latent", graph.Compute, p.sound.Shape, x)
}
