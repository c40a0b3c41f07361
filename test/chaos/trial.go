// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/cluster"
)

// Bounds of what may be waited for. They are for a machine that is busy.
const (
	answerWithin = 30 * time.Second // from the fault, or from its end where that is needed
	backWithin   = 40 * time.Second // all is as before, from the end of the fault
)

// record is what came of a trial.
type record struct {
	Seed    uint64   `json:"seed"`
	Build   string   `json:"build"`
	Trial   string   `json:"trial"`
	Fault   string   `json:"fault"`
	Node    string   `json:"node"`
	Aimed   phase    `json:"aimed"`
	Phase   phase    `json:"phase"` // that it hit
	Longest float64  `json:"longest_forward_seconds"`
	Back    float64  `json:"all_back_seconds"` // from the end of the fault to the original plan
	Repeats int      `json:"repeats"`
	Wrong   []string `json:"wrong,omitempty"`
	Seen    []string `json:"seen,omitempty"` // in short, where something was wrong
	story   *story
}

func (r *record) wrong(format string, args ...any) {
	r.Wrong = append(r.Wrong, fmt.Sprintf(format, args...))
}

// story is what was seen, with the time since the fault.
type story struct {
	mu    sync.Mutex
	fault time.Time
	lines []string
	last  string
	told  []string // what a user read after the fault
	turns []string // of the lines: what became of nodes and plans
}

func (s *story) say(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	text := fmt.Sprintf(format, args...)
	if text == s.last {
		return
	}
	s.last = text
	since := "before "
	if !s.fault.IsZero() {
		since = fmt.Sprintf("%6.2f s", time.Since(s.fault).Seconds())
	}
	s.lines = append(s.lines, since+"  "+text)
}

// turn is say for what became of a node or a plan.
func (s *story) turn(format string, args ...any) {
	s.say(format, args...)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.turns = append(s.turns, fmt.Sprintf(format, args...))
}

const faultEnded = "the fault has ended"

// brief is what the deployment said last while the fault lasted, and the first turns.
func (s *story) brief() []string {
	const states, turns = 5, 9
	s.mu.Lock()
	defer s.mu.Unlock()
	end := slices.IndexFunc(s.lines, func(l string) bool { return strings.HasSuffix(l, faultEnded) })
	if end < 0 {
		end = len(s.lines)
	}
	return slices.Concat(s.lines[max(0, end-states):end], s.turns[:min(len(s.turns), turns)])
}

// begin says that a fault comes now; of several the last counts.
func (s *story) begin() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fault = time.Now()
}

// read notes a sentence that a user was shown.
func (s *story) read(text string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.fault.IsZero() && !slices.Contains(s.told, text) {
		s.told = append(s.told, text)
	}
}

// tells says whether a user has read one of the names since the fault.
func (s *story) tells(names ...string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.told, func(line string) bool {
		return slices.ContainsFunc(names, func(n string) bool { return strings.Contains(line, n) })
	})
}

// try runs one trial on a healthy cluster. sound is false if the cluster cannot be used for the
// next one.
func (w *world) try(ctx context.Context, t trial) (r *record, sound bool) {
	r = &record{Seed: t.seed, Trial: t.String(), Fault: t.fault.name, Aimed: t.phase, story: new(story)}
	if err := w.prepare(ctx, t, r); err != nil {
		r.wrong("before the fault: %v", err)
		return r, false
	}
	start := time.Now()
	watched, done := context.WithCancel(ctx)
	stop := make(chan struct{})
	var watcher, flying sync.WaitGroup
	watcher.Go(func() { w.watch(watched, r.story) })
	clientCtx, putDown := context.WithCancel(ctx)
	defer putDown()
	var picture *painting
	var painted error
	fly := sync.OnceFunc(func() {
		loads := (t.phase == beforeLoad || t.phase == loading) && !w.setup.switches
		// A command that finds no coordinator says so and ends.
		if !loads || !t.fault.coordinator {
			picture, painted = w.paint(clientCtx)
		}
		if painted == nil && !loads {
			painted = picture.begun(ctx)
		}
		flying.Go(func() { w.pilot.fly(ctx, runOf(t.seed), stop) })
	})
	other, err := w.strike(ctx, t, r, fly)
	fly()
	if err != nil {
		r.wrong("inject the fault: %v", err)
	}
	ended := w.endFault(ctx, t, r, other)
	close(stop)
	if picture != nil {
		painted = errors.Join(painted, picture.finished(answerWithin, putDown))
		r.story.read(picture.told)
		if painted == nil && picture.digest != w.picture {
			painted = fmt.Errorf("distorch run has other bits than without a fault: %s, not %s", picture.digest, w.picture)
		}
	}
	if painted != nil {
		r.wrong("%v", painted)
	}
	flying.Wait()
	w.pilot.endRun(ctx, runOf(t.seed))
	if err := w.recovered(ctx); err != nil {
		r.wrong("after the fault: %v", err)
	}
	r.Back = time.Since(ended).Seconds()
	done()
	watcher.Wait()
	w.once(ctx, start, r)
	w.judge(t, r, other)
	w.countOutages(t, r.Node, other)
	return r, len(r.Wrong) == 0
}

// prepare waits for a healthy cluster, records its plan and chooses the victim.
func (w *world) prepare(ctx context.Context, t trial, r *record) error {
	if err := w.forgetOutages(ctx); err != nil {
		return err
	}
	began, err := w.ready(ctx, backWithin)
	if err == nil && began.Former != nil && !w.setup.switches { // an interim plan must not become the original one
		began, err = w.original, w.recovered(ctx)
	}
	if err != nil {
		return err
	}
	if !w.setup.switches {
		w.original = began
	}
	w.pilot.begin(w.original.Participants())
	if r.Node, err = w.choose(ctx, t); err != nil {
		return err
	}
	r.story.say("plan %s; %s has the fault", w.original.Layout(), r.Node)
	return nil
}

// endFault ends the fault when it is due, restarts the node other if there is one, and waits
// until the cluster answers with all nodes. It returns when the fault ended.
func (w *world) endFault(ctx context.Context, t trial, r *record, other string) time.Time {
	if t.endsByItself(w.coordinators) {
		backoff.Sleep(ctx, t.hold)
	} else {
		w.answered(ctx, r)
	}
	if err := t.fault.end(ctx, w, r.Node); err != nil {
		r.wrong("end the fault: %v", err)
	}
	r.story.say(faultEnded)
	if other != "" {
		if t.endsByItself(w.coordinators) {
			w.answered(ctx, r) // the failover must not need the killed node
		}
		if err := w.c.Restart(ctx, other); err != nil {
			r.wrong("start %s again: %v", other, err)
		}
	}
	ended := time.Now()
	if _, err := w.ready(ctx, backWithin); err != nil {
		r.wrong("after the fault: %v", err)
	} else {
		w.answered(ctx, r)
	}
	return ended
}

// choose gives the victim's name.
func (w *world) choose(ctx context.Context, t trial) (string, error) {
	plan := w.pilot.plan
	switch t.victim {
	case coordinator:
		return w.leader(ctx)
	case etcdLeader:
		if w.coordinators > 1 {
			return w.etcdLeader(ctx)
		}
		return cluster.Coordinator, nil
	case first:
		return plan[0], nil
	case spare:
		for _, a := range w.setup.names() {
			if !slices.Contains(plan, a) {
				return a, nil
			}
		}
	}
	return plan[len(plan)-1], nil
}

// leader is the coordinator that leads the others.
func (w *world) leader(ctx context.Context) (string, error) {
	if w.coordinators < 2 {
		return cluster.Coordinator, nil
	}
	var all struct {
		Coordinators []struct {
			Addresses []string
			State     string
		}
	}
	if err := w.c.Query(ctx, &all, "coordinators"); err != nil {
		return "", err
	}
	for _, c := range all.Coordinators {
		for _, p := range w.c.Processes() {
			if c.State == "leads" && strings.HasPrefix(p.Name, cluster.Coordinator) && strings.HasPrefix(c.Addresses[0], w.host(p.Name).Addr().String()+":") {
				return p.Name, nil
			}
		}
	}
	return "", fmt.Errorf("no coordinator leads: %+v", all)
}

// strike waits for the phase and begins the fault. It gives the name of the other
// node that was killed before, if one was, and notes the phase that was hit.
func (w *world) strike(ctx context.Context, t trial, r *record, fly func()) (other string, err error) {
	strike := func() {
		r.story.begin()
		err = t.fault.begin(ctx, w, r.Node)
	}
	switch t.phase {
	case beforeLoad, loading:
		if w.setup.switches {
			missed := w.strikeSwitch(ctx, t, r, fly, strike)
			return "", errors.Join(missed, err)
		}
		missed := w.strikeLoading(ctx, t, r, strike)
		return "", errors.Join(missed, err) // strike sets it
	case between:
		fly()
		backoff.Sleep(ctx, 2*w.pilot.typical)
		// Whoever has the gate waits for the forward that flies, and the next waits.
		w.pilot.gate.Lock()
		defer w.pilot.gate.Unlock()
		for !w.pilot.flying().IsZero() && ctx.Err() == nil {
			backoff.Sleep(ctx, time.Millisecond)
		}
		strike()
		r.Phase = between
		return "", err
	case failingOver:
		fly()
		backoff.Sleep(ctx, w.pilot.typical)
		for _, n := range w.pilot.plan {
			if n != r.Node {
				other = n
			}
		}
		if other == "" {
			return "", fmt.Errorf("the plan has no other node than %s that could be lost before it", r.Node)
		}
		r.story.begin()
		if err := w.c.Process(other).Kill(); err != nil {
			return other, err
		}
		r.story.say("%s is killed", other)
		killed := time.Now()
		backoff.Sleep(ctx, time.Duration(t.after*float64(200*time.Millisecond)))
		strike()
		r.Phase = midStep
		if since := w.pilot.flying(); !since.IsZero() && since.Before(killed.Add(w.pilot.typical)) {
			r.Phase = failingOver
		}
		return other, err
	}
	missed := w.strikeStep(ctx, t, r, fly, strike)
	return "", errors.Join(missed, err)
}

// strikeLoading deploys again and strikes before the stages load or while they do.
func (w *world) strikeLoading(ctx context.Context, t trial, r *record, strike func()) error {
	if err := w.undeploy(ctx); err != nil {
		return err
	}
	quick := w.slow(ctx)
	var s *cluster.Deployment
	err := w.deploy(ctx)
	for err == nil && (s == nil || s.State == "placing" || t.phase == loading && s.Loaded == 0 && s.State == "loading") {
		s, err = w.status(ctx)
	}
	quick()
	if err != nil {
		return err
	}
	if len(s.Plan) == 0 {
		return fmt.Errorf("the deployment is not placed: %v", s)
	}
	w.original, w.pilot.plan = s, s.Participants()
	if !t.fault.coordinator {
		if r.Node, err = w.choose(ctx, t); err != nil {
			return err
		}
	}
	strike()
	switch {
	case s.State == "ready":
		r.Phase = between
	case s.Loaded == 0:
		r.Phase = beforeLoad
	default:
		r.Phase = loading
	}
	return nil
}

// strikeSwitch strikes while the second model replaces the first one on the GPUs.
func (w *world) strikeSwitch(ctx context.Context, t trial, r *record, fly, strike func()) error {
	fly()
	err := until(ctx, answerWithin, "the second model is loaded", func(ctx context.Context) (bool, string) {
		d, err := w.web.Deployment(ctx, secondDeployment)
		if err != nil {
			return false, err.Error()
		}
		if r.Phase = between; d.State == "loading" {
			r.Phase = t.phase
		}
		return d.State == "loading" || d.State == "ready", d.String()
	})
	strike()
	return err
}

// slow lets the agents run for a part of the time only, until quick is called: a small
// model loads too fast to be hit.
func (w *world) slow(ctx context.Context) (quick func()) {
	const runs, rests = time.Millisecond, 30 * time.Millisecond
	signal := func(s syscall.Signal) {
		for _, a := range w.setup.names() {
			_ = w.c.Process(a).Signal(s) // one that is gone is found by the trial
		}
	}
	ctx, end := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		defer signal(syscall.SIGCONT)
		for ctx.Err() == nil {
			signal(syscall.SIGSTOP)
			backoff.Sleep(ctx, rests)
			signal(syscall.SIGCONT)
			backoff.Sleep(ctx, runs)
		}
	})
	return func() {
		end()
		wg.Wait()
	}
}

// strikeStep strikes while a forward is computed, or on its way to the next stage.
func (w *world) strikeStep(ctx context.Context, t trial, r *record, fly, strike func()) error {
	sender := w.host(w.pilot.plan[0])
	if t.phase == midHop {
		if err := sender.SetRate(slowLink); err != nil {
			return err
		}
		defer func() {
			if r.Fault != "slow link" || r.Node != w.pilot.plan[0] {
				_ = sender.SetRate(0) // what it cannot lift, the next trial's forwards show
			}
		}()
	}
	fly()
	backoff.Sleep(ctx, 2*w.pilot.typical)
	for try := 0; try < 200 && ctx.Err() == nil; try++ {
		from, err := sender.Sent()
		if err != nil {
			return err
		}
		began := w.pilot.flying()
		for w.pilot.flying().Equal(began) && ctx.Err() == nil { // a forward from its beginning
			backoff.Sleep(ctx, time.Millisecond)
			if from, err = sender.Sent(); err != nil {
				return err
			}
		}
		if began = w.pilot.flying(); began.IsZero() {
			continue
		}
		wait := time.Duration((0.1 + 0.6*t.after) * float64(w.pilot.typical))
		for w.pilot.flying().Equal(began) && ctx.Err() == nil {
			sent, err := sender.Sent()
			if err != nil {
				return err
			}
			hop := sent - from
			if t.phase == midHop && hop > hopBytes/4 && hop < hopBytes*3/4 || t.phase == midStep && time.Since(began) > wait && (hop < hopBytes/8 || hop > hopBytes) {
				strike()
				if w.pilot.flying().Equal(began) {
					r.Phase = t.phase
				} else {
					r.Phase = between
				}
				return err
			}
			backoff.Sleep(ctx, time.Millisecond)
		}
	}
	strike() // forwards are too quick for this phase, or the machine too busy
	r.Phase = between
	return nil
}

// hopBytes are what a stage sends to the next: the tokens' activations.
const hopBytes = (pixels/16*pixels/16 + textTokens) * 512 * 4

// answered waits until a forward is answered that began after now.
func (w *world) answered(ctx context.Context, r *record) {
	began := time.Now()
	err := until(ctx, answerWithin, "a forward is answered", func(context.Context) (bool, string) {
		all := w.pilot.landed()
		fresh := slices.ContainsFunc(all, func(f flight) bool { return f.err == nil && f.began.After(began) })
		return fresh, fmt.Sprintf("%d answers in all, a forward under way since %v", len(all), w.pilot.flying().Format(time.TimeOnly))
	})
	if err != nil {
		r.wrong("%v", err)
	}
}

// watch notes what a user sees of the deployment.
func (w *world) watch(ctx context.Context, s *story) {
	for ctx.Err() == nil {
		if st, err := w.status(ctx); err == nil {
			s.say("%v", st)
			s.read(st.Message)
		} else if ctx.Err() == nil {
			s.say("status: %v", err)
		}
		backoff.Sleep(ctx, 100*time.Millisecond)
	}
}

// judge holds what the pilot got against what it must get.
func (w *world) judge(t trial, r *record, other string) {
	changed := false
	for _, f := range w.pilot.landed() {
		r.Longest = max(r.Longest, f.took.Seconds())
		for _, text := range f.refused {
			r.story.say("step %d was refused: %s", f.step, text)
			r.story.read(text)
		}
		switch {
		case f.err != nil:
			r.wrong("step %d: %v", f.step, f.err)
			r.story.read(f.err.Error())
		case f.digest != w.pilot.reference[f.stepOf]:
			r.wrong("step %d has other bits than without a fault: %s, not %s", f.step, f.digest, w.pilot.reference[f.stepOf])
		}
		r.Repeats += max(0, f.attempt-1)
		changed = changed || f.attempt > 1
	}
	needed := !t.fault.coordinator && !t.fault.harmless && slices.Contains(w.pilot.plan, r.Node)
	culprits := []string{r.Node}
	if t.fault.pair {
		culprits = append(culprits, w.before(r.Node))
	}
	if other != "" { // whose loss may be all that a step was repeated for
		culprits = append(culprits, other)
	}
	if changed && needed && !r.story.tells(culprits...) {
		r.wrong("a step was repeated and nothing that a user sees names %s", r.Node)
	}
	// A coordinator that is lost takes what it had to tell with it.
	if other != "" && !t.fault.coordinator && !r.story.tells(other) {
		r.wrong("nothing that a user sees names %s", other)
	}
	for _, a := range w.setup.names() {
		if err := w.c.Process(a).Exit(); err != nil {
			r.wrong("%v", err)
		}
	}
	now, err := w.measure()
	if err != nil {
		r.wrong("%v", err)
		return
	}
	for name, u := range now {
		if more := u.beyond(w.usage[name]); more != "" {
			r.wrong("%s holds %s", name, more)
		}
	}
}
