// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package activity

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/distorch/distorch/coordinator/internal/timeline"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const ms = int64(time.Millisecond)

// testPlan has a stage on den and a sequence-parallel stage on studio and attic.
func testPlan(epoch uint64) *pb.Plan {
	forecast := &pb.StageForecast{ComputeSeconds: 0.4, HopSeconds: 0.05}
	return &pb.Plan{
		DeploymentId: "id", Epoch: epoch, Forecast: &pb.Forecast{StepSeconds: 0.95, ForwardSeconds: 0.95, PairSeconds: 1.6},
		Workload: &pb.Workload{Dims: map[string]int64{"width": 512}},
		Stages: []*pb.Stage{
			{NodeName: "den", Device: "cuda:0", Forecast: forecast},
			{NodeName: "studio", Device: "cuda:0", Forecast: forecast, Members: []*pb.Member{{NodeName: "studio", Device: "cuda:0"}, {NodeName: "attic", Device: "cuda:0"}}},
		},
	}
}

// extra is what a forward takes beyond its usual second, in nanoseconds.
type extra struct{ queue, compute, weights, link, member, peers int64 }

// client feeds a tracker with a simulated clock.
type client struct {
	*Tracker
	key    Key
	now    time.Time
	steps  uint32
	plan   *pb.Plan
	events []event.StepSlow
}

func newClient(steps uint32) *client {
	c := &client{key: Key{"flux", "", "run"}, now: time.Unix(1000, 0), steps: steps, plan: testPlan(1)}
	c.Tracker = NewTracker(func(e event.Event) {
		if slow, ok := e.(event.StepSlow); ok {
			c.events = append(c.events, slow)
		}
	})
	return c
}

func (c *client) begin(step, branch uint32) Forward {
	return c.Begin(Request{Key: c.key, Step: step, Branch: branch, Steps: c.steps, Label: "a fox", Began: c.now})
}

func (c *client) answer(x extra) *Answer {
	first, second := 400*ms+x.compute+x.weights, 400*ms+x.member+x.peers
	arrived := 100*ms + first + x.link
	a := &Answer{Plan: c.plan, Attempts: 1, Attempted: c.now.Add(time.Duration(x.queue)), Stages: []*pb.StageTiming{
		{Spans: &pb.StageSpans{Arrived: 50 * ms, Began: 50 * ms, Ended: 50*ms + first, Devices: []*pb.DeviceSpans{{Elapsed: first, Weights: x.weights}}}},
		{Spans: &pb.StageSpans{Arrived: arrived, Began: arrived, Ended: arrived + second, Devices: []*pb.DeviceSpans{
			{Elapsed: second, Peers: x.member + x.peers}, {Member: 1, Elapsed: second, Peers: 100*ms + x.peers, Sending: 200 * ms},
		}}},
	}}
	c.now = a.Attempted.Add(time.Duration(arrived + second + 100*ms))
	a.Ended = c.now
	return a
}

func (c *client) forward(step, branch uint32, x extra) {
	f := c.begin(step, branch)
	f.Done(c.answer(x))
}

func (c *client) activity() Activity { return c.Activities(c.now)["flux"] }

// sketch returns a timeline as text, in milliseconds.
func sketch(t timeline.Timeline) string {
	var b strings.Builder
	for _, r := range t.Rows {
		b.WriteString(r.Key + " " + r.Name)
		for _, s := range r.Spans {
			fmt.Fprintf(&b, " %s:%.0f-%.0f", s.Kind, s.Start*1e3, s.End*1e3)
		}
		b.WriteString("\n")
	}
	return b.String()
}

func TestProgress(t *testing.T) {
	c := newClient(4)
	for step := range uint32(2) {
		c.forward(step, 0, extra{})
		c.forward(step, 1, extra{})
		c.now = c.now.Add(500 * time.Millisecond)
	}
	c.forward(2, 0, extra{})
	a := c.activity()
	if a.Progress != "Step 3 of 4" || a.StepSeconds != 2 || a.SecondsLeft != 5 || a.Comparison != "25 % over the forecast" || a.Label != "a fox" || a.Last != nil {
		t.Errorf("during the third step: %+v", a)
	}
	if den := a.ForecastTimeline.Rows[1]; len(den.Spans) != 2 {
		t.Errorf("the forecast lacks uncond: %+v", den)
	}
	if idle := c.Activities(c.now.Add(time.Minute))["flux"]; idle.Running || idle.Progress != "Stopped after 2 of 4 steps" {
		t.Errorf("after its client was killed: %+v", idle)
	}
	c.forward(2, 1, extra{})
	c.forward(3, 0, extra{})
	c.forward(3, 1, extra{})
	want := Summary{Label: "a fox", Steps: 4, Seconds: 9, StepSeconds: 2, ForwardsPerStep: 2, ForecastSeconds: 1.6, Ended: c.now.UTC()}
	if a := c.activity(); a.Running || a.Progress != "Finished 4 steps" || a.Last == nil || *a.Last != want {
		t.Fatalf("after the last step: %+v, %+v", a, a.Last)
	}
	c.End(c.key)
	c.key.Name = "next"
	c.begin(0, 0)
	if a := c.activity(); a.Run != "next" || a.Progress != "Step 1 of 4" || a.Last == nil || *a.Last != want {
		t.Errorf("during the next run: %+v", a)
	}
}

func TestHeadlineReportsStepsFarSlowerThanForecast(t *testing.T) {
	for compute, want := range map[int64]string{
		100 * ms:  "",
		500 * ms:  "A measured step takes 1.50 s, 58 % over the forecast of 950 ms.",
		2800 * ms: "A measured step takes 3.80 s, 4.0 times the forecast of 950 ms.",
	} {
		c := newClient(2)
		c.forward(0, 0, extra{compute: 9000 * ms})
		second := c.begin(1, 0)
		if got := c.activity().Headline; got != "" {
			t.Errorf("after a slow first step: %q", got)
		}
		second.Done(c.answer(extra{compute: compute}))
		if got := c.activity().Headline; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestIdleTimeoutFollowsPauses(t *testing.T) {
	for pause, timeout := range map[time.Duration]time.Duration{0: 5 * time.Second, 2 * time.Second: 20 * time.Second, time.Minute: 30 * time.Second} {
		c := newClient(4)
		c.forward(0, 0, extra{})
		c.now = c.now.Add(pause)
		c.forward(1, 0, extra{})
		before, after := c.Activities(c.now.Add(timeout - time.Second))["flux"], c.Activities(c.now.Add(timeout + time.Second))["flux"]
		if !before.Running || after.Running {
			t.Errorf("with pauses of %v: running is %v before %v and %v after it", pause, before.Running, timeout, after.Running)
		}
	}
}

func TestPromptThatStartsLate(t *testing.T) {
	c := newClient(4)
	for _, f := range [][2]uint32{{0, 0}, {1, 0}, {0, 2}, {1, 2}} {
		c.forward(f[0], f[1], extra{})
	}
	if a := c.activity(); a.Progress != "Finished 4 steps" || len(a.Times) != 4 {
		t.Errorf("%+v", a)
	}
}

func TestSmallerRunHasNoForecast(t *testing.T) {
	c := newClient(0)
	f, a := c.begin(0, 0), c.answer(extra{})
	a.Dims = map[string]int64{"width": 256}
	f.Done(a)
	c.End(c.key)
	if got := c.activity(); got.ForecastSeconds != 0 || got.Comparison != "no forecast for this size" || got.Progress != "Finished 1 step" {
		t.Errorf("%+v", got)
	}
}

func TestMeasurementAndForecastShareRows(t *testing.T) {
	c := newClient(1)
	c.forward(0, 0, extra{queue: 10 * ms, weights: 30 * ms})
	c.End(c.key)
	want := `endpoint/0/0 coordinator queue:0-10 transfer:10-60 transfer:940-1040
device/0/0 den compute:60-460 wait_weights:460-490
link/0/0 den → studio transfer:490-540
device/1/0 studio compute:540-940
exchange/1/0 exchange transfer:540-740
device/1/1 attic compute:540-840 wait_peer:840-940
`
	if got := sketch(*c.activity().Timeline); got != want {
		t.Errorf("measured:\n%s", got)
	}
	want = `endpoint/0/0 coordinator transfer:0-50 transfer:900-950
device/0/0 den compute:50-450
link/0/0 den → studio transfer:450-500
device/1/0 studio compute:500-900
exchange/1/0 exchange
device/1/1 attic compute:500-900
`
	if got := sketch(Forecast(c.plan)); got != want {
		t.Errorf("forecast:\n%s", got)
	}
}

func TestPipelinesAndRanksWithoutReports(t *testing.T) {
	c := newClient(1)
	c.plan.Stages = []*pb.Stage{{NodeName: "den"}, {NodeName: "studio", Pipeline: 1, Ranks: []*pb.Rank{{Device: "cuda:0"}, {Device: "cuda:1"}}}}
	for pipeline, f := range []Forward{c.begin(0, 0), c.begin(0, 1)} {
		f.Done(&Answer{Plan: c.plan, Pipeline: pipeline, Attempted: c.now, Ended: c.now.Add(time.Second), Stages: []*pb.StageTiming{
			{Spans: &pb.StageSpans{Arrived: 100 * ms, Began: 200 * ms, Ended: 900 * ms}},
		}})
	}
	c.End(c.key)
	want := `endpoint/0/0 coordinator transfer:0-100 transfer:900-1000
device/0/0 den queue:100-200 compute:200-900
endpoint/1/0 coordinator transfer:0-100 transfer:900-1000
device/1/0 studio queue:100-200 compute:200-900
exchange/1/0 exchange
device/1/1 studio compute:200-900
`
	if got := c.activity().Timeline; sketch(*got) != want || !got.Coarse {
		t.Errorf("coarse: %v\n%s", got.Coarse, sketch(*got))
	}
}

func TestWrongReportsStayCausal(t *testing.T) {
	values := []int64{math.MinInt64, -ms, 0, 300 * ms, math.MaxInt64}
	for n := range 625 {
		a, b, x, y := values[n%5], values[n/5%5], values[n/25%5], values[n/125]
		c := newClient(1)
		f, answer := c.begin(0, 0), c.answer(extra{})
		answer.Stages[n%2].Spans = &pb.StageSpans{Sent: y, Arrived: a, Began: b, Ended: x, Devices: []*pb.DeviceSpans{
			{Member: 99}, {Elapsed: x}, {Member: 1, Delay: a, Elapsed: y, Weights: b, Peers: x, Sending: y},
		}}
		f.Done(answer)
		c.End(c.key)
		got := c.activity().Timeline
		for _, r := range got.Rows {
			if slices.ContainsFunc(r.Spans, func(s timeline.Span) bool { return s.Start < 0 || s.End <= s.Start || s.End > got.Seconds }) {
				t.Fatalf("a span lies outside the step:\n%s", sketch(*got))
			}
		}
		first, second := got.Rows[1].Spans, got.Rows[3].Spans
		if len(first) > 0 && len(second) > 0 && second[0].Start < first[len(first)-1].End {
			t.Fatalf("the second stage starts before the first ends:\n%s", sketch(*got))
		}
	}
}

func TestSlowSteps(t *testing.T) {
	for want, x := range map[string]extra{
		"":                                      {compute: 200 * ms},
		"den computed 2.00 s longer than usual": {compute: 2000 * ms},
		"den waited 500 ms longer for offloaded weights":                          {weights: 500 * ms},
		"the link den → studio took 500 ms longer than usual":                     {link: 500 * ms},
		"attic computed 500 ms longer than usual":                                 {member: 500 * ms},
		"studio waited 501 ms longer for the link to the other GPUs of its stage": {peers: 500 * ms, member: ms},
		"it waited 500 ms for the stages to accept it":                            {queue: 500 * ms},
	} {
		c := newClient(9)
		for step, x := range []extra{{compute: 5000 * ms}, {}, {}, x, {}, x} {
			c.forward(uint32(step), 0, x)
		}
		times := c.activity().Times
		if times[3].Cause != want || times[5].Cause != want || times[0].Cause != "" {
			t.Errorf("want the cause %q: %+v", want, times)
		}
		if len(c.events) != min(1, len(want)) || want != "" && (c.events[0].Step != 3 || c.events[0].ExpectedSeconds != 1) {
			t.Errorf("%q: events %+v", want, c.events)
		}
	}
}

func TestLoadingFailoverAndAnotherClient(t *testing.T) {
	c := newClient(9)
	c.forward(0, 0, extra{queue: 9000 * ms})
	c.forward(1, 0, extra{})
	other := c.Begin(Request{Key: Key{"flux", "other", "run"}, Began: c.now})
	c.forward(2, 0, extra{queue: 1000 * ms})
	other.Done(nil)
	c.now, c.plan = c.now.Add(eventInterval), testPlan(2)
	f, a := c.begin(3, 0), c.answer(extra{queue: 4000 * ms})
	a.Attempts, a.Delay = 2, "node den lost"
	f.Done(a)
	var causes []string
	for _, step := range c.activity().Times {
		causes = append(causes, step.Cause)
	}
	if want := []string{"it waited for the model to load", "", "it waited 1.00 s for another client's run", "node den lost"}; !slices.Equal(causes, want) || len(c.events) != 2 {
		t.Errorf("causes %q, events %+v", causes, c.events)
	}
}

func TestRetryIsNoFailover(t *testing.T) {
	for want, plan := range map[string]*pb.Plan{"it was retried": testPlan(1), "the deployment moved to a new plan": testPlan(2)} {
		c := newClient(9)
		c.forward(0, 0, extra{})
		c.forward(1, 0, extra{})
		c.plan = plan
		f, a := c.begin(2, 0), c.answer(extra{queue: 4000 * ms})
		a.Attempts = 2
		f.Done(a)
		if got := c.activity().Times[2].Cause; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestNoiseIsNotSlow(t *testing.T) {
	if isSlow(0.09, 0.01) || isSlow(24, 20) || !isSlow(26, 20) {
		t.Error("a step must be slower by both a factor and a duration")
	}
}

func TestBounds(t *testing.T) {
	c := newClient(2)
	for step := range uint32(2 * maxTimes) {
		c.forward(step, 0, extra{})
	}
	for branch := range uint32(10 * maxForwards) {
		c.forward(2*maxTimes, branch, extra{})
	}
	a := c.activity()
	if encoded, err := json.Marshal(a); err != nil || len(encoded) > 32<<10 || len(a.Times) != maxTimes || a.Steps != 0 {
		t.Errorf("%d bytes, %d times, %d steps: %v", len(encoded), len(a.Times), a.Steps, err)
	}
	for i := range 2 * maxRuns {
		c.Begin(Request{Key: Key{Name: fmt.Sprint(i)}}).Done(nil)
	}
	if len(c.runs) != maxRuns {
		t.Errorf("%d runs", len(c.runs))
	}
	label := CleanLabel("<b>\n\xff" + strings.Repeat("猫", 1<<16))
	if !utf8.ValidString(label) || len(label) > maxLabelBytes+len("…") || !strings.HasPrefix(label, "<b> \ufffd猫") {
		t.Errorf("label %q", label)
	}
}

func TestMerge(t *testing.T) {
	early, late := time.Unix(1, 0), time.Unix(2, 0)
	all := map[string]Activity{"a": {Run: "done", Began: late, Last: &Summary{Steps: 3}}, "b": {Run: "new", Began: late}}
	Merge(all, map[string]Activity{"a": {Run: "open", Running: true, Began: early}, "b": {Run: "old", Began: early}, "c": {Run: "only"}})
	if all["a"].Run != "open" || all["a"].Last == nil || all["b"].Run != "new" || all["c"].Run != "only" {
		t.Errorf("%+v", all)
	}
}

func TestClock(t *testing.T) {
	const latency = 5 * time.Millisecond
	attach := time.Unix(1000, 0)
	for _, drift := range []float64{-1e-4, 0, 1e-4} {
		// local converts an instant of the stage's clock exactly.
		local := func(remote time.Duration) time.Time {
			return attach.Add(latency + time.Duration(float64(remote)*(1+drift)))
		}
		c, remote := NewClock(attach), time.Duration(0)
		c.Observe(0, attach.Add(300*time.Millisecond)) // attaching to the next stage took a while
		for i := range 4 * 3600 {
			remote += 250 * time.Millisecond
			c.Observe(remote, local(remote).Add(latency+time.Duration(i%3)*40*time.Millisecond))
		}
		done := &pb.StageDone{Spans: &pb.StageSpans{Arrived: int64(remote), Ended: int64(remote), Devices: make([]*pb.DeviceSpans, 1000)}}
		got := c.Convert(done, 2, local(remote), -latency, local(remote).Add(time.Second))
		if off := time.Duration(got.Ended).Abs(); off > time.Millisecond || len(got.Devices) != 2 {
			t.Errorf("drift %g: off by %v after an hour, %d devices", drift, off, len(got.Devices))
		}
	}
	c := NewClock(attach) // the request to attach took 100 ms, and every other message 1 ms
	done := &pb.StageDone{Spans: &pb.StageSpans{Arrived: 10 * ms, Ended: 20 * ms}}
	if got := c.Convert(done, 1, attach, 109*time.Millisecond, attach.Add(121*time.Millisecond)); got.Arrived != 110*ms {
		t.Errorf("after a slow attach: %v", got)
	}
}
