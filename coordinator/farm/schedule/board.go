// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import (
	"math"
	"time"
)

// Worker is the state of a reachable worker.
type Worker struct {
	Name string
	// Run is the prompt that the worker runs, or nil.
	Run *Run
	// IsBusy marks a worker without a Run that takes no prompt now. No prompt waits for it
	// while another worker is free, because nothing is known about its end.
	IsBusy bool
	// Foreign counts the prompts that others sent to the worker directly. They run first.
	Foreign int
}

func (w Worker) isFree() bool { return w.Run == nil && !w.IsBusy }

const (
	// overdueFactor is the remaining time of an overdue prompt, as a fraction of its delay.
	overdueFactor = 0.5
	// waitPenalty is the gain in seconds below which a prompt does not wait for a busy worker.
	waitPenalty = 0.5
	// reloadPenalty, in seconds, prefers loaded models while load times are unknown.
	reloadPenalty = 0.001
)

// board is the provisional schedule. Its times are seconds from now, and its slices
// have one element per worker.
type board struct {
	times   *Times
	workers []Worker
	indexes map[string]int // by worker name
	columns []int          // index by slot of Times, or -1
	factors [tableCount][]float32

	freeAt []float64
	// isOpen marks the free workers to which no prompt is assigned yet.
	isOpen []bool
	open   int
	models [][recentModels]uint64

	resources map[string]int
	// sharedFreeAt is indexed by resource. Element 0 stands for no resource and stays 0.
	sharedFreeAt []float64

	runRows  map[*row]*runRow
	loadRows map[[2]*row]*loadRow
	guess    *runRow
	zeros    []float32
	options  [][]option // by candidateSet.id, nil until used
	all      []option

	// effort counts the work done so far, in evaluations of one prompt on one worker.
	effort int
}

// runRow holds the run times of one kind of prompt.
type runRow struct {
	step, rest []float32
	isGuess    bool
}

// loadRow holds the load times of one set of models.
type loadRow struct{ recent, cold []float32 }

// option is a Candidate as indexes into the board.
type option struct{ worker, resource int32 }

// placement is a prompt's provisional place on the board.
type placement struct {
	option
	start, end, sampling float64
	isGuess              bool
}

func newBoard(t *Times, now time.Time, workers []Worker, sets int) *board {
	n := len(workers)
	b := &board{
		times: t, workers: workers, indexes: make(map[string]int, n), columns: make([]int, len(t.Workers)),
		freeAt: make([]float64, n), isOpen: make([]bool, n), models: make([][recentModels]uint64, n),
		resources: map[string]int{"": 0}, sharedFreeAt: []float64{0}, zeros: make([]float32, n),
		runRows: map[*row]*runRow{}, loadRows: map[[2]*row]*loadRow{}, options: make([][]option, sets),
	}
	for slot := range b.columns {
		b.columns[slot] = -1
	}
	slots := make([]int, n)
	for i, w := range workers {
		b.indexes[w.Name], slots[i] = i, -1
		b.all = append(b.all, option{worker: int32(i)})
		if slot, ok := t.slots[w.Name]; ok {
			b.columns[slot], slots[i], b.models[i] = i, slot, t.Workers[slot].models
		}
		if b.isOpen[i] = w.isFree(); b.isOpen[i] {
			b.open++
		}
	}
	for k := range t.Tables {
		// A new worker is assumed to be as fast as the best one, so that it gets measured.
		smallest, _ := t.Tables[k].summarise()
		b.factors[k] = make([]float32, n)
		for i, slot := range slots {
			b.factors[k][i] = float32(t.Tables[k].factor(slot, smallest))
		}
	}
	b.placeRunning(now)
	return b
}

// placeRunning sets when each worker and each shared resource becomes free.
func (b *board) placeRunning(now time.Time) {
	type user struct {
		worker   int
		sampling float64
	}
	users := map[int][]user{}
	for i, w := range b.workers {
		if w.Run == nil {
			if b.freeAt[i] = float64(w.Foreign) * b.times.Typical; w.IsBusy {
				b.freeAt[i] += b.times.Typical
			}
			continue
		}
		var sampling float64
		b.freeAt[i], sampling = b.estimateRemaining(i, w.Run, now)
		if resource := b.findResource(w.Run.shared); resource != 0 {
			users[resource] = append(users[resource], user{i, sampling})
		}
	}
	// Processor sharing: each other run delays a run for as long as both have steps left.
	for resource, list := range users {
		for _, u := range list {
			b.sharedFreeAt[resource] += u.sampling
			for _, other := range list {
				if other.worker != u.worker {
					b.freeAt[u.worker] += min(u.sampling, other.sampling)
				}
			}
		}
	}
}

// estimateRemaining returns the seconds that a run still needs if it shares nothing,
// and how many of them are steps.
func (b *board) estimateRemaining(i int, r *Run, now time.Time) (remaining, sampling float64) {
	run := b.findRunRow(r.work.Kind)
	count := float64(max(r.work.Steps, 1))
	since, rest := r.began, float64(run.rest[i])
	sampling = float64(run.step[i]) * count
	if r.timedSteps > 0 && r.work.Steps > 0 {
		// The run's own pace is better than any estimate. Half of the rest precedes the steps.
		left := max(0, count-float64(r.steps))
		since, sampling, rest = r.reported, left*r.exclusive/float64(r.timedSteps), rest/2
		if run.isGuess {
			rest = min(rest, r.exclusive/10)
		}
	} else if load := b.findLoadRow(r.work.Models); r.loadTable == recentTable {
		rest += float64(load.recent[i])
	} else if r.loadTable == coldTable {
		rest += float64(load.cold[i])
	}
	expected := sampling + rest
	left := expected - max(0, now.Sub(since).Seconds())
	// An overdue run is not about to end: the later it is, the longer it is expected to take.
	remaining = max(left, overdueFactor*max(-left, expected/10))
	return remaining, min(sampling, remaining)
}

func (b *board) findResource(name string) int {
	resource, ok := b.resources[name]
	if !ok {
		resource = len(b.sharedFreeAt)
		b.resources[name], b.sharedFreeAt = resource, append(b.sharedFreeAt, 0)
	}
	return resource
}

// scale returns values times a factor.
func (b *board) scale(values []float32, factor float64) []float32 {
	b.effort += len(values)
	out := make([]float32, len(values))
	for i, v := range values {
		out[i] = v * float32(factor)
	}
	return out
}

// expand returns a row's seconds for each worker: the worker's own cell, else the
// row's base times the worker's factor. A nil row gives zeros.
func (b *board) expand(table int, r *row) []float32 {
	if r == nil {
		return b.zeros
	}
	out := b.scale(b.factors[table], r.Base)
	for _, c := range r.Cells {
		if i := b.columns[c.Slot]; i >= 0 {
			out[i] = float32(c.Seconds)
		}
	}
	return out
}

func (b *board) findRunRow(kind uint64) *runRow {
	step, rest := b.times.Tables[stepTable].Rows[kind], b.times.Tables[restTable].Rows[kind]
	key := step
	if key == nil {
		key = rest
	}
	if key == nil {
		return b.guessRunRow()
	}
	run := b.runRows[key]
	if run == nil {
		run = &runRow{step: b.expand(stepTable, step), rest: b.expand(restTable, rest)}
		b.runRows[key] = run
	}
	return run
}

// guessRunRow returns the times of an unknown kind: the typical duration, scaled by
// each worker's speed at other kinds.
func (b *board) guessRunRow() *runRow {
	if b.guess == nil {
		table := stepTable
		if len(b.times.Tables[table].Factors) == 0 {
			table = restTable
		}
		_, mean := b.times.Tables[table].summarise()
		b.guess = &runRow{step: b.zeros, rest: b.scale(b.factors[table], b.times.Typical/mean), isGuess: true}
	}
	return b.guess
}

func (b *board) findLoadRow(models uint64) *loadRow {
	key := [2]*row{b.times.Tables[recentTable].Rows[models], b.times.Tables[coldTable].Rows[models]}
	load := b.loadRows[key]
	if load == nil {
		load = &loadRow{recent: b.expand(recentTable, key[0]), cold: b.expand(coldTable, key[1])}
		if key[0] == nil {
			load.recent = b.scale(load.cold, recentFraction)
		}
		b.loadRows[key] = load
	}
	return load
}

// lookupEffort is the cost of finding a worker by name, in the unit of board.effort.
const lookupEffort = 6

// findOptions returns the reachable workers of a set. A nil set stands for all workers.
func (b *board) findOptions(set *candidateSet) []option {
	if set == nil {
		return b.all
	}
	if b.options[set.id] == nil {
		b.effort += lookupEffort * len(set.candidates)
		options := make([]option, 0, len(set.candidates))
		for _, c := range set.candidates {
			if i, ok := b.indexes[c.Worker]; ok {
				o := option{worker: int32(i)}
				if c.Shared != "" {
					o.resource = int32(b.findResource(c.Shared))
				}
				options = append(options, o)
			}
		}
		b.options[set.id] = options
	}
	return b.options[set.id]
}

// promptEffort is the cost of looking up a prompt's rows, in the unit of board.effort.
const promptEffort = 40

// place returns the option on which a prompt ends first. Options must not be empty.
// Among equals, the first in the list of workers wins.
func (b *board) place(work Work, options []option) placement {
	b.effort += promptEffort + len(options)
	run, load := b.findRunRow(work.Kind), b.findLoadRow(work.Models)
	count := float64(max(work.Steps, 1))
	best, bestCost := placement{isGuess: run.isGuess}, math.Inf(1)
	for _, o := range options {
		i := o.worker
		sampling := float64(run.step[i]) * count
		ready := b.freeAt[i] + float64(run.rest[i])
		if ready+sampling > bestCost {
			continue
		}
		penalty := reloadPenalty
		switch chooseLoadTable(&b.models[i], work.Models) {
		case recentTable:
			ready += float64(load.recent[i])
		case coldTable:
			ready += float64(load.cold[i])
		default:
			penalty = 0
		}
		if !b.isOpen[i] {
			penalty += waitPenalty
		}
		end := max(ready, b.sharedFreeAt[o.resource]) + sampling
		if cost := end + penalty; cost < bestCost || cost == bestCost && i < best.worker {
			best.option, best.start, best.end, best.sampling, bestCost = o, b.freeAt[i], end, sampling, cost
		}
	}
	return best
}

// book enters a placement that stands for count equal prompts. It reports whether the
// prompt is the first on a free worker, and so starts now.
func (b *board) book(work Work, p placement, count int) (starts bool) {
	i := p.worker
	b.freeAt[i] = p.end + float64(count-1)*(p.end-p.start)
	useModels(&b.models[i], work.Models)
	if p.resource != 0 {
		b.sharedFreeAt[p.resource] = max(b.sharedFreeAt[p.resource], p.start) + float64(count)*p.sampling
	}
	if starts = b.isOpen[i]; starts {
		b.isOpen[i] = false
		b.open--
	}
	return starts
}
