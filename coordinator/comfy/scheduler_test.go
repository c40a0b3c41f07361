// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/internal/event"
)

// timedWorker is a worker that sleeps. The test may change it while the bubble is idle.
type timedWorker struct {
	WorkerStatus
	candidate Candidate
	run, load time.Duration
	// clockRate is the rate of its clock, which begins in 1970.
	clockRate float64
	isLoaded  bool
	failure   error
	isCached  bool // the sampler's result is cached
	refuses   bool
	passedOn  []string // ids of the prompts that failed with ErrWorkerFault
}

// timedFarm is a Scheduler over timedWorkers, and a server for it. It runs in a synctest bubble.
type timedFarm struct {
	*fakeBackend
	t       *testing.T
	server  *Server
	workers []*timedWorker
	stop    func()

	// fakeBackend.mu guards these fields.
	revision    uint64
	resolutions int
	order       []string // ID@WORKER, as prompts began
	events      []event.Event
	count       int
}

const timedSteps = 10

func newTimedFarm(t *testing.T, cfg Config, workers ...*timedWorker) *timedFarm {
	f := &timedFarm{fakeBackend: newFake(t, 0, nil), t: t, workers: workers}
	for _, w := range workers {
		w.Live, w.candidate.Worker = true, w.Name
	}
	cfg.Backend, cfg.Dir = f, t.TempDir()
	cfg.Events = func(e event.Event) { f.locked(func() { f.events = append(f.events, e) }) }
	var err error
	if f.server, err = New(cfg.AcceptingAnyID()); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	ready := make(chan struct{})
	running.Go(func() { _ = f.server.RunQueue(ctx, func() { close(ready) }) })
	<-ready
	f.stop = func() { cancel(); running.Wait() }
	t.Cleanup(f.stop)
	synctest.Wait()
	return f
}

func (f *timedFarm) locked(fn func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	fn()
}

func (f *timedFarm) Workers() (all []WorkerStatus, revision uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, w := range f.workers {
		all = append(all, w.WorkerStatus)
	}
	return all, f.revision
}

func (f *timedFarm) Candidates(*Prompt) (all []Candidate, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.resolutions++
	for _, w := range f.workers {
		all = append(all, w.candidate)
	}
	return all, nil
}

func (f *timedFarm) ReserveOn(p *Prompt, name string) (Lease, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	w := f.workers[slices.IndexFunc(f.workers, func(w *timedWorker) bool { return w.Name == name })]
	if w.Leased || w.refuses {
		return nil, ErrBusy
	}
	if slices.Contains(w.passedOn, p.ID) {
		return nil, ErrPassedOn
	}
	if errors.Is(w.failure, ErrWorkerFault) {
		w.passedOn = append(w.passedOn, p.ID)
	}
	l := &timedLease{farm: f, worker: w, state: *w, id: p.ID}
	w.Leased, w.isLoaded, f.order = true, true, append(f.order, p.ID+"@"+name)
	return l, nil
}

type timedLease struct {
	farm   *timedFarm
	worker *timedWorker
	state  timedWorker // when it was reserved
	id     string
}

func (l *timedLease) Worker() string { return l.state.Name }
func (l *timedLease) IsCut() bool    { return false }
func (l *timedLease) Interrupt()     {}
func (l *timedLease) Release()       { l.farm.change(func() { l.worker.Leased = false }) }

func (l *timedLease) Run(ctx context.Context, sink Sink) error {
	w, began := l.state, time.Now()
	clock := func() int64 { return 1e6 + int64(w.clockRate*float64(time.Since(began).Milliseconds())) }
	say(sink, "execution_start", `{"prompt_id":%q,"timestamp":%d}`, l.id, clock())
	if w.isCached {
		say(sink, "execution_cached", `{"nodes":["3"],"prompt_id":%q}`, l.id)
		w.run = time.Millisecond
	}
	if w.failure != nil {
		w.run = time.Millisecond
	}
	for step := 1; step <= timedSteps; step++ {
		pause := w.run / timedSteps
		if step == 1 && !w.isLoaded {
			pause += w.load
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return ctx.Err()
		}
		say(sink, "progress", `{"value":%d,"max":%d,"prompt_id":%q,"node":"3"}`, step, timedSteps, l.id)
	}
	if w.failure == nil {
		say(sink, "execution_success", `{"prompt_id":%q,"timestamp":%d}`, l.id, clock())
	}
	return w.failure
}

const timedPrompt = `{"prompt_id":%q,"prompt":{
"4":{"class_type":"TestLoader","inputs":{"file":"flux.safetensors"}},
"3":{"class_type":"TestSampler","inputs":{"model":["4",0],"steps":10}}}}`

// submit queues prompts of a client, named after it and numbered, and returns the last id.
func (f *timedFarm) submit(client string, n int) (id string) {
	f.t.Helper()
	f.classes["TestLoader"] = []byte(`{"input":{"required":{"file":["STRING"]}},"output":["MODEL"]}`)
	f.classes["TestSampler"] = []byte(`{"input":{"required":{"model":["MODEL"],"steps":["INT"]}},"output":[],"output_node":true}`)
	for range n {
		f.count++
		id = fmt.Sprint(client, f.count)
		w, ctx := httptest.NewRecorder(), WithCaller(f.t.Context(), client, false)
		f.server.Handler().ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", "/prompt", strings.NewReader(fmt.Sprintf(timedPrompt, id))))
		if w.Code != http.StatusOK {
			f.t.Fatalf("POST /prompt: %d %s", w.Code, w.Body)
		}
		synctest.Wait()
	}
	return id
}

func (f *timedFarm) pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// train runs two prompts on every worker, and forgets their order.
func (f *timedFarm) train() {
	for range 2 {
		for _, w := range f.workers {
			f.change(func() {
				for _, other := range f.workers {
					other.Live = other == w
				}
			})
			f.submit("train", 1)
			f.pass(w.run + w.load + time.Second)
		}
	}
	f.change(func() {
		for _, w := range f.workers {
			w.Live = true
		}
		f.order, f.events, f.count = nil, nil, 0
	})
}

func (f *timedFarm) wantOrder(want string) {
	f.t.Helper()
	f.locked(func() {
		if got := strings.Join(f.order, " "); got != want {
			f.t.Errorf("prompts began as %q, want %q", got, want)
		}
	})
}

// wantEnd checks that a prompt is expected to end after about the given time.
func (f *timedFarm) wantEnd(id string, after time.Duration) queueview.Prompt {
	f.t.Helper()
	p, _ := f.server.monitor.describeID(id)
	if p.Expected == nil {
		f.t.Fatalf("no expected end: %+v", p)
	}
	if got := time.Until(p.Expected.End); (got-after).Abs() > after/10 || p.Expected.Earliest.After(p.Expected.End) || p.Expected.Latest.Before(p.Expected.End) {
		f.t.Errorf("%s ends in %v (%+v), want %v", id, got, p.Expected, after)
	}
	return p
}

func slowAndFast() []*timedWorker {
	return []*timedWorker{{WorkerStatus: WorkerStatus{Name: "slow"}, run: 100 * time.Second}, {WorkerStatus: WorkerStatus{Name: "fast"}, run: 10 * time.Second}}
}

// The slow worker's clock runs backwards, and the fast one's is a hundred times too fast.
func TestPromptsWaitForAFasterWorkerWhateverItsClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		workers := slowAndFast()
		workers[0].clockRate, workers[1].clockRate = -1, 100
		f := newTimedFarm(t, Config{}, workers...)
		f.train()
		f.submit("a", 3)
		f.wantEnd("a1", 10*time.Second)
		if p := f.wantEnd("a3", 30*time.Second); p.Reason != "faster_worker" || p.Worker != "fast" || p.Position != 2 {
			t.Errorf("%+v", p)
		}
		f.pass(time.Minute)
		f.wantOrder("a1@fast a2@fast a3@fast")
		var texts []string
		for _, e := range f.events {
			texts = append(texts, e.Text())
			if done, ok := e.(event.PromptFinished); ok && (done.WorkerSeconds != 10 || done.Client != "a") {
				t.Errorf("usage: %+v", done)
			}
		}
		for _, want := range []string{"a1 runs on fast and is expected to end in 10", "a3 waits and is expected to end in 2"} {
			if !strings.Contains(strings.Join(texts, "\n"), want) {
				t.Errorf("no event has %q: %q", want, texts)
			}
		}
		if f.resolutions != 1 {
			t.Errorf("candidates were requested %d times without a change of the workers", f.resolutions)
		}
	})
}

func TestAnOverdueWorkerLosesItsWaitingPrompt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTimedFarm(t, Config{}, slowAndFast()...)
		f.train()
		f.workers[1].run = 24 * time.Hour
		f.submit("a", 2)
		f.pass(time.Minute)
		f.wantOrder("a1@fast")
		f.pass(10 * time.Minute)
		f.wantOrder("a1@fast a2@slow")
	})
}

func TestCachedAndFailedRunsTeachNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTimedFarm(t, Config{}, slowAndFast()[0])
		f.train()
		for _, w := range []timedWorker{{isCached: true}, {failure: &PromptError{Message: "no memory"}}, {}} {
			f.workers[0].isCached, f.workers[0].failure = w.isCached, w.failure
			f.submit("a", 1)
			f.pass(time.Second)
		}
		f.wantEnd("a3", 99*time.Second)
	})
}

func TestLoadedModelsAttractPromptsUntilTheyAreUnloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		workers := slowAndFast()
		workers[0].run, workers[0].load, workers[1].load = 20*time.Second, time.Minute, time.Minute
		f := newTimedFarm(t, Config{}, workers...)
		f.train()
		for _, cold := range []*timedWorker{workers[1], workers[0]} {
			f.change(func() { cold.isLoaded, cold.Unloads = false, 1 })
			f.submit("a", 1)
			f.pass(30 * time.Second)
		}
		f.wantOrder("a1@slow a2@fast")
		f.wantEnd("a2", 40*time.Second)
	})
}

func TestLearnedTimesSurviveARestart(t *testing.T) {
	blobs, err := blobstore.OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		f := newTimedFarm(t, Config{Blobs: blobs}, slowAndFast()...)
		f.train()
		f.stop()
		f = newTimedFarm(t, Config{Blobs: blobs}, slowAndFast()...)
		f.submit("a", 2)
		f.wantOrder("a1@fast")
		f.stop()
		if err := blobstore.PutBytes(t.Context(), blobs, timesKey, []byte(`{"version":`)); err != nil {
			t.Fatal(err)
		}
		f = newTimedFarm(t, Config{Blobs: blobs}, slowAndFast()...)
		f.submit("a", 2)
		f.wantOrder("a1@slow a2@fast")
	})
}

func TestThePlannersFigureIsTheFirstEstimate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		workers := slowAndFast()
		workers[0].candidate.StepSeconds, workers[1].candidate.StepSeconds = 10, 1
		f := newTimedFarm(t, Config{}, workers...)
		f.wantEnd(f.submit("a", 2), 20*time.Second)
		f.wantOrder("a1@fast")
	})
}

func TestClientsTakeTurnsByWeight(t *testing.T) {
	for order, want := range map[string]int{OrderNumber: 0, OrderFair: 6} {
		synctest.Test(t, func(t *testing.T) {
			f := newTimedFarm(t, Config{Order: order, Weights: map[string]float64{"b": 3}}, slowAndFast()[1])
			f.train()
			f.submit("a", 12)
			f.submit("b", 12)
			f.pass(85 * time.Second)
			if got := strings.Count(strings.Join(f.order, " "), "b"); got < want || got > want+want/6 {
				t.Errorf("order %s: %v", order, f.order)
			}
			if shares := f.server.monitor.describeQueue().Summary.Shares; len(shares) != 2 || shares[0].Waiting+shares[1].Waiting != 15 {
				t.Errorf("order %s: %+v", order, shares)
			}
		})
	}
}

func TestFirstClientDoesNotPayTheDefaultDuration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTimedFarm(t, Config{Order: OrderFair}, &timedWorker{WorkerStatus: WorkerStatus{Name: "fast"}, run: time.Second})
		f.submit("x", 12)
		f.submit("y", 12)
		f.pass(10 * time.Second)
		if got := strings.Count(strings.Join(f.order, " "), "x"); got < 4 || got > 6 {
			t.Errorf("the turns are %v", f.order)
		}
	})
}

func TestARefusalOrALostWorkerHoldsNoPromptForGood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTimedFarm(t, Config{}, slowAndFast()[1])
		w := f.workers[0]
		w.refuses = true
		if p, _ := f.server.monitor.describeID(f.submit("a", 1)); p.Reason != queueview.ReasonBusy {
			t.Errorf("refused: %+v", p)
		}
		f.change(func() { w.refuses, w.Live, w.Problem = false, false, "connection refused" })
		synctest.Wait()
		if q := f.server.monitor.describeQueue(); q.Next[0].Reason != queueview.ReasonNoWorker || q.Next[0].Expected != nil || len(q.Summary.Troubles) != 2 {
			t.Errorf("no worker: %+v", q)
		}
		f.change(func() { w.Live = true })
		synctest.Wait()
		f.wantOrder("a1@fast")
	})
}

// passOnToSlow returns a farm whose slow worker runs a1, and whose fast worker has failed a2 and fails all further prompts.
func passOnToSlow(t *testing.T) *timedFarm {
	f := newTimedFarm(t, Config{}, slowAndFast()...)
	f.workers[1].failure = ErrWorkerFault
	f.submit("a", 2)
	f.pass(time.Second)
	f.wantOrder("a1@slow a2@fast")
	return f
}

func TestWorkerContinuesAfterPassingAPromptOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := passOnToSlow(t)
		f.change(func() { f.workers[1].failure = nil })
		f.submit("a", 2)
		f.pass(200 * time.Second)
		f.wantOrder("a1@slow a2@fast a3@fast a4@fast a2@slow")
	})
}

func TestBrokenWorkerDoesNotTryTheWholeQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := passOnToSlow(t)
		f.submit("a", 18)
		f.pass(time.Minute)
		f.locked(func() {
			if tried := f.workers[1].passedOn; len(tried) != maxPassedOn+1 {
				t.Errorf("the broken worker tried %v", tried)
			}
		})
		f.pass(time.Hour)
		f.wantCompleted(20)
	})
}
