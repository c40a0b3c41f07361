// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/base/spool"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/causal"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Forward is a request for one forward, with everything that its output depends on. It is safe to
// retry.
type Forward struct {
	Client       string // the client that owns the run
	Deployment   string
	Run          string // the client's name for its image or video
	Step, Branch uint32
	Dims         map[string]int64 // workload dimensions, such as width and height
	Recording    *Recording       // replaces Dims on a recorded deployment; otherwise nil
	Conditioning string           // digest that Keep returned
	Tensors      []*pb.Tensor     // inputs that are sent with every step
	// Strengths override the deployment's strengths of LoRAs of mode add, by name or id. A later map
	// overrides an earlier one.
	Strengths []map[string]float32
	LoRAs     []string // ids that the plan must have
	// Apart disables the LoRAs that clients added, except those in Strengths.
	Apart bool
	// SameNumerics makes the forward wait for a plan with the numerics class that the run began with.
	SameNumerics bool
	Class        string // numerics class of the run's first answer, if the client knows it
	HandedOn     bool   // another coordinator sent it for this one to run
	Relayed      bool   // another coordinator sent it because it cannot reach the driver
	Moves        bool   // its client fails over to the next coordinator
	Steps        uint32 // number of steps that the client plans for the run; 0 if unknown
	Label        string // text that users know the run by; may be empty

	Binding runcore.Binding // the replica that should compute it
	// OnProgress is called when a stage of the deployment loads or advances while the forward waits, unless the
	// forward is relayed. It may be nil and must not block.
	OnProgress func()

	pinned *runParameters // set for a run without a name, which is pinned to one plan
}

// failsFast reports whether the first error ends the forward.
func (f *Forward) failsFast() bool { return f.pinned != nil && f.pinned.isPinned }

// shouldRetryHere reports whether this coordinator retries a forward after relaying it has failed.
// A Relayed forward is returned to its sender instead, which can try other coordinators that may
// reach the driver.
func (f *Forward) shouldRetryHere(err error) bool { return errors.Is(err, ErrDriverGone) && !f.Relayed }

// isFromPeer reports whether the forward came from another coordinator.
func (f *Forward) isFromPeer() bool { return f.HandedOn || f.Relayed }

// checkPlan returns an error if the forward's run is pinned to another plan.
func (f *Forward) checkPlan(p *pb.Plan) error {
	if f.failsFast() && p.Epoch != f.pinned.deployment.Plan.Epoch {
		return fmt.Errorf("deployment %s was placed again after the run began; start the run again", f.Deployment)
	}
	return nil
}

// runKey returns CLIENT/NAME, which identifies the run within its deployment.
func (f *Forward) runKey() string { return f.Client + "/" + f.Run }

// Answer is a forward's output and where it came from. Close it after use.
type Answer struct {
	// Out is F32, or the packed outputs of a recorded graph. It is read-only. It is nil if
	// Config.Results has put the output on disk, and Output reads it in both cases.
	Out      []byte
	Shape    []int64
	Plan     *pb.Plan
	Pipeline int               // the pipeline that computed it
	Stages   []*pb.StageTiming // timings of that pipeline's stages
	Queued   time.Duration     // time until the successful attempt started
	Total    time.Duration
	Attempts int
	Class    string // numerics class of the run's first answer; the client sends it back
	Numerics string // description of the run's numerics, for users
	Delay    string // why it took longer than usual, for users; empty if it did not

	buffer    *spool.Buffer       // holds the output; nil if only Out does
	size      int64               // of the output in buffer, without padding
	lost      map[string]string   // why members were lost during the forward, by node id
	weights   fileversion.Version // weights that computed it; zero if another coordinator checked them
	attempted time.Time           // when the successful attempt started

	followsNewSpec bool // Attempts is 2 only because the deployment's spec has changed during the run
}

// countRepeats returns the number of retries that events report.
func (a *Answer) countRepeats() int {
	if a.followsNewSpec {
		return 0
	}
	return a.Attempts - 1
}

const maxForwardTime = 30 * time.Minute

// Ask runs a forward on the deployment's current plan. It retries until the forward has an answer,
// ctx ends, or the error is permanent.
func (s *Server) Ask(ctx context.Context, f *Forward) (result *Answer, _ error) {
	began := time.Now()
	answered, err := s.countPending(f.Deployment)
	if err != nil {
		return nil, err
	}
	defer answered()
	tracked := s.track(f, began)
	defer func() { tracked(result) }()
	answer, err := s.runForward(ctx, f)
	if f.Relayed && errors.Is(err, ErrDriverGone) {
		return nil, err // the sender retries it
	}
	if err == nil {
		err = s.checkWeights(f, answer)
	}
	if err == nil && f.Recording == nil {
		err = checkOverflow(answer)
	} else if err == nil {
		err = checkRecordedOverflow(answer, f.Recording.Graph)
	}
	done := event.ForwardDone{Deployment: f.Deployment, Run: f.Run, Step: f.Step, Branch: f.Branch, Outcome: outcomeOf(ctx, err), Seconds: time.Since(began).Seconds()}
	if err != nil {
		answer.Close()
		done.Why = err.Error()
		s.cfg.Events.Emit(done)
		return nil, err
	}
	answer.Total = time.Since(began)
	answer.Numerics = s.recordAnswer(f, answer)
	done.Epoch, done.Repeats, done.QueuedSeconds = answer.Plan.Epoch, answer.countRepeats(), answer.Queued.Seconds()
	first := slices.IndexFunc(answer.Plan.Stages, func(s *pb.Stage) bool { return int(s.Pipeline) == answer.Pipeline })
	for i, t := range answer.Stages {
		done.Parts = append(done.Parts, event.Part{Stage: max(first, 0) + i, On: nodename.Of(t.Node, t.NodeId), ComputeSeconds: t.Compute.AsDuration().Seconds(), WaitingSeconds: t.Waiting.AsDuration().Seconds()})
	}
	s.cfg.Events.Emit(done)
	return answer, nil
}

// countPending counts an unanswered forward, unless the server accepts no more.
func (s *Server) countPending(deployment string) (answered func(), err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.drained != nil {
		return nil, errStopped
	}
	s.pending[deployment]++
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.pending[deployment]--; s.pending[deployment] == 0 {
			delete(s.pending, deployment)
		}
		if s.drained != nil && len(s.pending) == 0 {
			close(s.drained)
		}
	}, nil
}

// Draining reports whether Drain was called.
func (s *Server) Draining() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.drained != nil
}

// Drain refuses new forwards, which clients then send to another coordinator. It returns when all
// pending forwards are answered or ctx ends. Call it only once.
func (s *Server) Drain(ctx context.Context) {
	left := make(chan struct{})
	s.mu.Lock()
	s.drained = left
	if len(s.pending) == 0 {
		close(left)
	}
	s.mu.Unlock()
	select {
	case <-left:
	case <-ctx.Done():
	}
}

// Open returns the number of unanswered forwards, by deployment.
func (s *Server) Open() map[string]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.pending)
}

// outcomeOf classifies the result of a forward. A caller that cancels ctx may give any cause, and a relay reports it
// as a gRPC status. So every error after that is a cancellation, unless the cause is a timeout.
func outcomeOf(ctx context.Context, err error) event.Outcome {
	var input *InputError
	var missing *MissingError
	switch {
	case err == nil:
		return event.OutcomeDone
	case errors.Is(err, context.Canceled), errors.Is(err, errEnded), errors.Is(ctx.Err(), context.Canceled) && !errors.Is(context.Cause(ctx), context.DeadlineExceeded):
		return event.OutcomeCancelled
	case errors.As(err, &input), errors.As(err, &missing), errors.Is(err, causal.ErrMissingState):
		return event.OutcomeRefused
	}
	return event.OutcomeFailed
}

// runForward passes a forward to the deployment's owner, or relays it to the coordinator that
// drives the stages. It starts over if the deployment was created again or that coordinator is
// gone.
func (s *Server) runForward(ctx context.Context, f *Forward) (*Answer, error) {
	tensors, err := s.conditionings.find(f.Conditioning)
	if err != nil {
		return nil, err
	}
	release, err := s.acquireRun(f)
	if err != nil {
		return nil, err
	}
	defer release()
	key := runcore.Forward{Run: f.runKey(), Step: f.Step, Branch: f.Branch, Inputs: f.digest(s.seed), Exact: f.SameNumerics}
	for {
		d, err := s.targetDeployment(ctx, f)
		if err != nil {
			return nil, err
		}
		in, err := s.encodeInputs(d, f)
		if err != nil {
			return nil, err
		}
		if by := s.drivers.lookup(f.Deployment, time.Now()); by != "" && !f.failsFast() && !f.HandedOn {
			if out, err := s.relay(ctx, by, f, tensors); !f.shouldRetryHere(err) {
				return out, err
			}
			continue
		}
		o, err := s.ownerForForward(f, d)
		if err != nil {
			return nil, err
		}
		c := &call{forward: f, key: key, inputs: in, conditioning: tensors, queuedAt: time.Now(), done: make(chan outcome, 1)}
		if !o.post(func() {
			if !f.failsFast() {
				o.applyDeployment(d, nil)
			}
			o.enqueue(c)
		}) {
			if f.failsFast() {
				return nil, errMoved
			}
			continue
		}
		out, err := o.wait(ctx, c)
		var driven *DrivenError
		switch {
		case errors.Is(err, errMoved) && !f.failsFast():
			continue
		case errors.As(err, &driven):
			if out, err = s.relay(ctx, driven.Coordinator, f, tensors); f.shouldRetryHere(err) {
				continue
			}
		}
		return out, err
	}
}

// targetDeployment returns the deployment on which a forward runs.
func (s *Server) targetDeployment(ctx context.Context, f *Forward) (Deployment, error) {
	if f.failsFast() {
		return f.pinned.deployment, nil
	}
	return s.Await(ctx, f.Deployment, s.Begun(f.Client, f.Deployment, f.Run))
}

// encodeInputs validates a forward's inputs and lays them out for the first stage of a plan. It
// returns an *InputError, or a *runcore.LacksError for a LoRA that the plan lacks.
func (s *Server) encodeInputs(d Deployment, f *Forward) (encodedInputs, error) {
	m := encodedInputs{epoch: d.Plan.Epoch}
	if id := Lacks(d.Plan, f.LoRAs); id != "" { // the same error as the core returns
		return m, &runcore.LacksError{Epoch: d.Plan.Epoch, Need: loraNeed(id)}
	}
	var err error
	if m.layouts, err = s.layoutsOf(d, f); err == nil && d.Graph.HasCaches() {
		f, m.cache, err = withStateHeader(f)
	}
	if err == nil {
		m.data, err = m.layouts.encode(f, d.Plan)
	}
	if err != nil {
		return m, &InputError{err}
	}
	return m, nil
}

// wait blocks until a call has a result. If ctx ends first, it cancels the call.
func (o *owner) wait(ctx context.Context, c *call) (*Answer, error) {
	select {
	case out := <-c.done:
		return out.answer, out.err
	case <-o.closed: // the owner may have stopped before it received the call
		select {
		case out := <-c.done:
			return out.answer, out.err
		default:
			return nil, errMoved
		}
	case <-ctx.Done():
	}
	defer c.discardAnswer()
	waited := make(chan string, 1)
	if !o.post(func() { waited <- o.cancelCall(c) }) {
		return nil, context.Cause(ctx)
	}
	select {
	case why := <-waited:
		return nil, &WaitedError{context.Cause(ctx), why}
	case <-o.closed:
		return nil, context.Cause(ctx)
	}
}

// discardAnswer closes an answer that arrived while the call was being cancelled.
func (c *call) discardAnswer() {
	select {
	case out := <-c.done:
		out.answer.Close()
	default:
	}
}

// digest identifies a forward's inputs.
func (f *Forward) digest(seed maphash.Seed) string {
	var h maphash.Hash
	h.SetSeed(seed)
	for _, t := range f.Tensors {
		_, _ = h.WriteString(t.Name) // writing to a hash cannot fail
		_, _ = h.Write(t.Data)
	}
	return fmt.Sprintf("%016x %s %s %v", h.Sum64(), f.Conditioning, f.programKey(), f.Strengths)
}

// programKey identifies the program that computes the forward, within its deployment.
func (f *Forward) programKey() string { return formatDims(f.Dims) + f.Recording.Key() }
