// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltx2

import (
	"fmt"
	"math"

	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// made holds a graph's values under the names by which later graphs read them.
type made map[string]layers.Val

// head computes the streams, the tables of all noise levels and the text. outputs lists the values that the blocks
// and the tail read.
func (p *parts) head(c constants, outputs []graph.Value) graph.Graph {
	b, out := newBuilder(c), made{}
	one := graph.Int(1)
	columns := b.split(b.Input(p.tokens), 1, "video.columns", graph.Int(3), one, one)
	out[p.video.state.Name], out[p.audio.state.Name] = p.embedVideo(b, columns[1]), p.embedAudio(b)
	out[p.skips.Name] = b.Cast(p.skips.Name, graph.Compute, b.Input(p.skip))
	out[p.links.Name] = b.Cast(p.links.Name, graph.Compute, b.Input(p.linked))
	out[p.keep.Name] = b.Cast(p.keep.Name, graph.Compute, b.Reshape("keep.row", p.keep.Shape, columns[2]))
	p.weigh(b, out)
	p.read(b, out)
	for _, s := range []*stream{p.video, p.audio} {
		places := columns[0]
		if s == p.audio {
			places = b.Input(p.audioPositions)
		}
		out[s.places.Name] = b.Reshape(s.places.Name, s.places.Shape, places)
		out[s.at.Name] = b.Reshape(s.at.Name, s.at.Shape, b.Input(s.rows))
		p.times(b, s, out)
	}
	for _, v := range outputs {
		b.Output(out[v.Name])
	}
	return b.Graph
}

// embedVideo embeds the video stream. picture [S,1] flags the tokens of keyframes.
func (p *parts) embedVideo(b *builder, picture layers.Val) layers.Val {
	n, c, s := graph.D("B"), graph.Int(p.Channels), p.video.tokens
	x := b.Reshape("x.cells", layers.Shape(n, c, s), b.Cast("x.cast", graph.Compute, b.Input(p.x)))
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1}}, "x.tokens", graph.Compute, layers.Shape(n, s, c), x)
	x = b.Linear("video.patches", "patchify_proj", p.Hidden, p.Channels, x)
	b.Tap("patchify_proj", graph.TapAsIs, x)
	if p.Keyframes {
		const weight = "keyframes_abs_pos_embedding"
		mark := b.Table("mark", weight, b.numbers("zeros.video", 0, -1, s), 1, p.Hidden)
		mark = b.Like(graph.OpMul, graph.Attrs{}, "marks", mark, b.Cast("pictures", graph.Compute, picture))
		x = b.Like(graph.OpAdd, graph.Attrs{}, "video.marked", x, b.Reshape("marks.row", layers.Shape(graph.Int(1), s, graph.Int(p.Hidden)), mark))
	}
	return x
}

// embedAudio embeds the audio stream: the reference, then the audio. If both are absent, it is one step of silence.
func (p *parts) embedAudio(b *builder) layers.Val {
	n, steps, features := graph.D("B"), graph.D("Ta"), graph.Int(soundFeatures)
	x := b.Cast("sound.cast", graph.Compute, b.Input(p.sound))
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1, 3}}, "sound.steps", graph.Compute, layers.Shape(n, steps, graph.Int(soundChannels), graph.Int(soundBins)), x)
	x = b.Reshape("sound.tokens", layers.Shape(n, steps, features), x)
	audioPart, one := graph.Sum(graph.D("R"), steps), graph.Int(1)
	missing := graph.Diff(p.audio.tokens, audioPart)
	silence := b.Reshape("silence.step", layers.Shape(n, one, features), b.Cast("silence", graph.Compute, b.numbers("zeros.sound", 0, -1, n, features)))
	silence = b.split(silence, 1, "silence.part", missing, graph.Diff(one, missing))[0]
	x = b.Concat("audio.tokens.all", 1, p.audio.tokens, b.Cast("reference.cast", graph.Compute, b.Input(p.reference)), x, silence)
	x = b.Linear("audio.patches", "audio_patchify_proj", p.AudioHidden, soundFeatures, x)
	b.Tap("audio_patchify_proj", graph.TapAsIs, x)
	return x
}

// weigh computes the query and key features that apply guide weights and hide masked tokens.
func (p *parts) weigh(b *builder, out made) {
	parts := b.split(b.Input(p.guides), 2, "guides.parts", graph.Int(bias), graph.Int(bias), graph.Int(bias))
	for i, v := range []graph.Value{p.asking, p.asked, p.muted} {
		w := b.Reshape(v.Name+".rows", v.Shape, parts[i])
		if size := []int64{p.Hidden / p.Heads, 0, p.AudioHidden / p.AudioHeads}[i]; size > 0 { // attention divides by the square root of size
			w = b.Like(graph.OpScale, graph.Attrs{Factor: math.Sqrt(float64(size))}, v.Name+".scaled", w)
		}
		out[v.Name] = b.Cast(v.Name, graph.Compute, w)
	}
}

// adaln returns the modulation tables [n,k·w] for the noise levels [n], and the embedding that they are computed
// from.
func (p *parts) adaln(b *builder, name string, k, w int64, levels layers.Val) (table, embedded layers.Val) {
	const sinusoid = 256
	e := b.Sinusoid(name+".sinusoid", timeScale, levels, b.use(p.sinusoid))
	e = b.Linear(name+".first", name+".emb.timestep_embedder.linear_1", w, sinusoid, e)
	e = b.Linear(name+".embedded", name+".emb.timestep_embedder.linear_2", w, w, b.Like(graph.OpSiLU, graph.Attrs{}, name+".between", e))
	return b.Linear(name+".table", name+".linear", k*w, w, b.Like(graph.OpSiLU, graph.Attrs{}, name+".silu", e)), e
}

// times computes a stream's modulation tables.
func (p *parts) times(b *builder, s *stream, out made) {
	n, rest := graph.D("B"), graph.Diff(graph.Int(levels), graph.D("B"))
	times := b.Input(s.times)
	own := func(name string, k, w int64) layers.Val {
		table, e := p.adaln(b, name, k, w, times)
		if k == p.modulations() {
			out[s.embedded.Name] = e
		}
		b.Tap(name+".table", graph.TapAsIs, b.split(table, 0, name+".sample", n, rest)[0])
		return table
	}
	gate := "av_ca_a2v_gate_adaln_single"
	if s == p.audio {
		gate = "av_ca_v2a_gate_adaln_single"
	}
	out[s.table.Name] = own(s.prefix+"adaln_single", p.modulations(), s.width)
	out[s.cross.Name] = own("av_ca_"+s.tap+"_scale_shift_adaln_single", 4, s.width)
	out[s.hears.Name], _ = p.adaln(b, gate, 1, s.width, b.Input(s.gate))
	b.Tap(gate+".table", graph.TapAsIs, out[s.hears.Name])
	if p.TextModulated {
		highest := b.split(times, 0, s.tap+".highest", n, rest)[0]
		out[s.prompt.Name], _ = p.adaln(b, s.prefix+"prompt_adaln_single", 2, s.width, highest)
	}
}

// read computes the text of each stream.
func (p *parts) read(b *builder, out made) {
	x := b.Cast("context.cast", graph.Compute, b.Input(p.context))
	texts := []layers.Val{x, x}
	if p.Caption == 0 || p.Video.Layers == 0 {
		texts = b.split(x, 2, "context.parts", graph.Int(p.Video.reads(p.Hidden, p.Caption)), graph.Int(p.Audio.reads(p.AudioHidden, p.Caption)))
	}
	if p.Video.Layers > 0 {
		texts = p.connect(b, texts)
	}
	for i, s := range []*stream{p.video, p.audio} {
		v := texts[i]
		if p.Caption > 0 {
			name := s.prefix + "caption_projection"
			v = b.Linear(name+".first", name+".linear_1", s.width, p.Caption, v)
			v = b.Linear(name, name+".linear_2", s.width, s.width, b.Like(graph.OpGELUTanh, graph.Attrs{}, name+".between", v))
			b.Tap(name, graph.TapAsIs, v)
		}
		out[s.text.Name] = b.Reshape(s.text.Name, s.text.Shape, v)
	}
}

// reads returns the width of a stream's text before the transformer's own projection.
func (c Connector) reads(width, caption int64) int64 {
	switch {
	case c.Layers > 0:
		return c.Width
	case caption > 0:
		return caption
	}
	return width
}

// connect runs the connectors over the text of each stream and appends the connected text.
// A request has one of the two, and the other has no rows.
func (p *parts) connect(b *builder, given []layers.Val) []layers.Val {
	var texts []layers.Val
	for i, s := range []*stream{p.video, p.audio} {
		texts = append(texts, p.connector(b, s, given[i]))
	}
	n := graph.D("N")
	widths := layers.Shape(graph.Int(p.Video.Width), graph.Int(p.Audio.Width))
	both := b.Concat("text.both", 2, graph.Sum(widths...), texts...)
	shown := graph.IfGreater(n, graph.Int(0), graph.Int(16), graph.Int(0))
	rows := b.split(both, 1, "text.rows", shown, graph.Diff(n, graph.Sum(shown, shown)), shown)
	b.Tap("context.first_rows", graph.TapAsIs, rows[0])
	b.Tap("context.last_rows", graph.TapAsIs, rows[2])
	all := b.Concat("text.all", 1, p.rows, both, b.Cast("connected.cast", graph.Compute, b.Input(p.connected)))
	return b.split(all, 2, "text.parts", widths...)
}

// connector appends the registers to a text and runs self-attention over all rows.
func (p *parts) connector(b *builder, s *stream, x layers.Val) layers.Val {
	c, prefix := s.connector, s.tap+"_embeddings_connector."
	n, text, rows, width := graph.D("B"), graph.D("L"), graph.D("N"), graph.Int(s.connector.Width)
	which := b.numbers("registers", 0, 2, n, graph.CeilDiv(rows, graph.Int(registers)), graph.Int(registers))
	r := b.Table(prefix+"registers", prefix+"learnable_registers", which, registers, c.Width)
	r = b.split(b.Reshape(prefix+"registers.rows", layers.Shape(n, rows, width), r), 1, prefix+"behind", text, graph.Diff(rows, text))[1]
	x = b.Concat(prefix+"all", 1, rows, x, r)
	half := graph.Constant{ // positions in the text, scaled to -1..1
		Name: "rows", Recipe: graph.Numbers, Shape: layers.Shape(rows),
		Positions: []graph.Positions{{Grid: layers.Shape(rows), Axes: []int{0}, Minus: layers.Shape(graph.Int(textReach / 2)), Per: textReach / 2}},
	}
	t := b.turn(prefix+"turn", b.use(half), rows, 1, c.Width, c.Heads)
	for i := range c.Layers {
		weight := fmt.Sprintf("%stransformer_1d_blocks.%d.", prefix, i)
		y := side{x: b.plainNorm(weight+"norm1", x), tokens: rows, width: c.Width, turned: &t}
		x = b.Like(graph.OpAdd, graph.Attrs{}, weight+"x1", x, b.attend(attention{weight: weight + "attn1", name: weight + "attn1", heads: c.Heads, inner: c.Width, gated: c.Gated}, y, y))
		x = b.Like(graph.OpAdd, graph.Attrs{}, weight+"x2", x, b.forward(weight+"ff", weight+"ff", c.Width, b.plainNorm(weight+"norm2", x)))
	}
	return b.plainNorm(prefix+"out", x)
}
