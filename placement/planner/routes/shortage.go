// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package routes

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/placement"
)

// shortage is the memory that a route lacks.
type shortage struct {
	isOfWeights       bool // GPU and RAM together lack it. Otherwise the GPU lacks working memory.
	needed, available placement.Bytes
}

// workingBytes returns the device memory of a forward over so many images, if all weights are offloaded.
func workingBytes(m placement.Model, images int) placement.Bytes {
	const offloadBuffers = 2
	var block, scratch placement.Bytes
	for _, r := range m.Runs {
		block = max(block, r.Block.Weights)
		scratch = max(scratch, r.Block.Scratch)
	}
	return offloadBuffers*block + placement.Bytes(images)*scratch
}

// refuse returns the estimate of a route with a shortage, or nil if the shortage rests on a guess.
func (s sampling) refuse(lack shortage) *Estimate {
	if s.isGuess && !lack.isOfWeights {
		return nil
	}
	format := "this size needs %s of working memory, and only %s are available"
	if lack.isOfWeights {
		format = "the model has %s of weights, and GPU memory and RAM hold only %s"
	}
	return &Estimate{Obstacle: fmt.Sprintf(format, lack.needed, lack.available), shortage: &lack}
}

// advise returns a sentence on the change with which a prompt would fit, or "" if no route has a shortage. The route
// that lacks the least memory counts.
func (q Question) advise(f *Forecast, samplings []sampling) string {
	estimates := f.estimates()
	if len(estimates) == 0 {
		return ""
	}
	lack := *slices.MinFunc(estimates, func(a, b *Estimate) int {
		return cmp.Compare(a.shortage.needed-a.shortage.available, b.shortage.needed-b.shortage.available)
	}).shortage
	missing := lack.needed - lack.available
	if lack.isOfWeights {
		return fmt.Sprintf("It would fit with %s more RAM or GPU memory, or with a quantised file of the model.", missing)
	}
	advice := fmt.Sprintf("It would fit on a GPU with %s more memory", missing)
	size, exists := q.findSmallerSize(float64(lack.available) / float64(lack.needed))
	switch {
	case !exists:
		return advice + "."
	case samplings[0].size.Frames > 1:
		return fmt.Sprintf("%s, or at %dx%d with %d frames.", advice, size.Width, size.Height, size.Frames)
	}
	return fmt.Sprintf("%s, or at %dx%d.", advice, size.Width, size.Height)
}

// findSmallerSize returns a size of the largest sampling at which a route fits. It begins with a fraction of the
// pixels, and lowers that a few times.
func (q Question) findSmallerSize(fraction float64) (Size, bool) {
	const trials, reduction = 4, 0.75
	given := q.Samplings
	q.GPUs = nil // The route of all GPUs fits if one of them does.
	for range trials {
		q.Samplings = slices.Clone(given)
		for i := range q.Samplings {
			q.Samplings[i].Size = given[i].scale(fraction)
		}
		if samplings, err := q.describeSamplings(); err == nil && q.forecast(samplings).fits() {
			return samplings[0].size, true
		}
		fraction *= reduction
	}
	return Size{}, false
}

// scale returns a size with at most a fraction of the pixels. A video loses frames, unless too few would remain.
func (s Size) scale(fraction float64) Size {
	const frameStep, minFrames, sideStep = 8, 17, 32 // Most video models take 8n + 1 frames.
	if frames := int64(fraction*float64(s.Frames-1))/frameStep*frameStep + 1; frames >= minFrames {
		return Size{s.Width, s.Height, frames}
	}
	scaleSide := func(side int64) int64 {
		return min(side, max(sideStep, int64(math.Sqrt(fraction)*float64(side))/sideStep*sideStep))
	}
	return Size{scaleSide(s.Width), scaleSide(s.Height), s.Frames}
}
