// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"
)

// The tables of Times. The first two have a row per Work.Kind, the others per Work.Models.
const (
	stepTable   = iota // seconds per step
	restTable          // seconds outside the steps, with the models loaded
	recentTable        // seconds to load models that the worker used recently
	coldTable          // seconds to load other models
	tableCount
)

const (
	// recentModels is how many sets of models a worker is assumed to have in RAM, including the loaded one.
	recentModels = 3
	// recentFraction is the assumed ratio of a load from RAM to a load from disk.
	recentFraction = 0.3
	// stepsToSuggest is the number of timed steps after which a run's pace counts as a suggestion.
	stepsToSuggest = 2
	// diskRate is the assumed read rate in bytes per second.
	diskRate = 1e9
	// defaultSeconds is the assumed duration of a prompt before any prompt has ended.
	defaultSeconds = 30
	defaultSpread  = 0.2
	timesVersion   = 1
)

// Times learns how long prompts run and load on each worker. Its size is bounded.
type Times struct {
	learned
	slots map[string]int
	// sampling counts the runs that are in their steps, per shared resource.
	sampling map[string]int
}

// learned is the encoded part of Times.
type learned struct {
	Version int               `json:"version"`
	Workers []knownWorker     `json:"workers"`
	Tables  [tableCount]table `json:"tables"`
	// Typical is a moving average of the seconds of all prompts, without loads.
	Typical float64 `json:"typical"`
	// Spread is a moving average of the estimates' relative error.
	Spread   float64 `json:"spread"`
	Finished uint64  `json:"finished"`
}

type knownWorker struct {
	Name string `json:"name"`
	Used uint64 `json:"used"` // the value of Finished at its last use
	// models lists the last sets of models, the loaded one first. It is not encoded,
	// because it cannot be trusted after a restart.
	models [recentModels]uint64
}

// NewTimes returns Times without observations.
func NewTimes() *Times {
	return &Times{
		learned: learned{Version: timesVersion, Typical: defaultSeconds, Spread: defaultSpread},
		slots:   map[string]int{}, sampling: map[string]int{},
	}
}

// Encode returns the learned times as JSON for DecodeTimes.
func (t *Times) Encode() ([]byte, error) { return json.Marshal(&t.learned) }

// DecodeTimes returns the Times that Encode wrote. No worker has a model loaded in them.
func DecodeTimes(data []byte) (*Times, error) {
	t := NewTimes()
	t.Version = 0
	if err := json.Unmarshal(data, &t.learned); err != nil {
		return nil, fmt.Errorf("cannot decode the learned times: %w", err)
	}
	if t.Version != timesVersion {
		return nil, fmt.Errorf("the learned times have version %d, but this release reads version %d", t.Version, timesVersion)
	}
	for slot, w := range t.Workers {
		t.slots[w.Name] = slot
	}
	if len(t.Workers) > maxWorkers || t.Typical <= 0 || t.Typical > 2*maxSeconds || t.Spread < 0 || t.Spread > 1 ||
		slices.ContainsFunc(t.Tables[:], func(tb table) bool { return !tb.isValid(len(t.Workers)) }) {
		return nil, errors.New("the learned times contain values that are out of range")
	}
	return t, nil
}

// Clone returns an independent copy, for example to encode it outside a lock.
func (t *Times) Clone() *Times {
	out := &Times{learned: t.learned, slots: maps.Clone(t.slots), sampling: map[string]int{}}
	out.Workers = slices.Clone(t.Workers)
	for i := range t.Tables {
		out.Tables[i] = t.Tables[i].clone()
	}
	return out
}

// allocateSlot returns a worker's index in the tables, and creates one for a new worker.
func (t *Times) allocateSlot(worker string) int {
	slot, ok := t.slots[worker]
	if !ok {
		if slot = len(t.Workers); slot < maxWorkers {
			t.Workers = append(t.Workers, knownWorker{})
		} else {
			slot = t.evictWorker()
		}
		t.Workers[slot], t.slots[worker] = knownWorker{Name: worker}, slot
	}
	t.Workers[slot].Used = t.Finished
	return slot
}

// evictWorker forgets the least recently used worker and returns its slot.
func (t *Times) evictWorker() (slot int) {
	for i, w := range t.Workers {
		if w.Used < t.Workers[slot].Used {
			slot = i
		}
	}
	delete(t.slots, t.Workers[slot].Name)
	for i := range t.Tables {
		t.Tables[i].forget(slot)
	}
	return slot
}

// SuggestStep sets the duration of a step on a worker until one is observed there.
func (t *Times) SuggestStep(worker string, work Work, step time.Duration) {
	if step > 0 && work.Steps > 0 {
		t.Tables[stepTable].record(work.Kind, t.allocateSlot(worker), step.Seconds(), true)
	}
}

// SuggestSize derives the load time of a prompt's models from their size, until a load is observed.
func (t *Times) SuggestSize(work Work, bytes int64) {
	if cold := &t.Tables[coldTable]; bytes > 0 && work.Models != 0 && cold.Rows[work.Models] == nil {
		cold.touch(work.Models).Base = clampSeconds(float64(bytes) / diskRate)
		cold.evict()
	}
}

// Unload records that a worker has lost its models: after /free, a restart or a foreign prompt.
func (t *Times) Unload(worker string) {
	if slot, ok := t.slots[worker]; ok {
		t.Workers[slot].models = [recentModels]uint64{}
	}
}

// noLoad is returned by chooseLoadTable for models that are loaded.
const noLoad = -1

// chooseLoadTable returns the table of the load that models need after the last ones.
func chooseLoadTable(last *[recentModels]uint64, models uint64) int {
	switch models {
	case 0, last[0]:
		return noLoad
	case last[1], last[2]:
		return recentTable
	}
	return coldTable
}

// useModels moves models to the front of the last ones.
func useModels(last *[recentModels]uint64, models uint64) {
	if models == 0 {
		return
	}
	i := slices.Index(last[:], models)
	if i < 0 {
		i = recentModels - 1
	}
	copy(last[1:i+1], last[:i])
	last[0] = models
}

// Run measures one attempt of a prompt on a worker.
type Run struct {
	worker, shared string
	work           Work
	began          time.Time
	loadTable      int
	isCached       bool // a sampler or an output came from ComfyUI's cache
	isSampling     bool // counted in Times.sampling
	hasSuggested   bool // its pace was passed to SuggestStep
	isLearned      bool // Finish recorded its times
	times          *Times

	// The last progress frame.
	node     string
	value    int
	reported time.Time

	steps int // reported by all nodes
	// timedSteps lie between two frames of one node. They took elapsed seconds, or
	// exclusive seconds after dividing by the number of runs on the shared resource.
	timedSteps         int
	elapsed, exclusive float64
}

// Begin starts measuring a prompt. Shared is as in Candidate. Finish must follow.
func (t *Times) Begin(worker, shared string, work Work, now time.Time) *Run {
	last := &t.Workers[t.allocateSlot(worker)].models
	r := &Run{worker: worker, shared: shared, work: work, began: now, loadTable: chooseLoadTable(last, work.Models), times: t}
	useModels(last, work.Models)
	return r
}

// Progress records a progress frame: a node has done value of total steps.
func (r *Run) Progress(node string, value, total int, now time.Time) {
	value = min(max(value, 0), maxSteps)
	if node != r.node || value < r.value || r.reported.IsZero() {
		r.steps += value
	} else if value > r.value {
		seconds := max(0, now.Sub(r.reported).Seconds())
		r.steps += value - r.value
		r.timedSteps += value - r.value
		r.elapsed += seconds
		r.exclusive += seconds / float64(max(1, r.times.sampling[r.shared]))
		if !r.hasSuggested && r.timedSteps >= stepsToSuggest {
			// The waiting prompts of a new kind get an estimate before the first one ends.
			r.hasSuggested = true
			r.times.SuggestStep(r.worker, r.work, toDuration(r.exclusive/float64(r.timedSteps)))
		}
	} else {
		return
	}
	r.node, r.value, r.reported = node, value, now
	r.setSampling(value < total)
}

func (r *Run) setSampling(isSampling bool) {
	if r.shared == "" || isSampling == r.isSampling {
		return
	}
	r.isSampling = isSampling
	if isSampling {
		r.times.sampling[r.shared]++
	} else if r.times.sampling[r.shared]--; r.times.sampling[r.shared] == 0 {
		delete(r.times.sampling, r.shared)
	}
}

// Cached records that a node of this class came from ComfyUI's cache. A run that
// skips a sampler or an output is too short to learn from.
func (r *Run) Cached(class string) {
	isSampler := strings.Contains(class, "Sampler") && !strings.Contains(class, "Select") && !strings.HasPrefix(class, "Sampler")
	if isSampler || strings.HasPrefix(class, "SamplerCustom") || strings.HasPrefix(class, "Save") {
		r.isCached = true
	}
}

// Finish ends a run. It learns only from a run that succeeded and was watched from its start.
func (t *Times) Finish(r *Run, now time.Time, succeeded bool) {
	r.setSampling(false)
	total := now.Sub(r.began).Seconds()
	if !succeeded || r.isCached || total < 0 {
		return
	}
	r.isLearned = true
	slot := t.allocateSlot(r.worker)
	steps, rests := &t.Tables[stepTable], &t.Tables[restTable]
	expectedRest, isKnown := rests.estimate(r.work.Kind, slot)
	expectedStep, _ := steps.estimate(r.work.Kind, slot)
	count := float64(max(r.work.Steps, 1))

	var sampling, rest float64
	if r.timedSteps > 0 {
		// The first step of each node has no frame before it, and is assumed to be like the others.
		scale := float64(r.steps) / float64(r.timedSteps)
		sampling, rest = min(total, r.exclusive*scale), max(0, total-r.elapsed*scale)
		steps.record(r.work.Kind, slot, sampling/count, false)
	} else if sampling = min(total, expectedStep*count); sampling > 0 {
		// Without progress frames, a suggested step is corrected by the total.
		rest = total - sampling
		steps.record(r.work.Kind, slot, sampling/count, false)
	} else {
		rest = total
	}
	if r.loadTable == noLoad {
		rests.record(r.work.Kind, slot, rest, false)
	} else {
		rest = t.learnLoad(r, slot, sampling, rest)
	}

	t.Finished++
	actual := clampSeconds(sampling + rest)
	t.Typical += (actual - t.Typical) / float64(min(t.Finished, window))
	if isKnown {
		relative := math.Abs(math.Log(actual / clampSeconds(expectedRest+expectedStep*count)))
		t.Spread += (min(relative, 1) - t.Spread) / (4 * window)
	}
}

// learnLoad splits the seconds outside the steps into the load, which it records, and
// the rest, which it returns.
func (t *Times) learnLoad(r *Run, slot int, sampling, outside float64) float64 {
	rests := &t.Tables[restTable]
	rest, isKnown := rests.estimate(r.work.Kind, slot)
	if !isKnown {
		// The split is assumed until this kind runs with its models loaded.
		if rest = outside / 2; sampling > 0 {
			rest = min(rest, sampling/10)
		}
	}
	if !isKnown || rest > outside {
		rest = min(rest, outside)
		rests.record(r.work.Kind, slot, rest, true)
	}
	// The floor keeps a load that vanishes in the noise from distorting the worker's factor.
	t.Tables[r.loadTable].record(r.work.Models, slot, max(outside-rest, outside/10), false)
	return rest
}
