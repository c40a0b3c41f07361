// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gpu

import (
	"context"
	"errors"
	"fmt"
	"time"

	torchengine "github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// codecFigures compares the state codec, unfused and fused, with a block of WAN 14B at 480p.
func (g *gpuBench) codecFigures(ctx context.Context) (err error) {
	model, state, frames := "wan2.1-14b", trial.VideoSize(), int64(81)
	if g.o.Small {
		model, state, frames = "wan2.1-1.3b", trial.Size{Tokens: 1560, Hidden: 1536}, 1
	}
	e, err := g.engine(ctx, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, e.Close()) }() // and its sessions
	blockTime, err := g.timeVideoBlock(ctx, e, model, frames)
	if err != nil {
		return err
	}
	s, err := e.Open(ctx, g.device)
	if err != nil {
		return err
	}
	if d := s.Device(); !d.Unified {
		g.r.GPU = d.Model
	}
	measure := func(name string, k *kernels.Kernel) error {
		r, err := trial.MeasureCodec(ctx, s, k, tensor.BF16, state)
		if err != nil {
			return err
		}
		g.r.Ratio(name+" state codec ÷ a block of "+model, r.Time.Seconds()/blockTime.Seconds(),
			"%s to encode and decode %d tokens in %d bits, %s for the block; peak %v", harness.Seconds(r.Time), state.Tokens, trial.CodecBits, harness.Seconds(blockTime), r.TempBytes)
		if r.RelativeError != 0 || !r.SharesAreEqual || r.MemoryFault != "" {
			return fmt.Errorf("the %s codec differs from the portable one, or exceeds its memory: %+v", name, r)
		}
		return nil
	}
	if err := measure("unfused", nil); err != nil {
		return err
	}
	fused := kernels.Kernel{Role: kernels.State, Name: "triton"}
	if set, err := g.kernelsWith(ctx, e, fused); err != nil || set == nil {
		return err
	}
	return measure("fused", &fused)
}

// timeVideoBlock returns the time of a published model with a single block, at 832x480 pixels. It
// includes the head and the tail, which are small beside a video's block.
func (g *gpuBench) timeVideoBlock(ctx context.Context, e *torchengine.Engine, model string, frames int64) (time.Duration, error) {
	m, err := synthetic.PublishedGraph(model)
	if err != nil {
		return 0, err
	}
	m.Runs[0].Count = 1
	dims, err := m.Request(map[string]int64{"batch": 1, "text_tokens": g.z.text, "width": 832, "height": 480, "frames": frames})
	if err != nil {
		return 0, err
	}
	p, err := graph.Specialise(m, dims, tensor.BF16)
	if err != nil {
		return 0, err
	}
	file, err := synthetic.NewCheckpoint(m, g.file.Base)
	if err != nil {
		return 0, err
	}
	h, err := openHost(ctx, e, g.device, file, p, nil)
	if err != nil {
		return 0, err
	}
	defer h.Close()
	times, err := harness.Alternate(ctx, g.o.Rounds, h.Forward)
	if err != nil {
		return 0, err
	}
	return harness.Median(times[0]), nil
}
