// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

// Traits are the properties of a model that clients need to prepare and sample its forwards.
//
// All families use the same input names. x and timestep come with every step. concat is appended to the channels
// of x. ref.K are reference latents. attention_mask is added to the attention scores. guidance is one number per
// request. Any other input that Step does not name comes from text encoders.
type Traits struct {
	Latent Latent
	Step   StepInputs
	// JointLatents returns the shapes of the latents x.1, x.2 and so on that are sampled with x, for a video of this
	// many frames. The graph's output is then [B,1,n], the concatenation of x and these latents. It is nil if the
	// model samples only x.
	JointLatents func(frames int) []tensor.Shape
	Heads        int64 // attention heads, which tensor parallelism divides
	// Shift is the default shift of the noise levels. Levels returns the levels that the model was trained with.
	Shift        float64
	Levels       func(shift float64) *sampling.Levels
	Concat       ConcatInput
	VisualInputs []VisualInput
	References   References
	Experts      *Experts // the pair to which this model may belong, or nil
	// Reversed is set if diffusers' class of the model takes 1-sigma as its timestep and predicts the image minus
	// the noise. Both are the reverse of the graph.
	Reversed bool
	// Unguided is set if guidance defaults to 0.
	Unguided bool
	// Unpadded is set if the text must not contain the rows that the encoder's attention_mask marks as padding.
	Unpadded bool
	// IgnoredInputs lists inputs that the upstream model accepts but ignores. ComfyUI and the golden cases still pass
	// them.
	IgnoredInputs []string
	// AnyPooled is whether the model accepts the pooled vector y of any text encoder. The first
	// columns of a wider one count. Clients send zeros for an encoder that returns none.
	AnyPooled bool
	// ConnectedWidth is the width of text that has passed the family's text connectors, or
	// 0 if the family has none. See ConnectedText.
	ConnectedWidth int64
	// PrepareMethods lists the methods of ComfyUI's model class that preprocess the text once per run. The graph does
	// that work itself, so the node pack's versions pass the text through.
	PrepareMethods []string
	// Workload has default request parameters, which extend or override those of families.Workload.
	Workload   map[string]int64
	Companions Companions
	// UNetConfig has the entries of ComfyUI's unet_config in which this model differs from the values that
	// ComfyUI's detection assumes for the family.
	UNetConfig map[string]int64
}

// Companions identifies the files that ComfyUI loads with the model, by parts of their names in ComfyUI's
// templates.
type Companions struct {
	Type     string   // the type for ComfyUI's text encoder loaders; empty if they cannot be used
	Encoders []string // one to three
	VAE      string
	Rate     float64 // frames per second of the output; 0 for images
}

// Latent is the format of a model's x. A VAE's latent z becomes x = (z - Shift)·Scale, or (z - mean)/deviation if
// each channel has its own values (ComfyUI comfy/latent_formats.py).
type Latent struct {
	Channels int64   `json:"channels"`
	Scale    float64 `json:"scale"`
	Shift    float64 `json:"shift"`
	Pixels   int64   `json:"pixels"` // per cell, in each direction
	// Frames is the number of frames per cell, if x has a time axis after its channels. The first frame has a cell
	// of its own. It is 0 if x has no time axis, and 1 for image models whose x has a single frame.
	Frames int64 `json:"frames,omitempty"`
	// Means and Deviations have one value per channel of z. If they are empty, Scale and Shift apply.
	Means      []float64 `json:"means,omitempty"`
	Deviations []float64 `json:"deviations,omitempty"`
}

// Shape returns the shape of x for one image or video, rounded up to whole cells: [1,channels,height,width] or
// [1,channels,frames,height,width].
func (l Latent) Shape(width, height, frames int) tensor.Shape {
	cells := func(n int, size int64) int64 { return (int64(n) + size - 1) / size }
	s := tensor.Shape{1, l.Channels, cells(height, l.Pixels), cells(width, l.Pixels)}
	if l.Frames > 0 {
		s = slices.Insert(s, 2, cells(max(1, frames), l.Frames))
	}
	return s
}

// ShapeFormula returns Shape as a formula, for messages.
func (l Latent) ShapeFormula() string {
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

// FromVAE maps z, n latents, to the model's space, in place. All-zero latents, which
// mean "none", stay zero.
func (l Latent) FromVAE(n int, z []float32) {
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

// ToVAE maps x, n latents, back to the VAE's space, in place.
func (l Latent) ToVAE(n int, x []float32) {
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

// ConcatInput describes the input concat, which a model takes with the noise: an image's latent, and channels that are
// made from a mask.
type ConcatInput struct {
	Channels int64 // of latents and mask together; 0 if the model has no such input
	Latents  int64 // number of consecutive latents; 0 means 1
	// Mask converts a pixel mask [n,1,height,width] to the channels [n,…,h,w] that follow the image's. It is nil
	// if the model takes no mask.
	Mask func(mask []float32, n, h, w int) []float32
	// LatentMask is set if the mask has the latent's resolution, [n,1,frames,h,w]. Its channels then come before those
	// of the last latent, or after them if MaskLast is set.
	LatentMask, MaskLast bool
}

// VisualInput is an input that is made from images or videos, other than concat and the references.
type VisualInput struct {
	Name    string  // of the input
	Latents int64   // number of latents, in the format of x, with which its channels begin
	Default float32 // default value of every element; 0 if there is no default
}

// References describes the latents of reference images, which are the inputs ref.0, ref.1 and so on.
type References struct {
	Max     int      // maximum number; 0 if the model takes none
	Methods []string // ComfyUI's names for the ways to position them, indexed by the parameter ref_method
	// NeedsMethod is set if the upstream model uses references only when a method is named.
	NeedsMethod bool
	// Fallback is the method that ComfyUI uses for a name that it does not know. If it is
	// empty, such names are refused.
	Fallback string
	// Unsupported are methods that ComfyUI implements for the model and the graph does not.
	Unsupported []string
}

// TextAfterParam returns the name of the request parameter that counts the text rows after reference k. It is for
// models that interleave references with the text.
func TextAfterParam(k int) string { return fmt.Sprintf("ref%d_text_behind", k) }

// Names describes the other names that files use for a model's weights.
type Names struct {
	// Diffusers has the source of every weight in a file with diffusers' names, without a prefix. Every slice has
	// Rows set.
	Diffusers map[string]Source
	// Parts maps the LoRA layers that patch only some rows of a weight, by name without ".weight".
	Parts map[string]Slice
	// Shapes has the shapes in files of the weights that the graph treats as matrices.
	Shapes map[string]tensor.Shape
	// Widened is the layer that LoRAs may enlarge without declaring it.
	Widened string
}
