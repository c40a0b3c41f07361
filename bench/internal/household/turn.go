// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package household

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/internal/base/backoff"
)

// takeTurn runs a round while no other household computes, and adds it to results. All households use the same
// cores, and each does some work after its prompts have ended:
//   - ComfyUI collects garbage up to 10 s later, which takes half a second without the node pack. ComfyUI alone is
//     therefore suspended during the other turns, and catches up before the next turn begins.
//   - An agent may calibrate again one second after its last run.
func (b *householdBench) takeTurn(ctx context.Context, h *Home, prompts []comfyui.Graph, results *householdRounds) (took time.Duration, err error) {
	if err := b.awaitIdle(ctx, h.Comfy); err != nil {
		return 0, err
	}
	if b.alone != nil && h != b.alone {
		if err := b.alone.Comfy.Process.Freeze(); err != nil {
			return 0, err
		}
		defer func() { err = errors.Join(err, b.alone.Comfy.Process.Thaw()) }()
	}
	before := h.readCPU()
	took, outputs, err := h.Comfy.Run(ctx, prompts)
	if len(results.times) > 0 {
		results.cpu.addRound(before, h.readCPU())
	}
	results.times, results.outputs = append(results.times, took), append(results.outputs, outputs)
	return took, err
}

// awaitIdle waits until no agent and no ComfyUI uses CPU time. It fails if next exits meanwhile.
func (b *householdBench) awaitIdle(ctx context.Context, next *comfyui.Process) error {
	const idleSeconds = 0.03 // of CPU time in one poll
	last := -2 * idleSeconds
	backoff.Sleep(ctx, 1100*time.Millisecond)
	return next.Await(ctx, func() (bool, error) {
		before := last
		last = 0
		for _, h := range []*Home{b.alone, b.one, b.two} {
			if h != nil {
				used := h.readCPU()
				last += totalSeconds(used.agents) + used.comfyUI.Seconds()
			}
		}
		return last-before <= idleSeconds, nil
	})
}
