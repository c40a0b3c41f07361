// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

// Traits are what programs around a model's forwards ask of it.
//
// Inputs have the names that all families share: x and timestep come with every
// step, concat stands behind the channels of x, ref.K are reference latents,
// attention_mask is added to scores, guidance is a number for each request. What
// else a graph takes and Step does not name comes from text encoders.
type Traits struct {
	Latent Latent
	Step   Stepwise
	// Together are the shapes of the latents that are sampled with x, for a video of
	// so many frames: the inputs x.1, x.2, …. The graph's output is then [B,1,n], x and
	// they one after another. It is nil where x is alone.
	Together func(frames int) []tensor.Shape
	Heads    int64 // of attention, which tensor parallelism cuts
	// Shift is that of the noise levels unless a request says otherwise, Levels
	// the levels that the model was trained with.
	Shift      float64
	Levels     func(shift float64) *sampling.Levels
	Beside     Beside
	Given      []Given
	References References
	Experts    *Experts // of which this model may be one; nil: it makes pictures alone
	// Reversed says that diffusers' class of the model takes 1-sigma as its timestep and
	// gives the image less the noise, both the other way round than the graph.
	Reversed bool
	// Unguided says that guidance is 0 where a request does not say.
	Unguided bool
	// Unpadded says that the text is taken without the rows that an encoder's
	// attention_mask tells to be padding.
	Unpadded bool
	// Unread are inputs that golden cases and ComfyUI give since upstream's model takes
	// them, and that it makes no use of.
	Unread []string
	// AnyPooled is whether the model accepts the pooled vector y of any text encoder. The first
	// columns of a wider one count. Clients send zeros for an encoder that returns none.
	AnyPooled bool
	// ConnectedWidth is the width of text that has passed the family's text connectors, or
	// 0 if the family has none. See ConnectedText.
	ConnectedWidth int64
	// Prepares are methods of ComfyUI's class of the model that make its text ready once a
	// run. The graph does what they do, and the node pack's hand the text on.
	Prepares []string
	// Workload are words that a request means where it does not say them, beside those of
	// families.Workload or in their place.
	Workload   map[string]int64
	Companions Companions
	// UNetConfig is what of ComfyUI's dictionary of that name its detection may
	// take for granted of the family, and is otherwise in this model.
	UNetConfig map[string]int64
}

// Companions are the files that a ComfyUI loads beside the model: parts of their names,
// as ComfyUI's templates have them.
type Companions struct {
	Type     string   // of its loaders of text encoders; empty where those do not do
	Encoders []string // one to three
	VAE      string
	Rate     float64 // frames a second of what the model makes; 0: pictures
}

// Latent is what a model's x is in: its channels, and how a VAE's latents z
// become it, x = (z - Shift)·Scale, or (z - mean)/deviation where each channel has
// its own (ComfyUI comfy/latent_formats.py).
type Latent struct {
	Channels int64   `json:"channels"`
	Scale    float64 `json:"scale"`
	Shift    float64 `json:"shift"`
	Pixels   int64   `json:"pixels"` // of a cell, in each direction
	// Frames are those of a cell where x has a dimension of time, behind the
	// channels; the first frame is a cell alone. 0: x has none. 1: of pictures, which
	// have one frame.
	Frames int64 `json:"frames,omitempty"`
	// Means and Deviations are those of z's channels; none: all have Scale and Shift.
	Means      []float64 `json:"means,omitempty"`
	Deviations []float64 `json:"deviations,omitempty"`
}

// Shape is that of x for one picture, [1,channels,height,width] in whole cells, or
// [1,channels,frames,height,width].
func (l Latent) Shape(width, height, frames int) tensor.Shape {
	cells := func(n int, size int64) int64 { return (int64(n) + size - 1) / size }
	s := tensor.Shape{1, l.Channels, cells(height, l.Pixels), cells(width, l.Pixels)}
	if l.Frames > 0 {
		s = slices.Insert(s, 2, cells(max(1, frames), l.Frames))
	}
	return s
}

// Form is Shape in words.
func (l Latent) Form() string {
	time := ""
	switch {
	case l.Frames == 1:
		time = "1,"
	case l.Frames > 1:
		time = fmt.Sprintf("(frames+%d)/%d,", l.Frames-1, l.Frames)
	}
	return fmt.Sprintf("[1,%d,%sheight/%d,width/%[3]d]", l.Channels, time, l.Pixels)
}

// channel calls f for the values of each channel of n latents.
func (l Latent) channel(n int, z []float32, f func(c int, values []float32)) {
	size := len(z) / max(1, n*int(l.Channels))
	for i := range n * int(l.Channels) {
		f(i%int(l.Channels), z[i*size:(i+1)*size])
	}
}

// In maps z, n latents, to the model's space, in place. All-zero latents, which
// mean "none", stay zero.
func (l Latent) In(n int, z []float32) {
	zero := true
	for _, v := range z {
		zero = zero && v == 0
	}
	if zero {
		return
	}
	if len(l.Means) > 0 {
		l.channel(n, z, func(c int, z []float32) {
			mean, deviation := float32(l.Means[c]), float32(l.Deviations[c])
			for i, v := range z {
				z[i] = (v - mean) / deviation
			}
		})
		return
	}
	scale, shift := float32(l.Scale), float32(l.Shift)
	for i, v := range z {
		z[i] = (v - shift) * scale
	}
}

// Out maps x, n latents, back to what a VAE reads and ComfyUI shows, in place.
func (l Latent) Out(n int, x []float32) {
	if len(l.Means) > 0 {
		l.channel(n, x, func(c int, x []float32) {
			mean, deviation := float32(l.Means[c]), float32(l.Deviations[c])
			for i, v := range x {
				x[i] = float32(v*deviation) + mean
			}
		})
		return
	}
	scale, shift := float32(l.Scale), float32(l.Shift)
	for i, v := range x {
		x[i] = v/scale + shift
	}
}

// Beside is what a model takes beside the noise, as the input concat: an image's
// latent, and channels made of a mask.
type Beside struct {
	Channels int64 // of both; 0 for models that take none
	Latents  int64 // that follow each other in them; 0 is one
	// Mask makes the channels behind the image's, [n,…,h,w], of a mask of pixels
	// [n,1,height,width]. It is nil for models that take no mask.
	Mask func(mask []float32, n, h, w int) []float32
	// Cells says that the mask is of the latent's cells, [n,1,frames,h,w], and that its
	// channels stand before the last latent's, or Behind them.
	Cells, Behind bool
}

// Given is an input that is made of pictures or videos, and is neither of the others.
type Given struct {
	Name    string  // of the input
	Latents int64   // that its channels begin with, in the format of x
	Usual   float32 // what all of it is unless a request says otherwise; 0: requests say it
}

// References are latents of other pictures, as the inputs ref.0, ref.1, ….
type References struct {
	Most    int      // 0 for models that take none
	Methods []string // how they may be placed, by ComfyUI's names, in the order of the word ref_method
	// Asked says that upstream's model takes them only where a method is named.
	Asked bool
	// Other is the method that ComfyUI uses for a name that it does not know. If it is
	// empty, such names are refused.
	Other string
	// Unsupported are methods that ComfyUI implements for the model and the graph does not.
	Unsupported []string
}

// TextBehind is the word of a request that says how many rows of the text stand behind
// reference k, for models whose references stand among them.
func TextBehind(k int) string { return fmt.Sprintf("ref%d_text_behind", k) }

// Names are what files call a model's weights beside its own names for them.
type Names struct {
	// Diffusers says where every weight comes from in a file under diffusers'
	// names, without a prefix. Rows are always given.
	Diffusers map[string]Source
	// Parts are layers of LoRAs that are rows of a weight, without ".weight".
	Parts map[string]Slice
	// Shapes are those that files have of weights that are matrices to the graph.
	Shapes map[string]tensor.Shape
	// Widened is the layer that LoRAs make wider without saying so.
	Widened string
}
