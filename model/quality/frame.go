// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"bytes"
	"fmt"
	"image"
	"image/color"
	"image/jpeg"

	"github.com/distorch/distorch/model/compare"
	"github.com/distorch/distorch/model/tensor"
)

const (
	// DifferenceGain amplifies the image of a difference, which would otherwise look black.
	DifferenceGain = 8

	maxPreviewPixels = 1024      // of the longer side
	maxPreviewBytes  = 192 << 10 // three of them in base64 fit into one record of etcd
	previewQuality   = 90
)

// Frame is an 8-bit RGB image.
type Frame struct {
	Width, Height int
	Pixels        []byte // [3,Height,Width]
}

// NewFrame converts an image.
func NewFrame(img image.Image) Frame {
	bounds := img.Bounds()
	plane := bounds.Dx() * bounds.Dy()
	f := Frame{bounds.Dx(), bounds.Dy(), make([]byte, 3*plane)}
	for i := range plane {
		r, g, b, _ := img.At(bounds.Min.X+i%f.Width, bounds.Min.Y+i/f.Width).RGBA()
		f.Pixels[i], f.Pixels[plane+i], f.Pixels[2*plane+i] = byte(r>>8), byte(g>>8), byte(b>>8)
	}
	return f
}

func (f Frame) tensor() compare.Tensor {
	return compare.Tensor{
		Name: "the frame", DType: tensor.U8, Shape: tensor.Shape{3, int64(f.Height), int64(f.Width)}, Peak: 255, Planes: true,
		Read: func(dst []byte, offset int64) error {
			_, err := bytes.NewReader(f.Pixels).ReadAt(dst, offset)
			return err
		},
	}
}

// Image returns the frame at its full size.
func (f Frame) Image() image.Image { return f.shrink(1) }

// shrink averages squares of factor×factor pixels (a box filter).
func (f Frame) shrink(factor int) *image.RGBA {
	out := image.NewRGBA(image.Rect(0, 0, (f.Width+factor-1)/factor, (f.Height+factor-1)/factor))
	mean := func(channel, left, top int) uint8 {
		sum, n := 0, 0
		for y := top; y < min(top+factor, f.Height); y++ {
			for x := left; x < min(left+factor, f.Width); x++ {
				sum, n = sum+int(f.Pixels[(channel*f.Height+y)*f.Width+x]), n+1
			}
		}
		return uint8((sum + n/2) / n)
	}
	for y := 0; y < f.Height; y += factor {
		for x := 0; x < f.Width; x += factor {
			out.SetRGBA(x/factor, y/factor, color.RGBA{R: mean(0, x, y), G: mean(1, x, y), B: mean(2, x, y), A: 255})
		}
	}
	return out
}

// Difference returns the absolute difference of two frames of one size, times DifferenceGain.
func (p FramePair) Difference() Frame {
	out := Frame{p.Exact.Width, p.Exact.Height, make([]byte, len(p.Exact.Pixels))}
	for i, exact := range p.Exact.Pixels {
		d := int(p.Method.Pixels[i]) - int(exact)
		out.Pixels[i] = byte(min(255, DifferenceGain*max(d, -d)))
	}
	return out
}

// Previews are JPEG files of a rendering's worst frame.
type Previews struct {
	Exact      []byte `json:"exact"`
	Method     []byte `json:"method"`
	Difference []byte `json:"difference"`
}

// newPreviews shrinks all three images by the smallest factor at which they fit. With different
// factors, the previews would show a difference that the renderings do not have.
func newPreviews(p FramePair) (*Previews, error) {
	frames := []Frame{p.Exact, p.Method, p.Difference()}
	for factor := (max(p.Exact.Width, p.Exact.Height) + maxPreviewPixels - 1) / maxPreviewPixels; ; factor += (factor + 1) / 2 {
		var files [3]bytes.Buffer
		for i, f := range frames {
			if err := jpeg.Encode(&files[i], f.shrink(factor), &jpeg.Options{Quality: previewQuality}); err != nil {
				return nil, err
			}
		}
		if max(files[0].Len(), files[1].Len(), files[2].Len()) <= maxPreviewBytes {
			return &Previews{files[0].Bytes(), files[1].Bytes(), files[2].Bytes()}, nil
		}
	}
}

func (p *Previews) validate() error {
	for _, file := range [][]byte{p.Exact, p.Method, p.Difference} {
		c, err := jpeg.DecodeConfig(bytes.NewReader(file))
		if err != nil || len(file) > maxPreviewBytes || max(c.Width, c.Height) > maxPreviewPixels {
			return fmt.Errorf("previews: want three JPEG files of at most %d bytes and %d pixels on a side", maxPreviewBytes, maxPreviewPixels)
		}
	}
	return nil
}
