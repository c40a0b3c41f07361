// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// Latent is an image in the model's space.
type Latent struct {
	Values []float32
	Shape  tensor.Shape // as the model's Latent has it
}

// maxLatent bounds a latent: 64 channels of 8192x8192 pixels.
const maxLatent = 256 * tensor.MiB

// ReadLatent reads latent_tensor, such as [1,channels,height/8,width/8], of a file
// that ComfyUI's SaveLatent or `distorch run --save-latent` wrote.
func (m Model) ReadLatent(path string) (Latent, error) {
	f, err := safetensors.Open(path)
	if err != nil {
		return Latent{}, err
	}
	defer f.Close()
	l, err := m.readLatent(f)
	if err != nil {
		return Latent{}, fmt.Errorf("latent %s: %w", path, err)
	}
	return l, nil
}

// latentTensor is the tensor of a file that holds a latent.
const latentTensor = "latent_tensor"

func (m Model) readLatent(f *safetensors.File) (l Latent, err error) {
	const name = latentTensor
	channels := m.Latent.Channels
	t, ok := f.Lookup(name)
	switch {
	case !ok:
		return l, fmt.Errorf("tensor %s is missing; ComfyUI's SaveLatent and `distorch run --save-latent` write it", name)
	case len(t.Shape) != len(m.Latent.Shape(1, 1, 1)) || t.Shape[0] != 1 || t.Shape[1] != channels || t.Size == 0:
		return l, fmt.Errorf("tensor %s is %v: must be %s", name, t.Shape, m.Latent.ShapeFormula())
	case t.Size > maxLatent:
		return l, fmt.Errorf("tensor %s has %v, and the limit is %v", name, t.Size, maxLatent)
	}
	if l.Values, l.Shape, err = f.Float32s(name); err != nil {
		return l, err
	}
	m.Latent.FromVAE(1, l.Values)
	return l, nil
}

// readBeside reads a latent that stands beside the noise, of the picture's size, and
// where one is with it the channels made of its mask [1,1,height,width], or of a latent's
// cells [1,1,frames,height,width], 1 where it is to be repainted.
func (m Model) readBeside(f *safetensors.File, size tensor.Shape, masked bool) (l Latent, channels []float32, err error) {
	pixels := m.Latent.Pixels
	if l, err = m.readLatent(f); err != nil {
		return l, nil, err
	}
	h, w := Sides(size)
	if !l.Shape.Equal(size) {
		ownH, ownW := Sides(l.Shape)
		return l, nil, fmt.Errorf("tensor latent_tensor is %v, an image of %dx%d pixels needs %v; give --width %d --height %d%s", l.Shape, w*pixels, h*pixels, size, ownW*pixels, ownH*pixels, m.framesOf(l.Shape))
	}
	const name = "mask"
	want := tensor.Shape{1, 1, h * pixels, w * pixels}
	if m.Concat.LatentMask {
		want = size.Clone()
		want[1] = 1
	}
	t, ok := f.Lookup(name)
	switch masked = masked && m.Concat.Mask != nil; {
	case !masked && ok:
		return l, nil, fmt.Errorf("%s takes no mask, but the file has one; remove it", m.Variant)
	case !masked:
		return l, nil, nil
	case !ok:
		return l, nil, fmt.Errorf("%s takes a tensor mask %v, 1 where the image is to be repainted; the file has none", m.Variant, want)
	case !slices.Equal(t.Shape, want):
		return l, nil, fmt.Errorf("tensor mask is %v, an image of %dx%d pixels needs %v, 1 where it is to be repainted", t.Shape, w*pixels, h*pixels, want)
	}
	mask, _, err := f.Float32s(name)
	if err != nil {
		return l, nil, err
	}
	return l, m.Concat.Mask(mask, 1, int(h), int(w)), nil
}

// Sides are the height and width of a latent, in cells.
func Sides(s tensor.Shape) (height, width int64) { return s[len(s)-2], s[len(s)-1] }

// framesOf is the flag that asks for a latent as long as this one.
func (m Model) framesOf(s tensor.Shape) string {
	if m.Latent.Frames == 0 {
		return ""
	}
	return fmt.Sprintf(" --frames %d", (s[2]-1)*m.Latent.Frames+1)
}
