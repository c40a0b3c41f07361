// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streams

import (
	"bytes"
	"fmt"
	"image"
	"image/jpeg"
	"sync"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Small frames are shown enlarged, where artefacts are visible, so they get a higher JPEG quality.
const (
	jpegQuality       = 85
	smallFrameQuality = 98
	smallFramePixels  = 256 * 256
)

// Frame is a video frame that all viewers share, and must not change.
type Frame struct {
	Raw *pb.StreamFrame
	// JPEG encodes the frame on its first call, in the viewer's goroutine.
	JPEG func() ([]byte, error)
}

func newFrame(raw *pb.StreamFrame) *Frame {
	return &Frame{Raw: raw, JPEG: sync.OnceValues(func() ([]byte, error) { return encodeJPEG(raw) })}
}

func encodeJPEG(f *pb.StreamFrame) ([]byte, error) {
	pixels := int(f.Width) * int(f.Height)
	if len(f.Rgb) != 3*pixels {
		return nil, fmt.Errorf("frame %d of %dx%d pixels has %d bytes", f.Index, f.Width, f.Height, len(f.Rgb))
	}
	img := image.NewRGBA(image.Rect(0, 0, int(f.Width), int(f.Height)))
	for i := range pixels {
		img.Pix[4*i], img.Pix[4*i+1], img.Pix[4*i+2], img.Pix[4*i+3] = f.Rgb[3*i], f.Rgb[3*i+1], f.Rgb[3*i+2], 0xff
	}
	options := jpeg.Options{Quality: jpegQuality}
	if pixels <= smallFramePixels {
		options.Quality = smallFrameQuality
	}
	var out bytes.Buffer
	err := jpeg.Encode(&out, img, &options)
	return out.Bytes(), err
}
