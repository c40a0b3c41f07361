// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package household

import (
	"context"
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
)

// compareAfterQueue times a single prompt when the demand of a queue has expired. The coordinator may then change the
// plan, which must not make two agents slower than one.
func (b *householdBench) compareAfterQueue(ctx context.Context, p householdPart) error {
	const queued, pause = 6, 12 * time.Second // the coordinator forgets a demand after 10 s
	if err := b.startBoth(ctx); err != nil {
		return err
	}
	single := func(h *Home) harness.Side {
		round := 0
		return func(ctx context.Context) (time.Duration, error) {
			if round++; h == b.two {
				if _, _, err := h.Comfy.Run(ctx, h.Writer.queue(round, queued)); err != nil {
					return 0, err
				}
				backoff.Sleep(ctx, pause)
			}
			return b.takeTurn(ctx, h, p.prompts(h.Writer, round), &householdRounds{})
		}
	}
	times, err := harness.Alternate(ctx, b.Rounds, single(b.one), single(b.two))
	if err != nil {
		return err
	}
	one, two := times[0], times[1]
	b.Ratio(p.name+": time of two agents ÷ one", harness.MedianRatio(one, two),
		"%s and %s; at most %s and %s", harness.Seconds(harness.Median(two)), harness.Seconds(harness.Median(one)), harness.Seconds(slices.Max(two)), harness.Seconds(slices.Max(one)))
	return nil
}
