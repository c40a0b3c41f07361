// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/farm/queueview"
	"github.com/distorch/distorch/internal/farm/schedule"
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
	expires time.Time
	waiting []schedule.Estimate // in the order of the queue
	index   map[*entry]int      // into waiting
	running map[*activeRun]*queueview.Expected
	// The last ends by batch, by client and of all prompts. They omit prompts that cannot run.
	batches, clients map[string]*queueview.Expected
	last             *queueview.Expected
	// unplaced counts the prompts without a worker, by demand.
	unplaced map[string]int
}

// forecaster caches the latest forecast. Its mutex is taken before Server.mu.
type forecaster struct {
	mu     sync.Mutex
	latest *forecast
}

// currentForecast returns the cached forecast, or computes a new one. s.mu must not be held.
func (s *Server) currentForecast() *forecast {
	c := &s.sched.forecaster
	c.mu.Lock()
	defer c.mu.Unlock()
	if began := time.Now(); c.latest == nil || !began.Before(c.latest.expires) {
		c.latest = s.computeForecast()
		c.latest.expires = began.Add(min(forecastReuse*time.Since(began), maxForecastAge))
	}
	return c.latest
}

func (s *Server) forgetForecast() {
	c := &s.sched.forecaster
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latest = nil
}

// computeForecast holds s.mu only while it copies the queue.
func (s *Server) computeForecast() *forecast {
	s.mu.Lock()
	statuses := s.knownWorkers()
	snapshot := s.queue.order.Snapshot(time.Now(), s.scheduleWorkers(statuses))
	isPaused, running := s.paused, map[*activeRun]*entry{}
	for _, e := range s.runningByWorker(statuses) {
		running[e.active] = e
	}
	s.mu.Unlock()

	result := snapshot.Forecast()
	f := &forecast{
		waiting: result.Waiting, index: make(map[*entry]int, len(result.Waiting)), running: map[*activeRun]*queueview.Expected{},
		batches: map[string]*queueview.Expected{}, clients: map[string]*queueview.Expected{}, unplaced: map[string]int{},
	}
	for a, e := range running {
		f.running[a] = expectedOf(result.Running[a.worker])
		f.extendEnds(e, result.Running[a.worker])
	}
	for i, estimate := range result.Waiting {
		e := entryOf(estimate.Prompt)
		f.index[e] = i
		if estimate.Reason == schedule.ReasonNoWorker {
			f.unplaced[estimate.Prompt.Demand]++
		}
		if !isPaused {
			f.extendEnds(e, estimate)
		}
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

// batchEnd returns when the last queued prompt of a batch is expected to end. s.mu must not be held.
func (s *Server) batchEnd(id string) (time.Time, bool) {
	if last := s.currentForecast().batches[id]; last != nil {
		return last.End, true
	}
	return time.Time{}, false
}

// announceForecasts emits the forecast of each new prompt that has waited for announceAfter. Of a
// burst it covers the first maxArrivals prompts.
func (s *Server) announceForecasts() {
	s.mu.Lock()
	s.queue.arrivals = slices.DeleteFunc(s.queue.arrivals, func(e *entry) bool { return !e.isPending() })
	isDue := len(s.queue.arrivals) > 0 && time.Since(s.queue.arrivals[0].created) >= announceAfter
	s.mu.Unlock()
	if !isDue {
		return
	}
	f := s.currentForecast()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.arrivals = slices.DeleteFunc(s.queue.arrivals, func(e *entry) bool {
		if _, isForecast := f.index[e]; !isForecast || !e.isPending() || time.Since(e.created) < announceAfter {
			return false
		}
		p := s.describePrompt(e, f)
		waiting := event.PromptWaiting{Prompt: p.ID, Reason: p.Reason, Why: p.Why}
		if p.Expected != nil {
			waiting.ExpectedSeconds = max(time.Until(p.Expected.End).Seconds(), 0)
		}
		s.cfg.Events.Emit(waiting)
		return true
	})
}
