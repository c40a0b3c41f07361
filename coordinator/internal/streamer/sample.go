// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"context"
	"fmt"
	"iter"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/taehv"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// seedsPerChunk separates the seeds of chunks, as in ComfyUI's ar_video. The noise after step i has the
// chunk's i-th seed. The first noise has its last seed, so that it does not depend on the video's length.
const seedsPerChunk = 1000

// videoFrame returns the index of a latent frame's first video frame.
func videoFrame(latentFrame int) uint64 {
	return uint64(max(0, latentFrame*taehv.FramesPerLatent-taehv.SkippedFrames))
}

// chunk is a part of the video on its way through the steps.
type chunk struct {
	Input
	seed    uint64
	class   string        // numerics class of its latest step
	isGiven bool          // it is the initial latent, which is not denoised
	decoded chan struct{} // closed when the chunk is decoded
}

// isPastEnd reports whether the video ends before a latent frame.
func (s *Stream) isPastEnd(latentFrame int) bool {
	return s.cfg.Spec.Frames > 0 && videoFrame(latentFrame) >= s.cfg.Spec.Frames
}

// newChunks yields the initial latent and then chunks of noise, each with the prompt of that moment.
func (s *Stream) newChunks(ctx context.Context) iter.Seq[chunk] {
	return func(yield func(chunk) bool) {
		spec := s.cfg.Spec
		pace := pacer{perSecond: float64(spec.MaxFps) / float64(spec.Chunk*taehv.FramesPerLatent)}
		var prompt *Prompt
		for frame, seed := 0, spec.Seed; !s.isPastEnd(frame) && pace.wait(ctx) == nil; {
			if p := s.prompt.Load(); p != prompt {
				prompt = p
				s.report.update(func(st *pb.StreamStatus) { st.Prompt, st.PromptFrame = p.Text, videoFrame(frame) })
			}
			c := chunk{Input: Input{Frame: frame, Frames: int(spec.Chunk), Prompt: prompt}, seed: seed, decoded: make(chan struct{})}
			if frame == 0 && s.cfg.initialFrames > 0 {
				c.X, c.Frames, c.isGiven = s.cfg.initial, s.cfg.initialFrames, true
			} else {
				shape := s.cfg.Shape(c.Frames)
				c.X = sampling.Start(sampling.Randn(seed+seedsPerChunk-1, int(shape[1]*shape[2]*shape[3]*shape[4])), nil, spec.Sigmas[0])
				seed += seedsPerChunk
			}
			if frame += c.Frames; !yield(c) {
				return
			}
		}
	}
}

// sample runs the steps that read one cache. The ordinary sampler has all steps, and then commits the clean chunk.
// In the step pipeline, a cache has one step, which commits its own noisy input.
func (s *Stream) sample(ctx context.Context, index int, in iter.Seq[chunk], out chan<- chunk) (err error) {
	cache, steps := s.samplers[index], s.cfg.Steps()/len(s.samplers)
	for c := range in {
		for step := index; step < index+steps && !c.isGiven; step++ {
			if c.X, err = s.denoise(ctx, cache, c, step); err != nil {
				return err
			}
		}
		if c.class != "" && c.class != cache.class {
			s.report.addNotice(fmt.Sprintf("steps ran in the numerics classes %s and %s, so the frames depend on the placement", c.class, cache.class))
		}
		c.class = cache.class
		isUrgent := c.Frame == 0 || (index == len(s.samplers)-1 && s.report.isRecovering())
		if err := send(ctx, out, c); err != nil {
			return err
		}
		if isUrgent { // Further forwards would delay the decoder, if it shares their device.
			select {
			case <-c.decoded:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		if (c.isGiven || !s.cfg.Spec.StepPipeline) && !s.isPastEnd(c.Frame+c.Frames) {
			if _, err := cache.forward(ctx, c.Input, true); err != nil {
				return err
			}
		}
	}
	return nil
}

// denoise estimates the clean chunk, and mixes it with fresh noise of the next step's level.
func (s *Stream) denoise(ctx context.Context, cache *cache, c chunk, step int) ([]float32, error) {
	sigma, next := s.cfg.Spec.Sigmas[step], s.cfg.Spec.Sigmas[step+1]
	c.Timestep = s.cfg.model.Levels.Timestep(sigma)
	x, err := cache.forward(ctx, c.Input, s.cfg.Spec.StepPipeline)
	if err != nil {
		return nil, err
	}
	if len(x) != len(c.X) {
		return nil, fmt.Errorf("model %s returned %d values for a chunk of %d", s.cfg.Spec.Model, len(x), len(c.X))
	}
	if sampling.Denoised(x, c.X, sigma, x, nil, 1); next == 0 {
		return x, nil
	}
	return sampling.Start(sampling.Randn(c.seed+uint64(step), len(x)), x, next), nil
}

// decode sends the pixels of each chunk. An element is r*65536 + g*256 + b.
func (s *Stream) decode(ctx context.Context, in iter.Seq[chunk], out chan<- []float32) error {
	area := int(s.cfg.Spec.Width * s.cfg.Spec.Height)
	for c := range in {
		c.Prompt = nil
		pixels, err := s.decoder.forward(ctx, c.Input, true)
		if err != nil {
			return err
		}
		if want := c.Frames * taehv.FramesPerLatent * area; len(pixels) != want {
			return fmt.Errorf("decoder %s returned %d pixels instead of %d; use the TAEHV of this model", s.cfg.Spec.Decoder, len(pixels), want)
		}
		if s.report.recordDecoded(time.Now()); c.Frame == 0 {
			pixels = pixels[taehv.SkippedFrames*area:]
		}
		close(c.decoded)
		if err := send(ctx, out, pixels); err != nil {
			return err
		}
	}
	return nil
}

// deliver converts pixels to frames. With max_fps it spreads a chunk's frames over time, slightly faster than
// chunks begin, so that no backlog delays a new prompt.
func (s *Stream) deliver(ctx context.Context, in <-chan []float32, onFrame func(*pb.StreamFrame)) error {
	spec, index := s.cfg.Spec, uint64(0)
	area, pace := int(spec.Width*spec.Height), pacer{perSecond: 1.1 * float64(spec.MaxFps)}
	for pixels := range in {
		for ; len(pixels) > 0 && (spec.Frames == 0 || index < spec.Frames); pixels, index = pixels[area:], index+1 {
			rgb, err := taehv.UnpackRGB(pixels[:area])
			if err != nil {
				return err
			}
			if err := pace.wait(ctx); err != nil {
				return err
			}
			s.report.update(func(st *pb.StreamStatus) { st.Frames++ })
			onFrame(&pb.StreamFrame{Index: index, Width: spec.Width, Height: spec.Height, Rgb: rgb})
		}
	}
	return nil
}

// pacer limits the rate of an event. A rate of 0 is no limit. Lost time is not made up.
type pacer struct {
	perSecond float64
	due       time.Time
}

// wait returns when the next event may happen, or with the error of ctx.
func (p *pacer) wait(ctx context.Context) error {
	if p.perSecond > 0 {
		if now := time.Now(); now.After(p.due) {
			p.due = now
		}
		backoff.Sleep(ctx, time.Until(p.due))
		p.due = p.due.Add(time.Duration(float64(time.Second) / p.perSecond))
	}
	return ctx.Err()
}

func send[T any](ctx context.Context, to chan<- T, v T) error {
	select {
	case to <- v:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func receiveAll(from <-chan chunk) iter.Seq[chunk] {
	return func(yield func(chunk) bool) {
		for c := range from {
			if !yield(c) {
				return
			}
		}
	}
}
