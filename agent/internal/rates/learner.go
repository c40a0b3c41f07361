// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"cmp"
	"log/slog"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/feedback"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// workloadClass groups forwards by dtype, fused kernels and activation size.
type workloadClass struct {
	dtype   tensor.DType
	kernels string // as a plan names them
	class   int    // a power of four, in elements
}

func classOf(d tensor.DType, kernels string, elements uint64) workloadClass {
	return workloadClass{d, kernels, (bits.Len64(max(elements, 1)) - 1) / 2}
}

// correction is the measured ratio of actual to forecast time for one workload class.
type correction struct {
	state     feedback.State
	elements  uint64  // of the last forward
	published float64 // the factor in the node's record; 0 for none
	event     string  // a message to report at the end of the next run
}

// learner compares the duration of forwards with their forecasts and derives correction factors.
// Its methods never block, because the stages' loops call them.
type learner struct {
	name string // "node a, cpu"
	log  *slog.Logger
	now  func() time.Time

	mu          sync.Mutex
	current     *calibration.Calibration
	older       map[string]*calibration.Calibration // by id; plans may refer to any calibration of this process
	corrections map[workloadClass]*correction
	publishedAt time.Time     // when the factors were last published
	stale       bool          // the device needs a new calibration
	saved       bool          // all corrections are on disk
	wake        chan struct{} // holds a token when there may be work
}

func newLearner(name string, log *slog.Logger, c *calibration.Calibration, lessons []calibration.Lesson) *learner {
	l := &learner{
		name: name, log: log, now: time.Now, current: c, older: map[string]*calibration.Calibration{c.ID(): c},
		corrections: map[workloadClass]*correction{}, saved: true, wake: make(chan struct{}, 1),
	}
	for _, x := range lessons {
		if d, err := tensor.ParseDType(x.DType); err == nil {
			l.corrections[classOf(d, x.Kernels, x.Elements)] = &correction{state: x.State(), elements: x.Elements, published: x.Told}
		}
	}
	return l
}

// observe adds the duration of one forward.
func (l *learner) observe(f serve.Forward) {
	d, err := tensor.ParseDType(strings.ToUpper(f.Plan.Dtype))
	if err != nil || f.Plan.Stages[f.Stage].GetCompute() != "" {
		return // other rates than the dtype's own
	}
	s, kernels := f.Plan.Stages[f.Stage].GetForecast(), f.Plan.Stages[f.Stage].GetKernels()
	forecast := s.GetComputeSeconds() + s.GetExpandSeconds()
	if f.Member != nil {
		s, forecast, kernels = f.Member.GetForecast(), f.Member.GetBusySeconds(), f.Member.GetKernels()
	}
	if f.Plan.Recorded != nil {
		kernels = recording.FeedbackKernels(kernels)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if s.GetCorrection() > 0 {
		forecast /= s.GetCorrection()
	}
	key := classOf(d, kernels, f.Elements)
	if old := l.older[s.GetCalibration()]; s.GetCalibration() != "" && old != l.current {
		if old == nil {
			return
		}
		forecast *= calibration.Change(old, l.current, d, float64(f.Elements))
	}
	x := l.corrections[key]
	if x == nil {
		if len(l.corrections) >= calibration.MaxLessons {
			return
		}
		x = &correction{}
		l.corrections[key] = x
	}
	x.elements, l.saved = f.Elements, false
	var e *feedback.Event
	if x.state, e = feedback.Step(x.state, forecast, f.Compute.Seconds()); e != nil {
		x.event = l.name + ": " + e.String()
		l.log.Warn("device speed differs from its calibration, measuring again when it is idle", "what", x.event, "dtype", d, "elements", f.Elements)
		l.stale = true
	}
	if l.stale || l.due(x) == 0 {
		l.signal()
	}
}

func (l *learner) signal() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// forever is longer than any wait.
const forever = time.Duration(math.MaxInt64)

// due returns the time until a correction should be published.
func (l *learner) due(x *correction) time.Duration {
	if !x.state.Settled() || !feedback.Publish(x.published, x.state.Factor(), forever) {
		return forever
	}
	if l.publishedAt.IsZero() {
		return 0
	}
	return max(0, feedback.Least-l.now().Sub(l.publishedAt))
}

// feedback returns the correction that is reported at the end of a run. Each event is returned
// once.
func (l *learner) feedback(dtype, kernels string, elements uint64) *pb.Feedback {
	d, err := tensor.ParseDType(strings.ToUpper(dtype))
	if err != nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	key := classOf(d, kernels, elements)
	x := l.corrections[key]
	if x == nil || !x.state.Settled() && x.event == "" {
		return nil
	}
	f := toProto(key, x)
	f.Ratio, f.Event, x.event = x.state.Ratio, x.event, ""
	return f
}

// toProto converts a correction, using its published ratio.
func toProto(key workloadClass, x *correction) *pb.Feedback {
	base := x.state.Base
	if base == 0 {
		base = 1
	}
	return &pb.Feedback{Dtype: strings.ToLower(key.dtype.String()), Elements: x.elements, Ratio: x.published, Samples: x.state.Samples, Base: base, Kernels: key.kernels}
}

// sorted returns the workload classes in order. The caller holds l.mu.
func (l *learner) sorted() []workloadClass {
	return slices.SortedFunc(maps.Keys(l.corrections), func(a, b workloadClass) int {
		return cmp.Or(cmp.Compare(a.dtype, b.dtype), cmp.Compare(a.kernels, b.kernels), cmp.Compare(a.class, b.class))
	})
}

// takeDue returns all corrections if one is due, and marks them as published. Otherwise it returns
// the time to wait, which may be forever.
func (l *learner) takeDue() (news []*pb.Feedback, wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	wait = forever
	for _, x := range l.corrections {
		wait = min(wait, l.due(x))
	}
	if wait > 0 {
		return nil, wait
	}
	l.publishedAt = l.now()
	for _, x := range l.corrections {
		if x.state.Settled() {
			x.published = x.state.Factor()
		}
	}
	return l.publishedLocked(), 0
}

// publishedLocked returns the published corrections. The caller holds l.mu.
func (l *learner) publishedLocked() []*pb.Feedback {
	var out []*pb.Feedback
	for _, key := range l.sorted() {
		if x := l.corrections[key]; x.published > 0 {
			out = append(out, toProto(key, x))
		}
	}
	return out
}

// published returns the published corrections.
func (l *learner) published() []*pb.Feedback {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.publishedLocked()
}

// latest returns the current calibration.
func (l *learner) latest() *calibration.Calibration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.current
}

// needsCalibration returns the current calibration and whether the device should be measured
// again.
func (l *learner) needsCalibration() (*calibration.Calibration, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.current, l.stale
}

// skipCalibration abandons a pending calibration. The correction factors apply instead.
func (l *learner) skipCalibration() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stale = false
}

// setCalibration switches to a newer calibration and returns the corrections to publish.
func (l *learner) setCalibration(c *calibration.Calibration) []*pb.Feedback {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stale, l.saved = false, false
	for _, key := range l.sorted() {
		x := l.corrections[key]
		change := calibration.Change(l.current, c, key.dtype, float64(x.elements))
		tell := x.published > 0 || x.state.Settled()
		if x.state = feedback.Measured(x.state, change); tell {
			x.published = min(max(x.state.Ratio, 1/feedback.MaxFactor), feedback.MaxFactor)
		}
		l.log.Info("device measured again", "dtype", key.dtype, "elements", x.elements, "times_slower", change, "left_to_correct", x.published)
	}
	l.current, l.older[c.ID()], l.publishedAt = c, c, l.now()
	return l.publishedLocked()
}

// takeUnsaved returns the corrections if they have changed since the last call, and otherwise nil.
func (l *learner) takeUnsaved() (*calibration.Calibration, []calibration.Lesson) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.saved {
		return nil, nil
	}
	l.saved = true
	out := []calibration.Lesson{}
	for _, key := range l.sorted() {
		x := l.corrections[key]
		if s := x.state; s.Ratio > 0 {
			out = append(out, calibration.Lesson{
				DType: key.dtype.String(), Elements: x.elements, Ratio: s.Ratio, Samples: s.Samples, Base: s.Base, Again: s.Again, Told: x.published,
				Kernels: key.kernels,
			})
		}
	}
	return l.current, out
}
