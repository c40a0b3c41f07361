// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

var (
	image = Work{Kind: 1, Models: 1, Steps: 10}
	video = Work{Kind: 2, Models: 2, Steps: 10}
)

func at(seconds float64) time.Time { return time.Unix(1e9, 0).Add(toDuration(seconds)) }

func secondsOf(instant time.Time) float64 { return instant.Sub(at(0)).Seconds() }

// observe runs work on a worker from time 0: a load, 1 s of other nodes, and the steps.
func observe(t *Times, worker string, work Work, load, step float64) {
	r := t.Begin(worker, "", work, at(0))
	for i := 1; i <= int(work.Steps); i++ {
		r.Progress("3", i, int(work.Steps), at(load+float64(i)*step))
	}
	t.Finish(r, at(load+float64(work.Steps)*step+1), true)
}

// fixture is a queue whose workers have the given seconds per step of image.
type fixture struct {
	*Queue
	workers  []Worker
	able     func(*Prompt) []Candidate
	sequence uint64
}

func newFixture(config Config, steps ...float64) *fixture {
	f := &fixture{Queue: NewQueue(config, NewTimes())}
	var all []Candidate
	for i, step := range steps {
		name := string(rune('a' + i))
		f.workers, all = append(f.workers, Worker{Name: name}), append(all, Candidate{Worker: name})
		if step > 0 {
			observe(f.times, name, image, 5, step)
			observe(f.times, name, image, 0, step)
		}
	}
	f.able = func(*Prompt) []Candidate { return all }
	return f
}

func (f *fixture) add(n int, p Prompt) {
	for range n {
		f.sequence++
		added := p
		if added.Sequence = f.sequence; p.Number == 0 {
			added.Number = float64(f.sequence)
		}
		f.Add(&added)
	}
}

func (f *fixture) decide(now float64) Decision {
	for {
		d := f.Decide(at(now), f.workers)
		if len(d.Unresolved) == 0 {
			return d
		}
		for _, p := range d.Unresolved {
			f.SetCandidates(p.Demand, f.able(p))
		}
	}
}

func (f *fixture) occupy(i int, work Work) {
	f.workers[i].Run = f.times.Begin(f.workers[i].Name, "", work, at(0))
}

// requireStarts compares a decision with a text such as "1:a 2:b" of sequences and workers.
func (f *fixture) requireStarts(t *testing.T, now float64, want string) {
	t.Helper()
	var got []string
	for _, s := range f.decide(now).Starts {
		got = append(got, fmt.Sprint(s.Prompt.Sequence, ":", s.Worker))
	}
	if strings.Join(got, " ") != want {
		t.Fatalf("at %g s the starts are %q, want %q", now, got, want)
	}
}

func (f *fixture) forecast(now float64) Forecast { return f.Snapshot(at(now), f.workers).Forecast() }

func requireNear(t *testing.T, what string, got, want float64) {
	t.Helper()
	if math.Abs(got-want) > 0.05*want {
		t.Errorf("%s is %.2f, want %.2f", what, got, want)
	}
}

func TestDescribe(t *testing.T) {
	const graph = `{"1":{"class_type":"UNETLoader","inputs":{"unet_name":"sub\\flux.safetensors"}},
		"2":{"class_type":"EmptyLatentImage","inputs":{"width":512}}, "5":7,
		"3":{"class_type":"KSampler","inputs":{"seed":11,"steps":20,"cfg":4,"model":["1",0]}},
		"4":{"class_type":"LoraLoader","inputs":{"lora_name":"ink.safetensors"}}}`
	base := Describe([]byte(graph))
	for _, c := range []struct {
		old, new                 string
		isSameKind, isSameModels bool
		steps                    uint32
	}{
		{"11", "12", true, true, 20},
		{`"2":`, `"9":`, true, true, 20},
		{"ink", "oil", true, true, 20},
		{"20", "30", true, true, 30},
		{"20", `20,"start_at_step":5,"end_at_step":10000`, true, true, 15},
		{"20", "-1", true, true, 0},
		{"20", "1e300", true, true, maxSteps},
		{"512", "1024", false, true, 20},
		{`"cfg":4`, `"cfg":1`, false, true, 20},
		{"flux", "wan", false, false, 20},
	} {
		got := Describe([]byte(strings.Replace(graph, c.old, c.new, 1)))
		if (got.Kind == base.Kind) != c.isSameKind || (got.Models == base.Models) != c.isSameModels || got.Steps != c.steps {
			t.Errorf("%s in place of %s gives %+v from %+v", c.new, c.old, got, base)
		}
	}
	if got := listModelFiles(parseNodes([]byte(graph))); !slices.Equal(got, []string{"sub/flux.safetensors"}) {
		t.Errorf("model files: %q", got)
	}
	if got := Describe([]byte("[")); got != (Work{}) {
		t.Errorf("malformed JSON gives %+v", got)
	}
}

func TestUnknownPromptsTakeFreeWorkersInOrder(t *testing.T) {
	f := newFixture(Config{}, 0, 0, 0)
	f.occupy(0, image)
	f.add(3, Prompt{Work: image})
	f.add(1, Prompt{Work: image, Number: -1})
	f.requireStarts(t, 29, "4:b 1:c")
	f.workers[1].Foreign = 1
	f.requireStarts(t, 0, "4:c 1:b")
}

func TestPromptWaitsForFasterWorkerUntilItIsOverdue(t *testing.T) {
	f := newFixture(Config{}, 1, 10)
	f.occupy(0, image)
	f.add(1, Prompt{Work: image})
	if d := f.decide(5); len(d.Starts) > 0 || d.RecheckAfter == 0 {
		t.Fatalf("the decision is %+v, want a wait with a recheck", d)
	}
	e := f.forecast(5).Waiting[0]
	if e.Reason != ReasonFasterWorker || !strings.Contains(e.Explain(), "waits for a,") || !e.Earliest.Before(e.End) || !e.Latest.After(e.End) {
		t.Errorf("the estimate is %+v", e)
	}
	requireNear(t, "the expected end", secondsOf(e.End), 22)
	f.requireStarts(t, 300, "1:b")

	f.workers[0] = Worker{Name: "a", IsBusy: true}
	f.requireStarts(t, 5, "1:b")
}

func TestSlowWorkerTakesAPromptFromTheBack(t *testing.T) {
	for slowdown, want := range map[float64]float64{10: 9, 20_000: 18_200} {
		f := newFixture(Config{}, 1, slowdown)
		f.occupy(0, image)
		f.add(30_000, Prompt{Work: image})
		starts := f.decide(0).Starts
		if len(starts) != 1 {
			t.Fatalf("%d prompts start", len(starts))
		}
		requireNear(t, "the position of the prompt", float64(starts[0].Prompt.Sequence), want)
	}
}

func TestBlockedPromptsAreSkipped(t *testing.T) {
	f := newFixture(Config{}, 1, 1, 1)
	f.able = func(p *Prompt) (out []Candidate) {
		for _, name := range p.Demand {
			out = append(out, Candidate{Worker: string(name)})
		}
		return out
	}
	f.SetHeld("held", true)
	f.add(20_000, Prompt{Work: image, Demand: "abc", Batch: "held"})
	f.add(1, Prompt{Work: image, Demand: "z"})
	f.add(20_000, Prompt{Work: image, Demand: "ab"})
	f.add(1, Prompt{Work: image, Demand: "c"})
	f.requireStarts(t, 0, "20002:a 20003:b 40002:c")
	waiting := f.forecast(0).Waiting
	for i, want := range map[int]Reason{0: ReasonStarting, 2: ReasonBusy, 20_001: ReasonPaused, 40_001: ReasonNoWorker} {
		if waiting[i].Reason != want {
			t.Errorf("estimate %d has reason %q, want %q", i, waiting[i].Reason, want)
		}
	}
	f.SetHeld("held", false)
	f.requireStarts(t, 0, "1:a 2:b 3:c")
	f.able = func(*Prompt) []Candidate { return []Candidate{{Worker: "b"}} }
	f.InvalidateCandidates()
	f.requireStarts(t, 0, "1:b")
}

func TestLoadIsLearnedApart(t *testing.T) {
	f := newFixture(Config{}, 1, 1)
	observe(f.times, "b", video, 40, 2)
	observe(f.times, "b", video, 0, 2)
	f.add(1, Prompt{Work: video})
	f.requireStarts(t, 0, "1:b")
	requireNear(t, "the duration with loaded models", f.forecast(0).Waiting[0].Duration.Seconds(), 21)
	f.workers = f.workers[1:]
	observe(f.times, "b", image, 0, 1)
	requireNear(t, "the duration with recent models", f.forecast(0).Waiting[0].Duration.Seconds(), 21+40*recentFraction)
	f.times.Unload("b")
	requireNear(t, "the duration after an unload", f.forecast(0).Waiting[0].Duration.Seconds(), 61)
}

func TestFallbacks(t *testing.T) {
	f := newFixture(Config{}, 1, 4)
	durationOn := func(worker int, work Work) float64 {
		q := NewQueue(Config{}, f.times)
		q.Add(&Prompt{Work: work})
		return q.Snapshot(at(0), f.workers[worker:worker+1]).Forecast().Waiting[0].Duration.Seconds()
	}
	requireNear(t, "twice the steps", durationOn(0, Work{Kind: 1, Models: 1, Steps: 20}), 21)
	requireNear(t, "the ratio for an unknown kind", durationOn(1, video)/durationOn(0, video), 4)
	f.times.SuggestStep("a", video, 3*time.Second)
	f.times.SuggestSize(video, 20e9)
	requireNear(t, "the suggested duration", durationOn(0, video), 50)
	requireNear(t, "the same on the slower worker", durationOn(1, video), 140)

	for _, succeeded := range []bool{true, false} {
		r := f.times.Begin("a", "", image, at(0))
		if succeeded {
			r.Cached("KSampler")
		}
		f.times.Finish(r, at(0.1), succeeded)
	}
	f.times.SuggestStep("a", image, time.Minute)
	requireNear(t, "the duration after a cached run, a failure and a suggestion", durationOn(0, image), 11)
}

func TestFirstRunInformsTheForecast(t *testing.T) {
	f := newFixture(Config{}, 0)
	f.occupy(0, video)
	f.add(1, Prompt{Work: video})
	for step := 1; step <= 3; step++ {
		f.workers[0].Run.Progress("3", step, 10, at(60*float64(step)))
	}
	forecast := f.forecast(180)
	requireNear(t, "the end of the running prompt", secondsOf(forecast.Running["a"].End), 600)
	requireNear(t, "the end of the waiting prompt", secondsOf(forecast.Waiting[0].End), 1200)
}

func TestSharedDeployment(t *testing.T) {
	f := newFixture(Config{}, 1, 1, 1.5)
	f.able = func(*Prompt) []Candidate { return []Candidate{{"a", "flux"}, {"b", "flux"}, {"c", ""}} }
	f.add(2, Prompt{Work: image})
	f.requireStarts(t, 0, "1:a 2:c")
	if got := f.decide(0).Starts[0].Shared; got != "flux" {
		t.Errorf("the start shares %q", got)
	}

	// Two runs that share the deployment take twice as long, but teach the time of one alone.
	for i := range 2 {
		f.workers[i].Run = f.times.Begin(f.workers[i].Name, "flux", image, at(0))
	}
	requireNear(t, "the end of a shared run", secondsOf(f.forecast(0).Running["a"].End), 21)
	for step := 1; step <= 10; step++ {
		f.workers[0].Run.Progress("3", step, 10, at(2*float64(step)))
		f.workers[1].Run.Progress("3", step, 10, at(2*float64(step)))
	}
	f.times.Finish(f.workers[0].Run, at(21), true)
	step, _ := f.times.Tables[stepTable].estimate(image.Kind, 0)
	requireNear(t, "the learned step", step, 1)
}

// serve starts n prompts one after the other and returns their clients.
func (f *fixture) serve(n int) (clients string) {
	for range n {
		p := f.decide(0).Starts[0].Prompt
		f.Start(p)
		clients += p.Client
	}
	return clients
}

func TestFairShares(t *testing.T) {
	f := newFixture(Config{IsFair: true, Weights: map[string]float64{"w": 3}}, 1)
	observe(f.times, "a", video, 0, 4.3)
	observe(f.times, "a", video, 0, 4.3)
	f.add(1000, Prompt{Client: "h", Work: image})
	f.serve(100)

	// The new clients have no credit for their idle time, and front gains no turn.
	f.add(1000, Prompt{Client: "w", Work: image})
	f.add(1000, Prompt{Client: "v", Work: video, Number: -1})
	if !slices.ContainsFunc(f.forecast(0).Waiting[:9], func(e Estimate) bool { return e.Reason == ReasonShare }) {
		t.Error("no prompt waits for the turn of another client")
	}
	served := f.serve(340)
	for client, want := range map[string]float64{"h": 80, "w": 240, "v": 20} {
		requireNear(t, "the prompts of "+client, float64(strings.Count(served, client)), want)
	}

	// A client that sends one prompt at a time keeps its usage in between.
	served = ""
	for range 180 {
		if f.lanes["s"] == nil {
			f.add(1, Prompt{Client: "s", Work: video})
		}
		served += f.serve(1)
	}
	if n := strings.Count(served, "s"); n < 9 || n > 11 {
		t.Errorf("the client got %d of 180 turns, want 10", n)
	}
}

func TestWrongPricesAreSettled(t *testing.T) {
	for name, c := range map[string]struct {
		seconds   float64 // of each prompt of client n
		succeeded bool
		want      float64 // prompts of client h per prompt of client n
	}{
		"a new short kind":        {seconds: 1.1, succeeded: true, want: 0.1},
		"a new long kind":         {seconds: 110, succeeded: true, want: 10},
		"a kind that fails early": {seconds: 1.1, want: 0.1},
		"a kind that fails late":  {seconds: 110, want: 10},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(Config{IsFair: true}, 1)
			f.add(100, Prompt{Client: "n", Work: Work{Kind: 3}})
			f.add(100, Prompt{Client: "h", Work: image})
			turns := map[string]float64{}
			for range 22 {
				p := f.decide(0).Starts[0].Prompt
				f.Start(p)
				turns[p.Client]++
				if p.Client == "n" {
					r := f.times.Begin("a", "", p.Work, at(0))
					f.times.Finish(r, at(c.seconds), c.succeeded)
					f.Settle(p, r, at(c.seconds))
				}
			}
			requireNear(t, "the ratio of turns", turns["h"]/turns["n"], c.want)
		})
	}
}

func TestPausedClientEarnsNoCredit(t *testing.T) {
	f := newFixture(Config{IsFair: true}, 1)
	f.SetHeld("held", true)
	f.add(100, Prompt{Client: "p", Work: image, Batch: "held"})
	f.add(200, Prompt{Client: "h", Work: image})
	f.serve(100)
	f.SetHeld("held", false)
	if served := f.serve(20); strings.Count(served, "p") > 11 {
		t.Errorf("the turns are %s", served)
	}
}

func TestLearnedStateIsBoundedAndSurvivesEncoding(t *testing.T) {
	times := NewTimes()
	for i := range maxWorkers + 50 {
		observe(times, strconv.Itoa(i), Work{Kind: uint64(i), Models: uint64(i), Steps: 2}, 5, 1)
	}
	if len(times.slots) != maxWorkers || len(times.Tables[stepTable].Rows) != maxRows {
		t.Errorf("%d workers and %d kinds are kept", len(times.slots), len(times.Tables[stepTable].Rows))
	}
	data, err := times.Clone().Encode()
	if err != nil {
		t.Fatal(err)
	}
	decoded, err := DecodeTimes(data)
	if err != nil {
		t.Fatal(err)
	}
	step, _ := decoded.Tables[stepTable].estimate(maxWorkers, decoded.slots[strconv.Itoa(maxWorkers)])
	requireNear(t, "the decoded step", step, 1)
	for _, damaged := range []string{
		"", "{}", `{"version":2}`, `{"version":1,"typical":-1}`, `{"version":1,"tables":[{"rows":{"1":null}}]}`,
		`{"version":1,"tables":[{"rows":{"1":{"base":1,"cells":[{"w":3,"s":1}]}}}]}`,
	} {
		if _, err := DecodeTimes([]byte(damaged)); err == nil {
			t.Errorf("%q was decoded", damaged)
		}
	}
}

// TestRandomFarms runs random farms whose real times contradict the learned ones. Starts are
// valid and agree with the forecast, some worker is always busy, and every prompt runs.
func TestRandomFarms(t *testing.T) {
	for seed := range uint64(150) {
		r := rand.New(rand.NewPCG(seed, 0))
		f := newFixture(Config{IsFair: seed%2 == 0}, make([]float64, 1+r.IntN(6))...)
		f.able = func(p *Prompt) (out []Candidate) {
			for i, w := range f.workers {
				if d := int(p.Demand[0]); i == d%len(f.workers) || d>>i&1 == 1 {
					out = append(out, Candidate{w.Name, []string{"", "x", ""}[(i+d)%3]})
				}
			}
			return out
		}
		waiting, now := 0, 0.0
		for ; now < 1000 || waiting > 0; now += 30 * r.Float64() {
			if now > 1e5 {
				t.Fatalf("seed %d: %d prompts never start", seed, waiting)
			}
			if n := r.IntN(3); now < 1000 {
				kind := r.Uint64N(4)
				f.add(n, Prompt{Client: strconv.Itoa(r.IntN(3)), Demand: strconv.Itoa(r.IntN(8)), Number: float64(r.IntN(9) - 2), Work: Work{kind, kind, r.Uint32N(5)}})
				waiting += n
			}
			for i, w := range f.workers {
				if w.Run != nil && r.IntN(2) == 0 {
					f.times.Finish(w.Run, at(now), r.IntN(9) > 0)
					f.workers[i].Run = nil
				} else if w.Run != nil {
					w.Run.Progress("3", r.IntN(6), 5, at(now))
				}
			}
			waiting -= f.startAndCheck(t, now, waiting)
			if waiting > 0 && !slices.ContainsFunc(f.workers, func(w Worker) bool { return w.Run != nil }) {
				t.Fatalf("seed %d: all workers are idle while %d prompts wait", seed, waiting)
			}
		}
		if n := len(f.lanes) + len(f.idle) + len(f.demands) + len(f.batches) + len(f.sets); n > 0 {
			t.Fatalf("seed %d: the empty queue keeps %d objects", seed, n)
		}
	}
}

func (f *fixture) startAndCheck(t *testing.T, now float64, waiting int) int {
	t.Helper()
	starts, estimates := f.decide(now).Starts, f.forecast(now).Waiting
	if len(estimates) != waiting {
		t.Fatalf("%d estimates for %d prompts", len(estimates), waiting)
	}
	previous := map[string]*Prompt{}
	for _, e := range estimates {
		if e.Start.Before(at(now)) || e.End.Before(e.Start) || e.End.Before(e.Earliest) || e.Latest.Before(e.End) {
			t.Fatalf("the times of %+v are out of order", e)
		}
		if p := previous[f.laneKey(e.Prompt)]; p != nil && comparePrompts(p, e.Prompt) > 0 {
			t.Fatalf("%+v is ahead of %+v", p, e.Prompt)
		}
		previous[f.laneKey(e.Prompt)] = e.Prompt
		if isStart := slices.ContainsFunc(starts, func(s Start) bool { return s.Prompt == e.Prompt }); isStart != (e.Reason == ReasonStarting) {
			t.Fatalf("the estimate %+v contradicts the starts %+v", e, starts)
		}
	}
	for _, s := range starts {
		w := &f.workers[s.Worker[0]-'a']
		if w.Run != nil || !slices.Contains(f.able(s.Prompt), Candidate{s.Worker, s.Shared}) {
			t.Fatalf("%+v cannot start", s)
		}
		f.Start(s.Prompt)
		w.Run = f.times.Begin(s.Worker, s.Shared, s.Prompt.Work, at(now))
	}
	return len(starts)
}
