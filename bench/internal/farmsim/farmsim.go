// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package farmsim is a seeded discrete-event simulation of ComfyUI workers. It runs the
// same prompts under package schedule and under a baseline, which gives the first
// prompt to the free worker that was idle longest.
//
// The scheduler sees only progress frames and ends. It gets no planner's figure and no file size.
//
// Only bench/internal/farm imports it.
package farmsim

import (
	"cmp"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"github.com/distorch/distorch/internal/farm/schedule"
)

const (
	restSeconds = 2.0 // to encode and decode
	ramRate     = 5.0 // GB/s from the page cache
	// noise is the standard deviation of the log-normal error per prompt, and per worker and family.
	noise = 0.15
	// maxForecastWorkers limits the cases in which every arrival is forecast, which is slow.
	maxForecastWorkers = 100
)

func drawError(r *rand.Rand) float64 { return math.Exp(noise * r.NormFloat64()) }

// toTime converts the simulation's seconds.
func toTime(seconds float64) time.Time {
	return time.Unix(1e9, 0).Add(time.Duration(seconds * float64(time.Second)))
}

type prompt struct {
	schedule.Prompt
	model        int
	error        float64 // factor on its duration
	arrival, end float64
	estimate     schedule.Estimate // made at its arrival
}

func newPrompt(model int, factor float64) *prompt {
	work := schedule.Work{Kind: uint64(model + 1), Models: uint64(model + 1), Steps: uint32(familySteps[model%families])}
	return &prompt{Prompt: schedule.Prompt{Work: work}, model: model, error: factor}
}

type worker struct {
	machine
	name   string
	errors [families]float64
	cached []int   // models in RAM, the loaded one first
	used   float64 // start of its last prompt

	prompt *prompt
	run    *schedule.Run
	// The steps of the prompt begin at samplingAt and take stepSeconds each.
	samplingAt, stepSeconds float64
	reportedSteps           int
}

// load makes a model the loaded one and returns the seconds that this takes.
func (w *worker) load(model int) (seconds float64) {
	switch i := slices.Index(w.cached, model); {
	case i == 0:
		return 0
	case i > 0:
		seconds, w.cached = familyGB[model%families]/ramRate, slices.Delete(w.cached, i, i+1)
	default:
		seconds = familyGB[model%families] / w.disk
	}
	w.cached = slices.Insert(w.cached, 0, model)
	total := 0.0
	for i, m := range w.cached {
		if total += familyGB[m%families]; total > w.ram && i > 0 {
			w.cached = w.cached[:i]
			break
		}
	}
	return seconds
}

// farm is one run of the simulation.
type farm struct {
	workers    []*worker // idle longest first
	candidates []schedule.Candidate
	now        float64
	// times and queue are nil under the baseline, which uses waiting.
	times   *schedule.Times
	queue   *schedule.Queue
	waiting []*prompt
}

func newFarm(c Case, seed uint64, times *schedule.Times) *farm {
	r := rand.New(rand.NewPCG(seed, 1))
	f := &farm{times: times}
	for i, m := range c.machines {
		w := &worker{machine: m, name: strconv.Itoa(i), used: -r.Float64()}
		for k := range w.errors {
			w.errors[k] = drawError(r)
		}
		f.workers, f.candidates = append(f.workers, w), append(f.candidates, schedule.Candidate{Worker: w.name})
		if times != nil {
			times.Unload(w.name)
		}
	}
	if times != nil {
		f.queue = schedule.NewQueue(schedule.Config{IsFair: c.others > 0}, times)
	}
	return f
}

// simulate runs prompts to their ends.
func (f *farm) simulate(prompts []*prompt, isForecast bool) error {
	for next, recheck := 0, math.Inf(1); ; {
		f.now = recheck
		if next < len(prompts) {
			f.now = min(f.now, prompts[next].arrival)
		}
		for _, w := range f.workers {
			if w.prompt != nil {
				f.now = min(f.now, w.prompt.end)
			}
		}
		if math.IsInf(f.now, 1) {
			break
		}
		f.advanceWorkers()
		first := next
		for ; next < len(prompts) && prompts[next].arrival <= f.now; next++ {
			f.add(prompts[next], next)
		}
		if f.queue == nil {
			f.startOnIdlest()
			continue
		}
		if isForecast && next > first {
			f.forecast()
		}
		recheck = f.decide()
	}
	if slices.ContainsFunc(prompts, func(p *prompt) bool { return p.end == 0 }) {
		return errors.New("the scheduler left all workers idle while prompts were waiting")
	}
	return nil
}

// advanceWorkers delivers the progress frames and ends up to now.
func (f *farm) advanceWorkers() {
	for _, w := range f.workers {
		if w.prompt == nil {
			continue
		}
		for steps := int(w.prompt.Work.Steps); w.run != nil && w.reportedSteps < steps; {
			at := w.samplingAt + float64(w.reportedSteps+1)*w.stepSeconds
			if at > f.now {
				break
			}
			w.reportedSteps++
			w.run.Progress("sampler", w.reportedSteps, steps, toTime(at))
		}
		if w.prompt.end <= f.now {
			if w.run != nil {
				f.times.Finish(w.run, toTime(f.now), true)
				f.queue.Settle(&w.prompt.Prompt, w.run, toTime(f.now))
			}
			w.prompt, w.run = nil, nil
		}
	}
	slices.SortStableFunc(f.workers, func(a, b *worker) int { return cmp.Compare(a.used, b.used) })
}

func (f *farm) add(p *prompt, sequence int) {
	if f.queue == nil {
		f.waiting = append(f.waiting, p)
		return
	}
	p.Number, p.Sequence, p.Entry = float64(sequence), uint64(sequence), p
	f.queue.Add(&p.Prompt)
}

func (f *farm) start(w *worker, p *prompt) {
	factor := w.errors[p.model%families] * p.error
	sampling := w.samplingSeconds(p.model) * factor
	w.prompt, w.used, w.reportedSteps = p, f.now, 0
	w.samplingAt = f.now + w.load(p.model)*p.error + restSeconds/2*factor
	w.stepSeconds = sampling / float64(p.Work.Steps)
	p.end = w.samplingAt + sampling + restSeconds/2*factor
}

// startOnIdlest is the baseline's rule.
func (f *farm) startOnIdlest() {
	for _, w := range f.workers {
		if w.prompt == nil && len(f.waiting) > 0 {
			f.start(w, f.waiting[0])
			f.waiting = f.waiting[1:]
		}
	}
}

func (f *farm) listWorkers() []schedule.Worker {
	workers := make([]schedule.Worker, len(f.workers))
	for i, w := range f.workers {
		workers[i] = schedule.Worker{Name: w.name, Run: w.run}
	}
	return workers
}

// decide starts what the scheduler chooses, and returns when to decide again.
func (f *farm) decide() float64 {
	for {
		decision := f.queue.Decide(toTime(f.now), f.listWorkers())
		for _, s := range decision.Starts {
			w := f.workers[slices.IndexFunc(f.workers, func(w *worker) bool { return w.name == s.Worker })]
			p, _ := s.Prompt.Entry.(*prompt)
			f.queue.Start(s.Prompt)
			f.start(w, p)
			w.run = f.times.Begin(w.name, "", p.Work, toTime(f.now))
		}
		for _, p := range decision.Unresolved {
			f.queue.SetCandidates(p.Demand, f.candidates)
		}
		switch {
		case len(decision.Unresolved) > 0:
		case decision.RecheckAfter > 0:
			return f.now + decision.RecheckAfter.Seconds()
		default:
			return math.Inf(1)
		}
	}
}

// forecast records the first estimate of each waiting prompt.
func (f *farm) forecast() {
	for _, e := range f.queue.Snapshot(toTime(f.now), f.listWorkers()).Forecast().Waiting {
		if p, _ := e.Prompt.Entry.(*prompt); p.estimate.End.IsZero() {
			p.estimate = e
		}
	}
}

// measure returns the seconds by which a case is judged.
func (c Case) measure(prompts []*prompt) float64 {
	var sum, count, last float64
	for _, p := range prompts {
		last = max(last, p.end)
		if c.Measure != OthersTime || p.Client != "" {
			sum, count = sum+p.end-p.arrival, count+1
		}
	}
	if c.Measure == TotalTime {
		return last
	}
	return sum / count
}

// Result holds a case's means over its seeds.
type Result struct {
	// Baseline, Learned and Fresh are the case's measure in seconds: under the baseline,
	// under a scheduler that has seen earlier prompts, and under one that has seen none.
	Baseline, Learned, Fresh float64
	// Error90 is the 90th percentile of the error of the ends that were expected at
	// arrival, relative to the time until done. InRange is the fraction of ends within
	// their range. Both are 0 for a case with too many workers to forecast.
	Error90, InRange float64
}

// Run simulates the case once per seed. Every measurement begins without loaded models.
func (c Case) Run() (Result, error) {
	var result Result
	var relativeErrors []float64
	for seed := range uint64(c.Seeds) {
		learned := schedule.NewTimes()
		if err := newFarm(c, seed, learned).simulate(c.drawHistory(rand.New(rand.NewPCG(seed, 2))), false); err != nil {
			return Result{}, err
		}
		for _, side := range []struct {
			times *schedule.Times
			mean  *float64
		}{{nil, &result.Baseline}, {learned, &result.Learned}, {schedule.NewTimes(), &result.Fresh}} {
			prompts := c.drawPrompts(rand.New(rand.NewPCG(seed, 3)))
			isForecast := side.times == learned && len(c.machines) <= maxForecastWorkers
			if err := newFarm(c, seed, side.times).simulate(prompts, isForecast); err != nil {
				return Result{}, err
			}
			*side.mean += c.measure(prompts) / float64(c.Seeds)
			if !isForecast {
				continue
			}
			for _, p := range prompts {
				end := toTime(p.end)
				relativeErrors = append(relativeErrors, end.Sub(p.estimate.End).Abs().Seconds()/(p.end-p.arrival))
				if !end.Before(p.estimate.Earliest) && !end.After(p.estimate.Latest) {
					result.InRange++
				}
			}
		}
	}
	if n := len(relativeErrors); n > 0 {
		slices.Sort(relativeErrors)
		result.Error90, result.InRange = relativeErrors[n*9/10], result.InRange/float64(n)
	}
	return result, nil
}
