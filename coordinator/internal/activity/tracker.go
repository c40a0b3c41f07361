// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package activity

import (
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/timeline"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	maxRuns       = 256 // open or last runs of all deployments
	maxTimes      = 300 // newest steps of a run
	maxForwards   = 16  // of a step whose spans are kept
	maxSteps      = 1 << 20
	maxLabelBytes = 120
	maxCauseBytes = 300
	recentSteps   = 7 // that define the usual time of a step
	// A killed client never ends its run. Without a forward, a run counts as running for idlePauses
	// times its longest recent pause between steps, within these limits.
	idlePauses     = 10
	minIdleTimeout = 5 * time.Second
	maxIdleTimeout = 30 * time.Second
	// eventInterval is the shortest time between two step_slow events of a deployment.
	eventInterval = 30 * time.Second
)

// Key identifies a run.
type Key struct{ Deployment, Client, Name string }

// Request is the start of a forward.
type Request struct {
	Key
	Step, Branch uint32
	Steps        uint32 // that the client plans; 0 if unknown
	Label        string
	Began        time.Time
}

// Answer is a successful forward. The tracker keeps its pointers and does not modify their targets.
type Answer struct {
	Plan      *pb.Plan
	Pipeline  int
	Stages    []*pb.StageTiming
	Dims      map[string]int64 // of the request; nil for a recorded graph
	Attempted time.Time        // when the successful attempt started, which is the origin of its spans
	Ended     time.Time
	Attempts  int
	Delay     string // the endpoint's reason for a delay, or empty

	began time.Time
}

// Tracker records the runs of one coordinator's clients. It is safe for concurrent use.
type Tracker struct {
	events event.Sink

	mu      sync.Mutex
	runs    []*run        // oldest first
	changed chan struct{} // nil while no reader waits
}

// NewTracker returns a tracker that reports slow steps to events, which may be nil.
func NewTracker(events event.Sink) *Tracker { return &Tracker{events: events} }

// run is the state of one run. Tracker.mu guards it.
type run struct {
	key          Key
	deploymentID string
	label        string
	steps        int
	began, used  time.Time
	ended        bool
	inFlight     int
	reported     time.Time // of the deployment's last step_slow event

	current, finished *step
	reference         *step // the last step that was not slow
	count             int   // of finished steps
	times             []StepTime
	recent, pauses    []float64 // seconds of the last steps on the same plan, and between steps
}

// step is the forwards that a sampler needs for one update, such as cond and uncond.
type step struct {
	number       int // from 0
	began, ended time.Time
	branches     map[uint32]uint32 // the client's step number, by branch
	inFlight     int
	answers      []Answer
	first        uint32 // the client's step number of its first forward
	isPair       bool   // it stands for two parallel steps, and has the number of the second
	shared       bool   // another run of the deployment had a forward in flight
}

// Forward is a forward in flight.
type Forward struct {
	tracker *Tracker
	run     *run
	step    *step
	began   time.Time
}

// Begin records the start of a forward. The caller must call Done on the result.
func (t *Tracker) Begin(req Request) Forward {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.runFor(req)
	if s := r.current; s != nil && s.overlaps(req) {
		earlier, isKnown := s.branches[req.Branch]
		s.number, s.isPair = max(s.number, int(req.Step)), s.isPair || isKnown && earlier != req.Step
	} else if s == nil || r.startsStep(req) {
		t.startStep(r, req)
	}
	if r.steps = int(min(req.Steps, maxSteps)); r.current.number >= r.steps {
		r.steps = 0 // the sampler calls the model more often than its client expected
	}
	s := r.current
	if len(s.branches) < maxForwards {
		s.branches[req.Branch] = req.Step
	}
	s.inFlight++
	r.inFlight++
	r.used = req.Began
	for _, other := range t.runs {
		if other != r && other.inFlight > 0 && other.key.Deployment == req.Deployment {
			s.shared, other.current.shared = true, true
		}
	}
	t.notify()
	return Forward{t, r, s, req.Began}
}

// Done records the end of the forward. The answer is nil if it failed.
func (f Forward) Done(a *Answer) {
	t, r, s := f.tracker, f.run, f.step
	t.mu.Lock()
	defer t.mu.Unlock()
	defer t.notify()
	s.inFlight--
	r.inFlight--
	if a == nil {
		return
	}
	a.began, s.ended, r.used, r.deploymentID = f.began, a.Ended, a.Ended, a.Plan.GetDeploymentId()
	if len(s.answers) < maxForwards {
		s.answers = append(s.answers, *a)
	}
	if s == r.current && r.isComplete() {
		t.finishStep(r)
	}
}

// End records the end of a run.
func (t *Tracker) End(key Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	at := slices.IndexFunc(t.runs, func(r *run) bool { return r.key == key && !r.ended })
	if at < 0 {
		return
	}
	r := t.runs[at]
	if r.finished == nil { // a later step that is incomplete was interrupted
		t.finishStep(r)
	}
	r.ended = true
	t.runs = slices.DeleteFunc(t.runs, func(old *run) bool {
		if r.finished == nil {
			return old == r
		}
		return old != r && old.ended && old.key.Deployment == key.Deployment
	})
	t.notify()
}

// runFor finds or creates a request's run.
func (t *Tracker) runFor(req Request) *run {
	for _, r := range t.runs {
		if r.key == req.Key && !r.ended {
			return r
		}
	}
	r := &run{key: req.Key, label: CleanLabel(req.Label), began: req.Began}
	for _, other := range t.runs {
		if other.key.Deployment == req.Deployment {
			r.reported = other.reported
		}
	}
	if len(t.runs) >= maxRuns {
		t.runs = slices.Delete(t.runs, 0, 1)
	}
	t.runs = append(t.runs, r)
	return r
}

// CleanLabel returns the beginning of a label as one line of valid UTF-8.
func CleanLabel(text string) string {
	words := strings.Fields(strings.ToValidUTF8(text[:min(len(text), 4*maxLabelBytes)], "\ufffd"))
	return shorten(strings.Join(words, " "), maxLabelBytes)
}

// shorten cuts a text after limit bytes, without splitting a character.
func shorten(text string, limit int) string {
	return strings.ToValidUTF8(plaintext.Truncate(text, limit, "…"), "")
}

// overlaps reports whether a forward of this step or an adjacent one arrives before the first answer.
// The forwards of two parallel steps do so, in any order.
func (s *step) overlaps(req Request) bool {
	return s.inFlight > 0 && len(s.answers) == 0 && max(req.Step, s.first)-min(req.Step, s.first) <= 1
}

// startsStep reports whether a forward belongs to the step after the current one. The node pack
// counts steps by branch, so a prompt that starts late has a lower number than the run.
func (r *run) startsStep(req Request) bool {
	s := r.current
	if number, ok := s.branches[req.Branch]; ok {
		return number != req.Step
	}
	return int(req.Step) > s.number || int(req.Step) < s.number && r.finished == s
}

func (t *Tracker) startStep(r *run, req Request) {
	number := int(req.Step)
	if s := r.current; s != nil {
		t.finishStep(r)
		number = max(number, s.number+1)
		if len(s.answers) > 0 {
			r.pauses = appendBounded(r.pauses, max(0, req.Began.Sub(s.ended).Seconds()), recentSteps)
		}
	}
	r.current = &step{number: number, first: req.Step, began: req.Began, branches: map[uint32]uint32{}}
}

// isComplete reports whether the current step has as many answers as the step before it. The
// first step ends when the next one starts, because its number of forwards is unknown.
func (r *run) isComplete() bool {
	if r.current.inFlight > 0 || r.finished == nil {
		return false
	}
	expected := len(r.finished.answers)
	if r.finished.isPair && !r.current.isPair {
		expected /= 2
	}
	return len(r.current.answers) >= expected
}

// finishStep records the current step's time. A second call for one step only updates its time.
func (t *Tracker) finishStep(r *run) {
	s := r.current
	if len(s.answers) == 0 {
		return
	}
	entry := StepTime{Step: s.number + 1, Seconds: timeline.Round(s.seconds())}
	if r.finished == s {
		r.times[len(r.times)-1].Seconds = entry.Seconds
		return
	}
	cause, expected := r.explain(s)
	if entry.Cause = shorten(cause, maxCauseBytes); cause == "" {
		r.reference = s
	} else if expected > 0 {
		t.reportSlowStep(r, entry, expected)
	}
	if r.finished == nil || !s.isLike(r.finished) {
		r.recent = r.recent[:0]
	}
	r.recent = appendBounded(r.recent, entry.Seconds, recentSteps)
	r.times = appendBounded(r.times, entry, maxTimes)
	r.finished = s
	r.count++
}

func (t *Tracker) reportSlowStep(r *run, entry StepTime, expected float64) {
	now := r.current.ended
	if !r.reported.IsZero() && now.Sub(r.reported) < eventInterval {
		return
	}
	for _, other := range t.runs {
		if other.key.Deployment == r.key.Deployment {
			other.reported = now
		}
	}
	t.events.Emit(event.StepSlow{
		Deployment: r.key.Deployment, Run: r.key.Name, Step: uint32(entry.Step - 1), Seconds: entry.Seconds, ExpectedSeconds: expected, Cause: entry.Cause,
	})
}

// appendBounded appends a value and drops the oldest one beyond limit.
func appendBounded[T any](values []T, v T, limit int) []T {
	if len(values) >= limit {
		values = slices.Delete(values, 0, 1)
	}
	return append(values, v)
}

// isDone reports whether the run was ended or has finished all the steps that it announced.
func (r *run) isDone() bool {
	return r.ended || r.inFlight == 0 && r.finished != nil && r.finished.number+1 == r.steps
}

func (r *run) isRunning(now time.Time) bool {
	return !r.isDone() && (r.inFlight > 0 || r.deploymentID != "" && now.Sub(r.used) < r.idleTimeout())
}

// idleTimeout returns how long the run counts as running without a forward.
func (r *run) idleTimeout() time.Duration {
	if len(r.pauses) == 0 {
		return maxIdleTimeout
	}
	return min(max(time.Duration(idlePauses*slices.Max(r.pauses)*float64(time.Second)), minIdleTimeout), maxIdleTimeout)
}

// notify wakes the readers. The caller holds t.mu.
func (t *Tracker) notify() {
	if t.changed != nil {
		close(t.changed)
		t.changed = nil
	}
}

// Changed returns a channel that is closed at the next change.
func (t *Tracker) Changed() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.changed == nil {
		t.changed = make(chan struct{})
	}
	return t.changed
}

// Activities returns the activity of each deployment that has had a forward. Of several running
// runs it shows the oldest, so that the page does not alternate between them.
func (t *Tracker) Activities(now time.Time) map[string]Activity {
	out, steps := t.snapshot(now)
	for name, s := range steps { // without the lock, which forwards need
		a, measured, expected := out[name], s.measure(), forecast(s.plan(), len(s.answers))
		a.Timeline, a.ForecastTimeline = &measured, &expected
		out[name] = a
	}
	return out
}

// snapshot returns the activities without timelines, and copies of their last steps.
func (t *Tracker) snapshot(now time.Time) (map[string]Activity, map[string]step) {
	t.mu.Lock()
	defer t.mu.Unlock()
	shown, last := map[string]*run{}, map[string]*run{}
	for _, r := range t.runs {
		name, running := r.key.Deployment, r.isRunning(now)
		if s := shown[name]; (running || r.finished != nil) && (s == nil || !s.isRunning(now) && (running || r.used.After(s.used))) {
			shown[name] = r
		}
		if l := last[name]; r.isDone() && r.finished != nil && (l == nil || r.used.After(l.used)) {
			last[name] = r
		}
	}
	out, steps := map[string]Activity{}, map[string]step{}
	for name, r := range shown {
		a := r.describe(now)
		if l := last[name]; l != nil && (a.DeploymentID == "" || a.DeploymentID == l.deploymentID) {
			a.Last, a.DeploymentID = l.summarise(), l.deploymentID
		}
		if out[name] = a; r.finished != nil {
			steps[name] = *r.finished
		}
	}
	return out, steps
}
