// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"fmt"
	"runtime"
	"time"

	"github.com/distorch/distorch/bench/internal/farmsim"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/cputime"
)

// MeasureScheduler compares the scheduler with its baseline in a simulation, and times its decisions.
func MeasureScheduler(ctx context.Context, o *harness.Options, r *harness.Report) error {
	for _, c := range farmsim.Cases() {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if !o.Parts.MatchString(c.Name) {
			continue
		}
		got, err := c.Run()
		if err != nil {
			return fmt.Errorf("%s: %w", c.Name, err)
		}
		detail := fmt.Sprintf("%s: %.0f s, %.0f s; untrained %.2f", c.Measure, got.Learned, got.Baseline, got.Fresh/got.Baseline)
		if got.InRange > 0 {
			detail += fmt.Sprintf("; end error %.0f %%, in range %.0f %%", 100*got.Error90, 100*got.InRange)
		}
		r.Figure(c.Name, got.Learned/got.Baseline, harness.Target{Want: c.Target, IsMax: true}, "%s", detail)
	}
	for _, shape := range farmsim.Shapes() {
		if name := "decision in ms, " + shape.Name; o.Parts.MatchString(name) {
			if err := timeDecision(ctx, o, r, name, shape); err != nil {
				return err
			}
		}
	}
	return nil
}

// timeDecision reports the CPU time of one decision and of one forecast.
func timeDecision(ctx context.Context, o *harness.Options, r *harness.Report, name string, shape farmsim.Shape) error {
	state := shape.Build()
	runtime.GC() // The garbage of building the state is no cost of a decision.
	decide := func(context.Context) (time.Duration, error) {
		before := cputime.Used()
		if starts := state.Queue.Decide(state.Now, state.Workers).Starts; len(starts) != shape.Starts {
			return 0, fmt.Errorf("%s: %d prompts start, want %d", shape.Name, len(starts), shape.Starts)
		}
		return cputime.Used() - before, nil
	}
	times, err := harness.Alternate(ctx, o.Rounds, decide)
	if err != nil {
		return err
	}
	before := cputime.Used()
	state.Queue.Snapshot(state.Now, state.Workers).Forecast()
	r.Figure(name, 1000*harness.Median(times[0]).Seconds(), harness.Target{Want: 10, IsMax: true}, "all expected ends take %.2f s", (cputime.Used() - before).Seconds())
	return nil
}
