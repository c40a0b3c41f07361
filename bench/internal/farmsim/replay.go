// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farmsim

import (
	"math/rand/v2"
	"slices"

	"github.com/distorch/distorch/internal/farm/schedule"
)

// Replay is the case "home, 4 at once" as a script for real workers, with the simulation's result
// for exactly that script. Durations are in seconds.
type Replay struct {
	Workers []ReplayWorker
	Steps   int
	// Bursts run one after the other. Every burst begins without loaded models, and the scheduler
	// knows only the earlier ones.
	Bursts []Burst
}

// ReplayWorker has the durations of a prompt's parts on one worker.
type ReplayWorker struct{ Load, Step, Rest float64 }

// Burst is a set of prompts that are queued at once.
type Burst struct {
	// Factors scale the durations of each prompt.
	Factors []float64
	// Simulated and Baseline are the times until all prompts are done.
	Simulated, Baseline float64
}

// NewReplay simulates a number of bursts.
func NewReplay(bursts int) (Replay, error) {
	all := Cases()
	c := all[slices.IndexFunc(all, func(c Case) bool { return c.Name == "home, 4 at once" })]
	replay := Replay{Steps: familySteps[flux]}
	for _, w := range newFarm(c, 0, nil).workers {
		replay.Workers = append(replay.Workers, ReplayWorker{
			Load: familyGB[flux] / w.disk, Step: stepSeconds[w.gpu][flux] * w.errors[flux], Rest: restSeconds * w.errors[flux],
		})
	}
	learned := schedule.NewTimes()
	for i := range uint64(bursts) {
		var b Burst
		for _, side := range []struct {
			times   *schedule.Times
			seconds *float64
		}{{nil, &b.Baseline}, {learned, &b.Simulated}} {
			prompts := c.drawPrompts(rand.New(rand.NewPCG(i, 3)))
			if err := newFarm(c, 0, side.times).simulate(prompts, false); err != nil {
				return Replay{}, err
			}
			*side.seconds, b.Factors = c.measure(prompts), nil
			for _, p := range prompts {
				b.Factors = append(b.Factors, p.error)
			}
		}
		replay.Bursts = append(replay.Bursts, b)
	}
	return replay, nil
}
