// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/coordinator/internal/activity"
	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/model/causal"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Limits of one call.
const (
	maxTensors   = 16
	maxDims      = 16
	maxDimName   = 64
	statsTimeout = 2 * time.Second
)

// toStatus is the one place where errors of this package become gRPC codes.
// Callers within the process find a *Fault in its errors.
func toStatus(err error) error {
	if err == nil {
		return nil
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	return &statusError{Code(err), err}
}

// Code returns the gRPC code for an error of this package.
func Code(err error) codes.Code {
	if s, ok := status.FromError(err); ok {
		return s.Code()
	}
	var fault *Fault
	var input *InputError
	var missing *MissingError
	var full *FullError
	var notReady *NotReadyError
	var lacks *runcore.LacksError
	var noReplica *runcore.NoReplicaError
	switch {
	case errors.As(err, &input):
		return codes.InvalidArgument
	case errors.As(err, &missing), errors.As(err, &fault) && fault.Kind == pb.StageFault_CONDITIONING_MISSING:
		return codes.FailedPrecondition
	case errors.As(err, &full), errors.Is(err, runcore.ErrBusy):
		return codes.ResourceExhausted
	case errors.Is(err, errEnded), errors.As(err, &noReplica), errors.Is(err, causal.ErrMissingState):
		return codes.Aborted
	case errors.Is(err, context.Canceled):
		return codes.Canceled
	case errors.Is(err, context.DeadlineExceeded):
		return codes.DeadlineExceeded
	case errors.As(err, &fault), errors.As(err, &notReady), errors.As(err, &lacks), errors.Is(err, errStopped), errors.Is(err, errMoved), errors.Is(err, errCutOff), errors.Is(err, ErrDriverGone):
		return codes.Unavailable
	}
	return codes.Internal
}

// statusError is an error with its code.
type statusError struct {
	code codes.Code
	err  error
}

func (e *statusError) Error() string { return e.err.Error() }
func (e *statusError) Unwrap() error { return e.err }

// GRPCStatus returns the status that a remote caller receives. Its details are the cause and, for a
// FinalError, the StageFault that IsFinal looks for.
func (e *statusError) GRPCStatus() *status.Status {
	cause := proto.CloneOf(localCause(e.err))
	cause.Fault = localNodeFault(e.err)
	s := status.Convert(transport.Errorf(e.code, cause, "%s", e.err))
	if _, final := errors.AsType[*FinalError](e.err); !final {
		return s
	}
	told := &pb.StageFault{Message: e.err.Error()}
	if f, ok := errors.AsType[*Fault](e.err); ok {
		told.Kind = f.Kind
	}
	if with, err := s.WithDetails(told); err == nil {
		return with
	}
	return s
}

func (s *Server) allow(ctx context.Context) error {
	if s.cfg.Allow == nil {
		return nil
	}
	return s.cfg.Allow(ctx)
}

// runParameters are the parameters that a gRPC client sends once for all forwards of a run.
type runParameters struct {
	Forward
	id         string
	deployment Deployment
	isPinned   bool // the run has no name and is pinned to the plan that it began on
}

// BeginRun records the parameters that a run's forwards share. It fails if the deployment does not
// exist, has no plan, or is too small for the request. For a run without a name, it also fails if
// the deployment is not ready or a stage refuses the run.
func (s *Server) BeginRun(ctx context.Context, req *pb.BeginRunRequest) (_ *pb.BeginRunResponse, err error) {
	if err := s.allow(ctx); err != nil {
		return nil, err
	}
	if s.Draining() {
		return nil, toStatus(errStopped)
	}
	id, _, err := newRunID()
	if err != nil {
		return nil, toStatus(err)
	}
	run := &Forward{Deployment: req.Deployment, Run: cmp.Or(req.Name, id), HandedOn: req.HandedOn, Relayed: req.Relayed}
	unhold, err := s.holdCached(ctx, run, req.NumericsClass != "")
	if err != nil {
		return nil, toStatus(err)
	}
	defer func() {
		if unhold(); err != nil && !s.Begun(run.Client, run.Deployment, run.Run) {
			s.releaseCached(run) // a refused run has no id by which its client could end it
		}
	}()
	d, err := s.awaitCached(ctx, req.Deployment)
	if err != nil {
		return nil, err
	}
	if waits := req.Name != "" && d.Graph != nil && len(d.Plan.GetStages()) > 0; !d.Ready && !waits {
		return nil, toStatus(&NotReadyError{req.Deployment, d.Message})
	}
	if len(d.Plan.GetStages()) == 0 {
		return nil, status.Errorf(codes.Unavailable, "deployment %s has no stages: %s", req.Deployment, d.Plan.GetInfeasible())
	}
	b := &runParameters{id: id, deployment: d, isPinned: req.Name == "", Forward: Forward{
		Deployment: req.Deployment, Run: req.Name, Dims: req.Dims, Strengths: []map[string]float32{req.LoraStrengths},
		SameNumerics: req.SameNumerics, Class: req.NumericsClass, LoRAs: req.Loras, Apart: req.Apart, HandedOn: req.HandedOn, Relayed: req.Relayed,
		Steps: req.Steps, Label: activity.CleanLabel(req.Label),
	}}
	if b.isPinned {
		b.Run = id
	}
	if b.Recording, err = parseRecording(req.Recording); err != nil {
		return nil, toStatus(err)
	}
	if err := s.checkBegin(b); err != nil {
		return nil, toStatus(&InputError{err})
	}
	release, err := s.acquireRun(&b.Forward)
	if err != nil {
		return nil, toStatus(err)
	}
	defer release()
	s.mu.Lock()
	if r := s.runs[b.serverKey()]; r != nil && !b.isFromPeer() { // coordinators do not end their runs, which are evicted when idle
		r.handles++
	} else if r != nil && b.Recording != nil {
		s.trimRelayedGraphs(r, id)
	}
	s.grpcRuns[id] = b
	s.mu.Unlock()
	if b.isPinned {
		if err := s.pinRun(ctx, b); err != nil {
			s.closeHandle(id)
			return nil, toStatus(err)
		}
	}
	return &pb.BeginRunResponse{Run: id, Plan: d.Plan}, nil
}

// checkBegin validates a run's parameters. It limits the length of names, which errors quote.
func (s *Server) checkBegin(b *runParameters) error {
	if len(b.Dims) > maxDims {
		return fmt.Errorf("%d dimensions: no model has more than %d", len(b.Dims), maxDims)
	}
	for name := range b.Dims {
		if len(name) > maxDimName {
			return fmt.Errorf("dimension %.40q: no model has one of that name", name)
		}
	}
	if len(b.Run) > maxDimName {
		return fmt.Errorf("run %.40q: a name has at most %d bytes", b.Run, maxDimName)
	}
	if _, err := s.layoutsOf(b.deployment, &b.Forward); err != nil {
		return err
	}
	_, err := newStrengths(b.deployment.Plan, &b.Forward)
	return err
}

// pinRun pins a run without a name to its plan, and waits until every stage has accepted it.
func (s *Server) pinRun(ctx context.Context, b *runParameters) error {
	o, err := s.ownerFor(b.deployment)
	if err != nil {
		return err
	}
	s.mu.Lock()
	if r := s.runs[b.serverKey()]; r != nil {
		r.owner = o
	}
	s.mu.Unlock()
	ready := make(chan error, 1)
	if !o.post(func() {
		o.applyDeployment(b.deployment, nil)
		o.pinRun(b, ready)
	}) {
		return errMoved
	}
	select {
	case err := <-ready:
		return err
	case <-o.closed:
		return errMoved
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// closeHandle deletes the parameters of one BeginRun, and ends the run if no other handle remains.
// It returns them and the run's last plan, or nil if the id is unknown.
func (s *Server) closeHandle(id string) (b *runParameters, last *pb.Plan) {
	s.mu.Lock()
	if b = s.grpcRuns[id]; b == nil {
		s.mu.Unlock()
		return nil, nil
	}
	delete(s.grpcRuns, id)
	last = b.deployment.Plan
	r := s.runs[b.serverKey()]
	if r != nil {
		if r.plan != nil {
			last = r.plan
		}
		if !b.isFromPeer() {
			r.handles--
		}
		if r.handles > 0 {
			r = nil
		} else {
			delete(s.runs, b.serverKey())
		}
	}
	s.mu.Unlock()
	if r != nil {
		s.endAtOwner(r, "")
		s.releaseCached(&b.Forward)
	}
	return b, last
}

// lookupRun authorises the caller and returns the parameters of a run that BeginRun opened.
func (s *Server) lookupRun(ctx context.Context, id string) (*runParameters, error) {
	if err := s.allow(ctx); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	b := s.grpcRuns[id]
	if b == nil {
		return nil, status.Errorf(codes.NotFound, "run %.40q is not open here: it ended, or the coordinator restarted; begin a new run", id)
	}
	return b, nil
}

// PutConditioning caches the step-invariant tensors of one branch and returns their digest.
func (s *Server) PutConditioning(ctx context.Context, req *pb.PutConditioningRequest) (*pb.PutConditioningResponse, error) {
	b, err := s.lookupRun(ctx, req.Run)
	if err != nil {
		return nil, err
	}
	l, err := s.layoutsOf(b.deployment, &b.Forward)
	if err == nil {
		err = l.checkConditioning(padConcat(b.deployment.Plan, l.conditioning, req.Tensors))
	}
	if err != nil {
		return nil, toStatus(&InputError{err})
	}
	return &pb.PutConditioningResponse{Digest: s.Keep(req.Tensors)}, nil
}

// Forward runs one forward of a run: x and timestep in, prediction out.
func (s *Server) Forward(ctx context.Context, req *pb.ForwardRequest) (*pb.ForwardResponse, error) {
	res, a, err := s.forwardRequest(ctx, req)
	if err != nil {
		return nil, err
	}
	defer a.Close()
	if res.Out.Data, err = wholeOutput(a); err != nil {
		return nil, toStatus(err)
	}
	return res, nil
}

// forwardRequest runs a forward of a gRPC client. The response lacks the output's bytes, which are
// in the answer.
func (s *Server) forwardRequest(ctx context.Context, req *pb.ForwardRequest) (*pb.ForwardResponse, *Answer, error) {
	b, err := s.lookupRun(ctx, req.Run)
	if err != nil {
		return nil, nil, err
	}
	limit := maxForwardTime
	switch d := req.Deadline.AsDuration(); {
	case d < 0:
		return nil, nil, status.Errorf(codes.InvalidArgument, "deadline of %s: give the remaining time, or omit it for %s", d, limit)
	case d > 0:
		limit = min(limit, d)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, limit,
		fmt.Errorf("%w: forward of step %d did not finish in %s", context.DeadlineExceeded, req.Step, limit))
	defer cancel()
	f := b.Forward
	f.Step, f.Branch, f.Conditioning, f.Tensors = req.Step, req.Branch, req.Conditioning, req.Tensors
	f.Strengths = append(f.Strengths[:1:1], req.LoraStrengths)
	f.Binding = runcore.Binding{Node: req.ReplicaNode, Only: req.ReplicaOnly}
	if b.isPinned {
		f.pinned = b
	}
	unhold, err := s.holdCached(ctx, &f, true)
	if err != nil {
		return nil, nil, toStatus(err)
	}
	defer unhold()
	a, err := s.Ask(ctx, &f)
	if err != nil {
		return nil, nil, toStatus(err)
	}
	res := &pb.ForwardResponse{
		Out:    &pb.Tensor{Name: "out", Dtype: "F32", Shape: a.Shape},
		Queued: durationpb.New(a.Queued), Stages: a.Stages, Total: durationpb.New(a.Total),
		Attempts: uint32(a.Attempts), NumericsClass: a.Class, Delay: a.Delay, Pipeline: uint32(a.Pipeline),
	}
	if a.Plan.GetEpoch() != b.deployment.Plan.GetEpoch() || a.Plan.GetAmendment() != b.deployment.Plan.GetAmendment() {
		res.Plan = a.Plan
	}
	return res, a, nil
}

// EndRun ends a run and returns the counters of its stages.
func (s *Server) EndRun(ctx context.Context, req *pb.EndRunRequest) (*pb.EndRunResponse, error) {
	if err := s.allow(ctx); err != nil {
		return nil, err
	}
	b, plan := s.closeHandle(req.Run)
	if b == nil {
		return nil, status.Errorf(codes.NotFound, "run %.40q is not open here: it ended already", req.Run)
	}
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	return &pb.EndRunResponse{Stages: s.statistics(ctx, plan, req.Run)}, nil
}
