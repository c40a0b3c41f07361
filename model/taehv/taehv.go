// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package taehv describes the decoder of streams to its clients. model/internal/taehv builds its graph.
//
// The coordinator, the planner, the commands and verify import it.
//
// A forward takes a chunk x [1,C,T,h,w] in the diffusion model's latent space, and a causal.Header that
// commits. It returns 4·T frames of packed pixels. A workload gives width, height, frames and caches.
package taehv

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
)

const (
	// Name is the decoder's family.
	Name = families.TAEHV
	// FramesPerLatent is the number of video frames that each latent frame gives.
	FramesPerLatent = 4
	// SkippedFrames is the number of frames that a client drops at the start of a video, whose first latent
	// frame stands for one video frame.
	SkippedFrames = FramesPerLatent - 1
	// ReplayFrames is the number of latest latent frames that restore the decoder's state exactly. Six blocks
	// each look back by one latent frame, and three by half of one.
	ReplayFrames = 8
)

// ForChannels returns the sizes of taew2_1 for 16 latent channels, and of taew2_2 for 48.
func ForChannels(channels int64) arch.Params { return families.PublishedTAEHV(channels) }

// UnpackRGB returns the red, green and blue byte of each element of a decoder's output.
func UnpackRGB(pixels []float32) ([]byte, error) {
	rgb := make([]byte, 0, 3*len(pixels))
	for i, p := range pixels {
		n := uint32(p)
		if n >= 1<<24 || float32(n) != p {
			return nil, fmt.Errorf("element %d of the decoder's output is %v, which is not a 24-bit pixel", i, p)
		}
		rgb = append(rgb, byte(n>>16), byte(n>>8), byte(n))
	}
	return rgb, nil
}
