// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"fmt"
	"runtime"
	"time"

	"github.com/distorch/distorch/bench/internal/farmsim"
	"github.com/distorch/distorch/internal/base/cputime"
)

// farmFigures compares the scheduler with its baseline in a simulation, and times its decisions.
func farmFigures(ctx context.Context, o *options, r *report) error {
	for _, c := range farmsim.Cases() {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if !o.parts.MatchString(c.Name) {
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
		r.figure(c.Name, got.Learned/got.Baseline, target{want: c.Target, below: true}, "%s", detail)
	}
	for _, shape := range farmsim.Shapes() {
		if name := "decision in ms, " + shape.Name; o.parts.MatchString(name) {
			if err := timeDecision(ctx, o, r, name, shape); err != nil {
				return err
			}
		}
	}
	return nil
}

// timeDecision reports the CPU time of one decision and of one forecast.
func timeDecision(ctx context.Context, o *options, r *report, name string, shape farmsim.Shape) error {
	state := shape.Build()
	runtime.GC() // The garbage of building the state is no cost of a decision.
	decide := func(context.Context) (time.Duration, error) {
		before := cputime.Used()
		if starts := state.Queue.Decide(state.Now, state.Workers).Starts; len(starts) != shape.Starts {
			return 0, fmt.Errorf("%s: %d prompts start, want %d", shape.Name, len(starts), shape.Starts)
		}
		return cputime.Used() - before, nil
	}
	times, err := alternate(ctx, o.rounds, decide)
	if err != nil {
		return err
	}
	before := cputime.Used()
	state.Queue.Snapshot(state.Now, state.Workers).Forecast()
	r.figure(name, 1000*median(times[0]).Seconds(), target{want: 10, below: true}, "all expected ends take %.2f s", (cputime.Used() - before).Seconds())
	return nil
}
