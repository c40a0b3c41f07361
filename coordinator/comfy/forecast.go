// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/coordinator/farm/schedule"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/event"
)

const (
	// A forecast is reused for forecastReuse times as long as it took to compute, and at most for
	// maxForecastAge. A short queue thus always has a current one, and a long queue costs little CPU.
	forecastReuse  = 20
	maxForecastAge = 3 * time.Second
	// announceAfter is how long a prompt waits before an event reports its forecast.
	announceAfter = time.Second
)

// forecast has the expected ends of all prompts at one time. It is not modified once it is complete.
type forecast struct {
	absence string // why no worker takes prompts, or ""
	expires time.Time
	waiting []schedule.Estimate // in the order of the queue
	index   map[*entry]int      // into waiting
	running map[*activeRun]*queueview.Expected
	// The last ends by batch, by client and of all prompts. There is none if one of the prompts
	// has no expected end, unless its batch is paused.
	batches, clients map[string]*queueview.Expected
	last             *queueview.Expected
	// blocked has one prompt without an expected end for each batch that has any.
	blocked map[string]*entry
	// unplaced counts the prompts without a worker, by demand.
	unplaced map[string]int
	reasons  map[schedule.Reason]int // of the waiting prompts
	// stall is a storage failure that keeps a worker out of the forecast, or nil.
	stall *stall
}

// monitor describes the queue: its prompts, their expected ends and its troubles.
type monitor struct {
	*dispatcher
	cache forecaster
}

// view calls fn with the current forecast, under m.mu.
func (m *monitor) view(fn func(*forecast)) {
	f := m.currentForecast()
	m.mu.Lock()
	defer m.mu.Unlock()
	fn(f)
}

// forecaster caches the latest forecast. Its mutex is taken before driver.mu.
type forecaster struct {
	mu     sync.Mutex
	latest *forecast
}

// currentForecast returns the cached forecast, or computes a new one. m.mu must not be held.
func (m *monitor) currentForecast() *forecast {
	c := &m.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	if began := time.Now(); c.latest == nil || !began.Before(c.latest.expires) {
		c.latest = m.computeForecast()
		c.latest.expires = began.Add(min(forecastReuse*time.Since(began), maxForecastAge))
	}
	return c.latest
}

func (m *monitor) forgetForecast() {
	c := &m.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latest = nil
}

// computeForecast holds m.mu only while it copies the queue. A worker whose prompt waits for storage
// takes no part, because the end of that wait is unknown.
func (m *monitor) computeForecast() *forecast {
	f := &forecast{
		running: map[*activeRun]*queueview.Expected{}, batches: map[string]*queueview.Expected{}, clients: map[string]*queueview.Expected{},
		blocked: map[string]*entry{}, unplaced: map[string]int{}, reasons: map[schedule.Reason]int{},
	}
	m.mu.Lock()
	statuses := m.knownWorkers()
	f.absence = describeAbsence(statuses)
	workers, running := m.scheduleWorkers(statuses), map[*activeRun]*entry{}
	endless := slices.Collect(maps.Keys(m.queue.unreadable)) // prompts without an expected end
	for name, e := range m.runningByWorker(statuses) {
		if s := m.stallOf(e); s != nil {
			f.stall, endless = s, append(endless, e)
			workers = slices.DeleteFunc(workers, func(w schedule.Worker) bool { return w.Name == name })
		} else {
			running[e.active] = e
		}
	}
	if s := cmp.Or(m.queueStall(), newStall(m.cfg.Backend.CheckSpace())); s != nil {
		f.stall, workers = s, nil
	}
	snapshot, isPaused := m.queue.order.Snapshot(time.Now(), workers), m.paused
	m.mu.Unlock()

	result := snapshot.Forecast()
	f.waiting, f.index = result.Waiting, make(map[*entry]int, len(result.Waiting))
	for a, e := range running {
		f.running[a] = expectedOf(result.Running[a.worker])
		f.extendEnds(e, result.Running[a.worker])
	}
	for i, estimate := range result.Waiting {
		e := entryOf(estimate.Prompt)
		f.index[e] = i
		if f.reasons[estimate.Reason]++; estimate.Reason == schedule.ReasonNoWorker {
			f.unplaced[estimate.Prompt.Demand]++
			endless = append(endless, e)
		}
		f.extendEnds(e, estimate)
	}
	for _, e := range slices.Backward(endless) {
		f.blocked[e.batch] = e
		delete(f.batches, e.batch)
		delete(f.clients, e.owner)
		f.last = nil
	}
	if isPaused && len(result.Waiting) > 0 {
		f.batches, f.clients, f.last = nil, nil, nil
	}
	return f
}

// extendEnds includes a prompt in the last ends of its batch, its client and the queue.
func (f *forecast) extendEnds(e *entry, estimate schedule.Estimate) {
	if estimate.End.IsZero() {
		return
	}
	later := func(last *queueview.Expected) *queueview.Expected {
		switch {
		case last == nil:
			return expectedOf(estimate)
		case estimate.End.After(last.End):
			*last = *expectedOf(estimate)
		}
		return last
	}
	f.batches[e.batch], f.clients[e.owner], f.last = later(f.batches[e.batch]), later(f.clients[e.owner]), later(f.last)
}

// expectedWhileWaiting returns the forecast of a prompt that has started since the forecast was made, or nil.
func (f *forecast) expectedWhileWaiting(e *entry) *queueview.Expected {
	if i, ok := f.index[e]; ok {
		return expectedOf(f.waiting[i])
	}
	return nil
}

// expectedOf returns nil for an estimate without an end.
func expectedOf(e schedule.Estimate) *queueview.Expected {
	if e.End.IsZero() {
		return nil
	}
	round := func(t time.Time) time.Time { return t.Round(time.Millisecond).UTC() }
	return &queueview.Expected{End: round(e.End), Earliest: round(e.Earliest), Latest: round(e.Latest)}
}

// batchEnd returns when the last queued prompt of a batch is expected to end. m.mu must not be held.
func (m *monitor) batchEnd(id string) (time.Time, bool) {
	if last := m.currentForecast().batches[id]; last != nil {
		return last.End, true
	}
	return time.Time{}, false
}

// announce calls announceForecasts periodically until ctx ends.
func (m *monitor) announce(ctx context.Context) {
	for backoff.Sleep(ctx, announceAfter) {
		m.announceForecasts()
	}
}

// announceForecasts emits the forecast of each new prompt that has waited for announceAfter. Of a
// burst it covers the first maxArrivals prompts.
func (m *monitor) announceForecasts() {
	m.mu.Lock()
	m.queue.arrivals = slices.DeleteFunc(m.queue.arrivals, func(e *entry) bool { return !e.isPending() })
	isDue := len(m.queue.arrivals) > 0 && time.Since(m.queue.arrivals[0].created) >= announceAfter
	m.mu.Unlock()
	if !isDue {
		return
	}
	f := m.currentForecast()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.queue.arrivals = slices.DeleteFunc(m.queue.arrivals, func(e *entry) bool {
		if _, isForecast := f.index[e]; !isForecast || !e.isPending() || time.Since(e.created) < announceAfter {
			return false
		}
		p := m.describePrompt(e, f)
		waiting := event.PromptWaiting{Prompt: p.ID, Reason: p.Reason, Why: p.Why}
		if p.Expected != nil {
			waiting.ExpectedSeconds = max(time.Until(p.Expected.End).Seconds(), 0)
		}
		m.cfg.Events.Emit(waiting)
		return true
	})
}
