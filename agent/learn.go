// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/feedback"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// workloadClass groups forwards by dtype and activation size.
type workloadClass struct {
	dtype tensor.DType
	class int // a power of four, in elements
}

func classOf(d tensor.DType, elements uint64) workloadClass {
	return workloadClass{d, (bits.Len64(max(elements, 1)) - 1) / 2}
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
			l.corrections[classOf(d, x.Elements)] = &correction{state: x.State(), elements: x.Elements, published: x.Told}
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
	s := f.Plan.Stages[f.Stage].GetForecast()
	forecast := s.GetComputeSeconds() + s.GetExpandSeconds()
	if f.Member != nil {
		s, forecast = f.Member.GetForecast(), f.Member.GetBusySeconds()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if s.GetCorrection() > 0 {
		forecast /= s.GetCorrection()
	}
	if s.GetCalibration() != "" && s.GetCalibration() != l.current.ID() {
		old := l.older[s.GetCalibration()]
		if old == nil {
			return
		}
		forecast *= calibration.Change(old, l.current, d, float64(f.Elements))
	}
	key := classOf(d, f.Elements)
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
		l.log.Warn("device is not as fast as it was measured, measuring again when it is idle", "what", x.event, "dtype", d, "elements", f.Elements)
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
func (l *learner) feedback(dtype string, elements uint64) *pb.Feedback {
	d, err := tensor.ParseDType(strings.ToUpper(dtype))
	if err != nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	key := classOf(d, elements)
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
	return &pb.Feedback{Dtype: lower(key.dtype), Elements: x.elements, Ratio: x.published, Samples: x.state.Samples, Base: base}
}

// sorted returns the workload classes in order. The caller holds l.mu.
func (l *learner) sorted() []workloadClass {
	return slices.SortedFunc(maps.Keys(l.corrections), func(a, b workloadClass) int {
		return cmp.Or(cmp.Compare(a.dtype, b.dtype), cmp.Compare(a.class, b.class))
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
			})
		}
	}
	return l.current, out
}

// Observe compares a forward's duration with the forecast for its device.
func (a *Agent) Observe(f serve.Forward) {
	if u, err := a.findDevice(cmp.Or(f.Member.GetDevice(), f.Plan.Stages[f.Stage].Device)); err == nil {
		u.learner.observe(f)
	}
}

// Feedback returns a device's correction for the report at the end of a run, or nil.
func (a *Agent) Feedback(device, dtype string, elements uint64) *pb.Feedback {
	u, err := a.findDevice(device)
	if err != nil {
		return nil
	}
	return u.learner.feedback(dtype, elements)
}

// learnDevice publishes a device's correction factors until ctx ends. If the calibration is off,
// it recalibrates once no run is open and no stage is loading.
func (a *Agent) learnDevice(ctx context.Context, u *localDevice) error {
	defer a.saveCorrections(u)
	for {
		news, wait := u.learner.takeDue()
		if wait == 0 {
			a.publishDevice(ctx, u, func(d *pb.Device) { d.Feedback = news })
			a.saveCorrections(u)
			continue
		}
		var timer, rest <-chan time.Time
		if wait < forever {
			timer = time.After(wait)
		}
		var changed <-chan struct{}
		if _, again := u.learner.needsCalibration(); again {
			var idle bool
			if idle, changed = a.serve.Idle(); idle {
				rest = time.After(idleDelay)
			}
		}
		select {
		case <-u.learner.wake:
		case <-timer:
		case <-changed:
		case <-rest:
			a.recalibrate(ctx, u, changed)
		case <-ctx.Done():
			return nil
		}
	}
}

// publish changes the node's record and reports whether etcd accepted it. After a failure the
// record is written with the next change or the next lease.
func (a *Agent) publish(ctx context.Context, change func(*pb.NodeRecord)) (done bool) {
	a.recordMu.Lock()
	defer a.recordMu.Unlock()
	next := proto.CloneOf(a.record)
	change(next)
	if proto.Equal(next, a.record) && !a.recordDirty {
		return true
	}
	a.record = next
	err := store.PutLeased(ctx, a.lease, store.NodeKey(a.ID()), next)
	a.recordDirty = err != nil
	if err != nil && ctx.Err() == nil {
		a.log.Warn("node's record not renewed", "error", err)
	}
	return err == nil
}

// publishDevice changes a device in the node's record, if it is there.
func (a *Agent) publishDevice(ctx context.Context, u *localDevice, change func(*pb.Device)) {
	a.publish(ctx, func(r *pb.NodeRecord) {
		for _, d := range r.Devices {
			if d.Name == string(u.info.ID) {
				change(d)
			}
		}
	})
}

func (a *Agent) saveCorrections(u *localDevice) {
	c, lessons := u.learner.takeUnsaved()
	if c == nil {
		return
	}
	if err := a.cfg.Calibrations.SaveLessons(c, lessons); err != nil {
		a.log.Warn("what was learned is not kept", "error", err)
	}
}

// idleDelay is the pause between the last run and a recalibration, because another run often
// follows.
const idleDelay = time.Second

// errPreempted cancels a calibration when a run or a load needs the device.
var errPreempted = errors.New("the device is needed")

// recalibrate measures an idle device. A new run cancels the measurement, which is repeated later.
func (a *Agent) recalibrate(ctx context.Context, u *localDevice, needed <-chan struct{}) {
	err := a.measureUntil(ctx, u, needed)
	if err != nil && !errors.Is(err, errPreempted) && ctx.Err() == nil {
		u.learner.skipCalibration()
		a.handleFailure(string(u.info.ID), err)
		a.log.Warn("device not measured again; forecasts are corrected instead", "device", string(u.info.ID), "error", err)
	}
}

// Wait blocks until no calibration holds device memory. The caller must first mark the node as
// busy, which cancels a running calibration.
func (a *Agent) Wait() {
	a.measuring.Lock()
	a.measuring.Unlock() //nolint:staticcheck // whoever has it is waited for
}

// reserveMemory reserves the benchmark's memory in the stages' session, without counting it in
// their peaks.
func (a *Agent) reserveMemory(u *localDevice, s engine.Session) (release func(), err error) {
	var undo []func()
	release = func() {
		for _, f := range slices.Backward(undo) {
			f()
		}
	}
	if a.cfg.Host != nil {
		undo = append(undo, a.cfg.Host.PausePeak())
		if u.info.Unified { // the programs take from that account themselves
			return release, nil
		}
	}
	if p, ok := s.(interface{ PausePeak() func() }); ok {
		undo = append(undo, p.PausePeak())
	}
	room, err := s.Buffer(measure.Bytes)
	if err != nil {
		release()
		return nil, err
	}
	undo = append(undo, room.Free)
	return release, nil
}

func (a *Agent) measureUntil(ctx context.Context, u *localDevice, needed <-chan struct{}) error {
	a.measuring.Lock()
	defer a.measuring.Unlock()
	select {
	case <-needed: // while it waited
		return errPreempted
	default:
	}
	defer a.copies.pause()() // reading files takes the memory's bandwidth
	s, err := u.open()
	if err != nil {
		return err
	}
	release, err := a.reserveMemory(u, s)
	if err != nil {
		return err
	}
	defer release()
	mctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer end(nil)
	wg.Go(func() {
		select {
		case <-needed:
			end(errPreempted)
		case <-mctx.Done():
		}
	})
	rates, err := a.runBenchmark(mctx, u)
	if err != nil {
		return err
	}
	old := u.learner.latest()
	c := old.Renew(calibration.New(old.Identity, calibration.Quick, rates, time.Now()))
	if err := c.Check(); err != nil {
		return err
	}
	a.saveCalibration(c)
	news := u.learner.setCalibration(c)
	a.publishDevice(ctx, u, func(d *pb.Device) {
		setRates(d, c)
		d.Feedback = news
	})
	a.saveCorrections(u)
	return nil
}
