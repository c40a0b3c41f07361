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
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Forward is one forward with all that its output depends on. It may be repeated.
type Forward struct {
	Client       string // whose run it is
	Deployment   string
	Run          string // the client's name of its picture
	Step, Branch uint32
	Dims         map[string]int64 // in the words of a workload
	Conditioning string           // digest of what Keep got
	Tensors      []*pb.Tensor     // that come with every step
	// Strengths of LoRAs of mode add, by name or id; others have the deployment's.
	Strengths []map[string]float32 // a later one counts more
	LoRAs     []string             // ids that the plan must have
	// Apart leaves out the LoRAs that clients brought, but for those named.
	Apart bool
	// SameNumerics waits for a plan with those that the run began with.
	SameNumerics bool
	Class        string // of the run's first answer, if the client knows it
	HandedOn     bool   // by another coordinator: this one runs it
	Relayed      bool   // by another coordinator, which does not reach the one that runs it
	Moves        bool   // its client asks the next coordinator where one is unavailable

	begun *runParameters // of a run without a name, which keeps to one plan
}

// failsFast reports whether the first error ends the forward.
func (f *Forward) failsFast() bool { return f.begun != nil && f.begun.hold }

// again says whether this coordinator goes on with a forward that it has handed on. One that
// was relayed goes back: who relays it has others to ask, which may reach the driver.
func (f *Forward) again(err error) bool { return errors.Is(err, ErrDriverGone) && !f.Relayed }

// isFromPeer reports whether the forward came from another coordinator.
func (f *Forward) isFromPeer() bool { return f.HandedOn || f.Relayed }

// fits says whether a plan is one that the forward may fly on.
func (f *Forward) fits(p *pb.Plan) error {
	if f.failsFast() && p.Epoch != f.begun.deployment.Plan.Epoch {
		return fmt.Errorf("deployment %s was placed again after the run began; start the run again", f.Deployment)
	}
	return nil
}

// key is the run's in the endpoint.
func (f *Forward) key() string { return f.Client + "/" + f.Run }

// Answer is a forward's output and where it came from.
type Answer struct {
	Out      []byte // F32
	Shape    []int64
	Plan     *pb.Plan
	Pipeline int               // of the plan, that computed it
	Stages   []*pb.StageTiming // of that one
	Queued   time.Duration     // until one of the plan's slots was free
	Total    time.Duration
	Attempts int
	Class    string // numerics of the run's first answer: the client brings it along
	Numerics string // the sentence about the run
	Delay    string // why it took longer, for people; empty: it did not

	lost    map[string]string   // why members were left out on the way, by their nodes' ids
	weights fileversion.Version // that computed it; zero where another coordinator has checked them
}

const maxForwardTime = 30 * time.Minute

// Ask runs a forward, on whatever plan the deployment has, until it has an answer, ctx
// ends, or repeating it is of no use.
func (s *Server) Ask(ctx context.Context, f *Forward) (*Answer, error) {
	began := time.Now()
	answered, err := s.countPending(f.Deployment)
	if err != nil {
		return nil, err
	}
	defer answered()
	answer, err := s.ask(ctx, f)
	if f.Relayed && errors.Is(err, ErrDriverGone) {
		return nil, err // it goes on elsewhere
	}
	if err == nil {
		err = s.checkWeights(f, answer)
	}
	done := event.ForwardDone{Deployment: f.Deployment, Run: f.Run, Step: f.Step, Branch: f.Branch, Outcome: outcomeOf(err), Seconds: time.Since(began).Seconds()}
	if err != nil {
		done.Why = err.Error()
		s.cfg.Events.Emit(done)
		return nil, err
	}
	answer.Total = time.Since(began)
	answer.Numerics = s.answered(f, answer)
	done.Epoch, done.Repeats, done.QueuedSeconds = answer.Plan.Epoch, answer.Attempts-1, answer.Queued.Seconds()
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
	if s.left != nil {
		return nil, errStopped
	}
	s.open[deployment]++
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.open[deployment]--; s.open[deployment] == 0 {
			delete(s.open, deployment)
		}
		if s.left != nil && len(s.open) == 0 {
			close(s.left)
		}
	}, nil
}

// Draining says whether it takes no forward any more.
func (s *Server) Draining() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.left != nil
}

// Drain takes no forward any more, which clients then send to another coordinator, and
// returns when all that it has are answered, or ctx ends. Call it once.
func (s *Server) Drain(ctx context.Context) {
	left := make(chan struct{})
	s.mu.Lock()
	s.left = left
	if len(s.open) == 0 {
		close(left)
	}
	s.mu.Unlock()
	select {
	case <-left:
	case <-ctx.Done():
	}
}

// Open are the forwards that wait or are computed now, by deployment.
func (s *Server) Open() map[string]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.open)
}

func outcomeOf(err error) event.Outcome {
	var input *InputError
	var missing *MissingError
	switch {
	case err == nil:
		return event.OutcomeDone
	case errors.Is(err, context.Canceled), errors.Is(err, errEnded):
		return event.OutcomeCancelled
	case errors.As(err, &input), errors.As(err, &missing):
		return event.OutcomeRefused
	}
	return event.OutcomeFailed
}

func (s *Server) ask(ctx context.Context, f *Forward) (*Answer, error) {
	tensors, err := s.conditions.find(f.Conditioning)
	if err != nil {
		return nil, err
	}
	release, err := s.use(f)
	if err != nil {
		return nil, err
	}
	defer release()
	key := runcore.Forward{Run: f.key(), Step: f.Step, Branch: f.Branch, Inputs: f.digest(s.seed), Exact: f.SameNumerics}
	for {
		d, err := s.target(ctx, f)
		if err != nil {
			return nil, err
		}
		in, err := s.inputs(d, f)
		if err != nil {
			return nil, err
		}
		if by := s.elsewhere.lookup(f.Deployment, time.Now()); by != "" && !f.failsFast() && !f.HandedOn {
			if out, err := s.relay(ctx, by, f, tensors); !f.again(err) {
				return out, err
			}
			continue
		}
		o, err := s.ownerOf(f, d)
		if err != nil {
			return nil, err
		}
		c := &call{forward: f, key: key, inputs: in, conditioning: tensors, asked: time.Now(), done: make(chan outcome, 1)}
		if !o.do(func() {
			if !f.failsFast() {
				o.observe(d, nil)
			}
			o.ask(c)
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
			if out, err = s.relay(ctx, driven.Coordinator, f, tensors); f.again(err) {
				continue
			}
		}
		return out, err
	}
}

// target is the deployment that a forward is for.
func (s *Server) target(ctx context.Context, f *Forward) (Deployment, error) {
	if f.failsFast() {
		return f.begun.deployment, nil
	}
	return s.Await(ctx, f.Deployment, s.Begun(f.Client, f.Deployment, f.Run))
}

// inputs are what the first stage of a plan takes. The error says what no stage could, or what
// LoRA the plan lacks.
func (s *Server) inputs(d Deployment, f *Forward) (encodedInputs, error) {
	m := encodedInputs{epoch: d.Plan.Epoch}
	if id := Lacks(d.Plan, f.LoRAs); id != "" { // as the core would say
		return m, &runcore.LacksError{Epoch: d.Plan.Epoch, Need: loraNeed(id)}
	}
	var err error
	if m.lengths, err = s.sizes.of(d, f.Dims); err == nil {
		m.data, err = m.lengths.inputs(f, d.Plan)
	}
	if err != nil {
		return m, &InputError{err}
	}
	return m, nil
}

// wait is until a call has an end.
func (o *owner) wait(ctx context.Context, c *call) (*Answer, error) {
	select {
	case out := <-c.done:
		return out.answer, out.err
	case <-o.over: // perhaps before it took the call
		select {
		case out := <-c.done:
			return out.answer, out.err
		default:
			return nil, errMoved
		}
	case <-ctx.Done():
	}
	waited := make(chan string, 1)
	if !o.do(func() { waited <- o.leave(c) }) {
		return nil, context.Cause(ctx)
	}
	select {
	case why := <-waited:
		return nil, &WaitedError{context.Cause(ctx), why}
	case <-o.over:
		return nil, context.Cause(ctx)
	}
}

// digest identifies a forward's inputs.
func (f *Forward) digest(seed maphash.Seed) string {
	var h maphash.Hash
	h.SetSeed(seed)
	for _, t := range f.Tensors {
		_, _ = h.WriteString(t.Name) // a hash takes every write
		_, _ = h.Write(t.Data)
	}
	return fmt.Sprintf("%016x %s %s %v", h.Sum64(), f.Conditioning, words(f.Dims), f.Strengths)
}
