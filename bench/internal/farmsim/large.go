// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farmsim

import (
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/distorch/distorch/internal/farm/schedule"
)

// Large is a state with 300 workers and 100,000 waiting prompts, for timing a decision.
type Large struct {
	Queue   *schedule.Queue
	Now     time.Time
	Workers []schedule.Worker
}

// Shape selects what makes a Large state hard.
type Shape struct {
	Name string
	// Starts is the number of prompts that a correct decision starts.
	Starts int

	free, kinds, clients int
	isSlow               bool // the first worker is 100 times slower
	isRestricted         bool // the first worker can run only the last prompt, and every prompt has its own demand
}

const (
	largeWorkers = 300
	largePrompts = 100_000
)

// Shapes returns the usual state and the hardest known ones.
func Shapes() []Shape {
	return []Shape{
		{Name: "one free worker", Starts: 1, free: 1, kinds: 40, clients: 1},
		{Name: "all workers free", Starts: largeWorkers, free: largeWorkers, kinds: 40, clients: 1},
		{Name: "a very slow free worker", Starts: 1, free: 1, kinds: 40, clients: 1, isSlow: true},
		{Name: "the same with 1,000 kinds and 1,000 clients", Starts: 1, free: 1, kinds: 1000, clients: 1000, isSlow: true},
		{Name: "a free worker that can run only the last prompt", Starts: 1, free: 1, kinds: 40, clients: 1, isRestricted: true},
	}
}

// Build returns the shape's state.
func (s Shape) Build() Large {
	r := rand.New(rand.NewPCG(1, 1))
	times := schedule.NewTimes()
	l := Large{Queue: schedule.NewQueue(schedule.Config{IsFair: s.clients > 1}, times), Now: toTime(0)}
	drawWork := func() schedule.Work { return newPrompt(r.IntN(s.kinds), 1).Work }
	var all []schedule.Candidate
	for i := range largeWorkers {
		w := schedule.Worker{Name: "worker-" + strconv.Itoa(i)}
		for range 40 {
			seconds := 30 * drawError(r)
			if s.isSlow && i == 0 {
				seconds *= 100
			}
			times.Finish(times.Begin(w.Name, "", drawWork(), toTime(-seconds)), l.Now, true)
		}
		if i >= s.free {
			w.Run = times.Begin(w.Name, "", drawWork(), toTime(-30*r.Float64()))
		}
		l.Workers, all = append(l.Workers, w), append(all, schedule.Candidate{Worker: w.Name})
	}
	for i := range largePrompts {
		p := &schedule.Prompt{Client: strconv.Itoa(i % s.clients), Number: float64(i), Sequence: uint64(i), Work: drawWork()}
		if s.isRestricted {
			p.Demand = strconv.Itoa(i)
		}
		l.Queue.Add(p)
		if s.isRestricted && i < largePrompts-1 {
			l.Queue.SetCandidates(p.Demand, all[1:])
		} else if s.isRestricted || i == 0 {
			l.Queue.SetCandidates(p.Demand, all)
		}
	}
	return l
}
