// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltx2

import (
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// Model holds the hyper-parameters of an LTX-2 transformer (ComfyUI comfy/ldm/lightricks/av_model.py, diffusers
// transformer_ltx2.py). It has a video stream and an audio stream, which attend to each other in every block.
//
// The conditioning is context [B,L,…], the text encoder's output. For a model without connectors, it is the
// connectors' output. A model with connectors also accepts connected_context [B,P,…] instead, which is text that
// has already passed them. All other inputs are sent with every step, and the function inputs computes them.
type Model struct {
	Channels    int64 `json:"channels"`    // of the video's latent
	Hidden      int64 `json:"hidden"`      // width of the video's stream
	Heads       int64 `json:"heads"`       //
	AudioHidden int64 `json:"sound"`       // width of the audio stream
	AudioHeads  int64 `json:"sound_heads"` // heads of the audio's attention, and of attention between the streams
	Blocks      int64 `json:"blocks"`      //
	// TextModulated is set if the noise level modulates the text (2.3 and later).
	TextModulated bool `json:"text_modulated"`
	// Gated is set if attention has a gate for each head.
	Gated bool `json:"gated"`
	// Caption is the width of the text features if the transformer projects them itself (2.0), and 0 otherwise.
	Caption int64 `json:"caption"`
	// Unbiased is set if the video's feed-forward layers have no bias (2.5).
	Unbiased bool `json:"unbiased"`
	// Keyframes is set if keyframes, which encode a single image, have an embedding (2.5).
	Keyframes bool `json:"keyframes"`
	// Video and Audio convert the text encoder's output into each stream's text.
	Video Connector `json:"video_connector"`
	Audio Connector `json:"audio_connector"`
}

// Connector is a small transformer over the text (ComfyUI comfy/ldm/lightricks/embeddings_connector.py). A model
// without connectors has 0 Layers.
type Connector struct {
	Width  int64 `json:"width"`
	Heads  int64 `json:"heads"`
	Layers int64 `json:"layers"`
	Gated  bool  `json:"gated"`
}

const (
	cell      = 32 // pixels of a latent cell in each direction
	frames    = 8  // video frames per latent frame
	theta     = 10000
	timeScale = 1000
	eps       = 1e-6
	epsHeads  = 1e-5 // of the norms of queries and keys
	wider     = 4    // expansion factor of a feed-forward layer

	soundChannels, soundBins = 8, 16
	soundFeatures            = soundChannels * soundBins

	registers = 128  // learned rows that a connector appends to the text
	textRows  = 1024 // minimum length of the text with registers
	textReach = 4096 // positions that a connector was trained with

	// levels is the maximum number of distinct noise levels in one forward. The first ones are each sample's
	// highest.
	levels = 16
	// ring is the number of consecutive blocks that a request can address individually.
	ring = 128
	// bias is the number of extra query and key features in a request with guide weights.
	bias = 8
)

// Arch returns "ltx2".
func (f Model) Arch() string { return name }

// stream holds the values of the video or the audio that all graphs share.
type stream struct {
	prefix       string // of weights
	tap          string // suffix in the names of intermediate values
	width, heads int64
	axes         int64 // number of position axes
	tokens       graph.Expr
	connector    Connector
	unbiased     bool

	times, rows, gate                            graph.Value // inputs
	state, table, embedded, prompt, cross, hears graph.Value // all but state pass between stages unchanged. hears gates attention to the other stream.
	text, at, places                             graph.Value
}

// parts holds the values and constants that the graphs of one model share.
type parts struct {
	Model
	video, audio               *stream
	rows                       graph.Expr // text length in the blocks
	x, sound, reference        graph.Value
	tokens, audioPositions     graph.Value // the video's positions and flags, and the audio's positions
	context, connected         graph.Value
	linked, links              graph.Value
	guides, skip, skips        graph.Value
	keep, asking, asked, muted graph.Value
	sinusoid                   graph.Constant
}

func value(kind graph.Kind, name string, s ...graph.Expr) graph.Value {
	return graph.Value{Name: name, Kind: kind, Shape: s}
}

// given returns an input that is sent with every step.
func given(name string, s ...graph.Expr) graph.Value {
	v := value(graph.F32, name, s...)
	v.PerStep = true
	return v
}

func (f Model) stream(p *parts, prefix, tap string, width, heads, axes int64, tokens graph.Expr, c Connector) *stream {
	b, n, w := graph.D("B"), graph.Int(levels), func(k int64) graph.Expr { return graph.Int(k * width) }
	inner := func(name string, s ...graph.Expr) graph.Value { return value(graph.Compute, tap+"."+name, s...) }
	return &stream{
		prefix: prefix, tap: tap, width: width, heads: heads, axes: axes, tokens: tokens, connector: c,
		times: given(tap+".times", n), rows: given(tap+".rows", graph.Product(b, tokens)), gate: given(tap+".gate", b),
		state: inner("stream", b, tokens, w(1)), table: inner("table", n, w(f.modulations())), embedded: inner("embedded", n, w(1)),
		prompt: inner("prompt", b, w(2)), cross: inner("cross", n, w(4)), hears: inner("hears", b, w(1)),
		text: inner("text", b, p.rows, w(1)), at: value(graph.F32, tap+".at", graph.Product(b, tokens)), places: value(graph.F32, tap+".places", tokens, graph.Int(axes)),
	}
}

// modulations returns the number of rows in a block's table.
func (f Model) modulations() int64 {
	if f.TextModulated {
		return 9
	}
	return 6
}

// textWidth returns the width of context: the encoder's features, or the connectors'.
func (f Model) textWidth() int64 {
	if f.Video.Layers > 0 && f.Caption > 0 {
		return f.Video.Width // which both connectors read
	}
	return f.connectedWidth()
}

// connectedWidth returns the width of the text after the connectors, both streams together.
func (f Model) connectedWidth() int64 {
	if f.Caption > 0 {
		return 2 * f.Caption
	}
	return f.Hidden + f.AudioHidden
}

func (f Model) shared() *parts {
	b, s, one := graph.D("B"), graph.D("S"), graph.Int(1)
	p := &parts{Model: f, rows: graph.D("L"), sinusoid: layers.Frequencies()}
	if f.Video.Layers > 0 {
		p.rows = graph.Sum(graph.D("N"), graph.D("P"))
		p.connected = value(graph.F32, arch.ConnectedText, b, graph.D("P"), graph.Int(f.Video.Width+f.Audio.Width))
	}
	p.video = f.stream(p, "", "video", f.Hidden, f.Heads, 3, s, f.Video)
	p.audio = f.stream(p, "audio_", "audio", f.AudioHidden, f.AudioHeads, 1, graph.D("U"), f.Audio)
	p.video.unbiased = f.Unbiased
	p.x = given("x", b, graph.Int(f.Channels), graph.D("T"), graph.D("h"), graph.D("w"))
	p.sound = given("x.1", b, graph.Int(soundChannels), graph.D("Ta"), graph.Int(soundBins))
	p.reference = given("ref_audio.tokens", b, graph.D("R"), graph.Int(soundFeatures))
	p.tokens, p.audioPositions = given("video.tokens", s, graph.Int(marks)), given("audio.tokens", graph.D("U"), one)
	p.context = value(graph.F32, "context", b, graph.D("L"), graph.Int(f.textWidth()))
	p.linked, p.links = given("linked", one, graph.Int(2)), value(graph.Compute, "links", one, graph.Int(2))
	p.guides = given("guides", graph.D("G"), s, graph.Int(3*bias))
	p.skip = given("skip", graph.D("Z"), graph.Int(ring), graph.Int(2))
	p.skips = value(graph.Compute, "skips", p.skip.Shape...)
	p.keep = value(graph.Compute, "keep", one, s, one)
	weigh := func(name string) graph.Value {
		return value(graph.Compute, name, graph.Product(graph.D("G"), s), graph.Int(bias))
	}
	p.asking, p.asked, p.muted = weigh("asking"), weigh("asked"), weigh("muted")
	return p
}

// marks is the number of columns of video.tokens: time, row, column, a keyframe flag, and a flag that is 0 for
// masked tokens.
const marks = 5

// maxBatch is the maximum number of samples in a forward.
const maxBatch = 8

func (f Model) dims() []graph.Dim {
	audioPart := graph.Sum(graph.D("R"), graph.D("Ta"))
	steps := graph.Product(graph.Int(frames), graph.D("T")) // one audio step per video frame, at 25 per second
	text := []graph.Dim{{Name: "L", Min: 1, Max: 8192, Request: "text_tokens", Unit: 1}}
	// N counts the rows that pass the connectors: the text and the appended registers.
	padded := graph.Product(graph.Int(registers), graph.CeilDiv(graph.Max(graph.D("L"), graph.Int(textRows)), graph.Int(registers)))
	if f.Video.Layers > 0 {
		zero := graph.Int(0)
		text[0].Min = 0
		text = append(text, graph.Dim{Name: "P", Max: 8192, Request: "connected_tokens", Unit: 1})
		padded = graph.IfGreater(graph.D("L"), zero, padded, graph.IfGreater(graph.D("P"), zero, zero, padded))
	}
	return slices.Concat([]graph.Dim{{Name: "B", Min: 1, Max: maxBatch, Request: "batch", Unit: 1}}, text, []graph.Dim{
		{Name: "T", Min: 1, Max: 256, Request: "frames", Unit: frames},
		{Name: "h", Min: 1, Max: 256, Request: "height", Unit: cell},
		{Name: "w", Min: 1, Max: 256, Request: "width", Unit: cell},
		{Name: "Ta", Max: 4096, Request: "sound_steps", Unit: 1, Default: &steps},
		{Name: "R", Max: 4096, Request: "reference_steps", Unit: 1},
		{Name: "G", Max: 1, Request: "guides", Unit: 1},
		{Name: "Z", Max: 1, Request: "skipped_attention", Unit: 1},
		layers.Derived("S", graph.Product(graph.D("T"), graph.D("h"), graph.D("w"))),
		layers.Derived("U", graph.Max(audioPart, graph.Int(1))), // a video without audio has one silent step
		layers.Derived("N", padded),
	})
}

// Build returns the model's computation graph.
func (f Model) Build(arch.Options) *graph.Model {
	p := f.shared()
	v, a := p.video, p.audio
	n := graph.Sum(graph.Product(graph.Int(f.Channels), graph.D("S")), graph.Product(graph.Int(soundFeatures), graph.D("Ta")))
	m := &graph.Model{
		Arch: name,
		Dims: f.dims(),
		Inputs: []graph.Value{
			p.x, p.sound, p.reference, p.context, v.times, v.rows, v.gate, p.tokens, a.times, a.rows, a.gate, p.audioPositions, p.linked, p.guides, p.skip,
		},
		Output: value(graph.F32, "out", graph.D("B"), graph.Int(1), n),
		Travel: []graph.Value{p.links, p.keep, p.asking, p.asked, p.muted},
	}
	if f.Video.Layers > 0 {
		m.Inputs = append(m.Inputs, p.connected)
	}
	for _, s := range []*stream{v, a} {
		m.Travel = append(m.Travel, s.table, s.embedded, s.cross, s.hears, s.text, s.at, s.places)
		if f.TextModulated {
			m.Travel = append(m.Travel, s.prompt)
		}
	}
	c := constants{}
	state := []graph.Value{v.state, a.state, p.skips}
	m.Head = p.head(c, append(state[:3:3], m.Travel...))
	m.Runs = []graph.Run{{Name: "transformer_blocks", Count: f.Blocks, Block: p.block(c), State: state}}
	m.Tail = p.tail(c)
	for _, name := range arch.SortedKeys(c) {
		m.Constants = append(m.Constants, c[name])
	}
	return layers.Finish(m)
}
