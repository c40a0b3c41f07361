// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

// MeasureBaseline compares the queue with that of the program that -baseline names. Each figure is this
// program's cost divided by the baseline's.
func MeasureBaseline(ctx context.Context, o *harness.Options, r *harness.Report) error {
	if o.Baseline == "" {
		r.Note("not measured: name an earlier release's program with -baseline")
		return nil
	}
	submitted, completed := 1000, 200 // in each round
	if o.Small {
		submitted, completed = 100, 20
	}
	err := withBothPrograms(ctx, o, startStuckWorker, func(both [2]*queueBench) error { return compareWaiting(ctx, o, r, both, submitted) })
	if err != nil {
		return err
	}
	startInstantWorker := func() (*comfyworker.Worker, error) { return comfyworker.Start(comfyworker.Config{Files: comfyFiles()}) }
	return withBothPrograms(ctx, o, startInstantWorker, func(both [2]*queueBench) error { return compareRunning(ctx, o, r, both, completed) })
}

// withBothPrograms calls measure with a coordinator of the baseline and one of this program. Each has one worker.
func withBothPrograms(ctx context.Context, o *harness.Options, startWorker func() (*comfyworker.Worker, error), measure func([2]*queueBench) error) (err error) {
	var both [2]*queueBench
	for i, binary := range []string{o.Baseline, o.Binary} {
		var worker *comfyworker.Worker
		if worker, err = startWorker(); err != nil {
			return err
		}
		defer worker.Kill()
		if both[i], err = startQueueBench(ctx, cluster.Config{Binary: binary, Dir: o.Dir}, worker); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, both[i].cluster.Stop()) }()
	}
	return measure(both)
}

// compareTimes reports the ratio of the times that step returns for the two coordinators.
func compareTimes(ctx context.Context, o *harness.Options, r *harness.Report, name string, both [2]*queueBench, step func(*queueBench) (time.Duration, error)) error {
	var sides []harness.Side
	for _, b := range both {
		sides = append(sides, func(context.Context) (time.Duration, error) { return step(b) })
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	r.Figure(name, harness.MedianRatio(times[0], times[1]), harness.Target{Want: 1.1, IsMax: true}, "%s, %s before; up to %d prompts", harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[0])), both[1].queued)
	return nil
}

// compareWaiting compares the costs that MeasureQueue measures.
func compareWaiting(ctx context.Context, o *harness.Options, r *harness.Report, both [2]*queueBench, prompts int) error {
	err := compareTimes(ctx, o, r, "time per submission", both, func(b *queueBench) (time.Duration, error) {
		began := time.Now()
		err := b.fill(ctx, b.queued+prompts)
		return time.Since(began) / time.Duration(prompts), err
	})
	if err != nil {
		return err
	}
	resident := map[*queueBench][]float64{}
	err = compareTimes(ctx, o, r, "time to serve again after SIGKILL", both, func(b *queueBench) (time.Duration, error) {
		took, err := b.restart(ctx)
		if err != nil {
			return 0, err
		}
		size, err := b.residentBytes()
		resident[b] = append(resident[b], size)
		return took, err
	})
	if err != nil {
		return err
	}
	before, now := harness.Median(resident[both[0]][1:]), harness.Median(resident[both[1]][1:])
	r.Figure("resident memory after a restart", now/before, harness.Target{Want: 1.1, IsMax: true}, "%.0f MB, %.0f MB before", now/1e6, before/1e6)
	return nil
}

// compareRunning compares the time from a prompt's submission to its stored result, on a worker that takes no time.
func compareRunning(ctx context.Context, o *harness.Options, r *harness.Report, both [2]*queueBench, prompts int) error {
	return compareTimes(ctx, o, r, "time per completed prompt", both, func(b *queueBench) (time.Duration, error) {
		began := time.Now()
		if err := b.fill(ctx, b.queued+prompts); err != nil {
			return 0, err
		}
		if err := b.awaitLength(ctx, 0); err != nil {
			return 0, err
		}
		took := time.Since(began) / time.Duration(prompts)
		var history map[string]promptOutcome
		if err := b.api.call(ctx, http.MethodGet, fmt.Sprint("/api/history?max_items=", prompts), nil, &history); err != nil {
			return 0, err
		}
		if len(history) != prompts {
			return 0, fmt.Errorf("the history has %d of the %d completed prompts", len(history), prompts)
		}
		for _, e := range history {
			if _, err := e.result(); err != nil {
				return 0, err
			}
		}
		return took, nil
	})
}
