// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/farm/queueview"
)

func TestQueueTableUsesTheDispatchersClock(t *testing.T) {
	now := time.Unix(1000, 0)
	end := &queueview.Expected{End: now.Add(90 * time.Second), Earliest: now.Add(time.Minute), Latest: now.Add(2 * time.Minute)}
	soon := &queueview.Expected{End: now, Earliest: now, Latest: now.Add(time.Second)}
	var out strings.Builder
	err := printQueue(&out, queueview.Queue{
		Time: now, Summary: queueview.Summary{Waiting: 400},
		Workers: []queueview.Worker{{Name: "den", Prompt: &queueview.Prompt{ID: "a", Step: 3, Steps: 20, Expected: soon}}},
		Next:    []queueview.Prompt{{ID: "b\x1b[2J", Batch: "0fa1b2", Expected: end, Why: "Its batch is paused."}},
	})
	for _, want := range []string{"3/20", " 1s\n", "0fa1b2", "1m30s (1m0s to 2m0s)", "Its batch is paused.", "and 399 more"} {
		if err != nil || !strings.Contains(out.String(), want) || strings.Contains(out.String(), "\x1b") {
			t.Errorf("want %q and no control character: %v\n%s", want, err, &out)
		}
	}
}
