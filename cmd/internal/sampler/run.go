// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	server "github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// endpointRun is an open run for prompts of one length. It holds everything that a
// forward depends on, so it can begin the run again at another endpoint.
type endpointRun struct {
	endpoint pb.EndpointClient
	request  *pb.BeginRunRequest

	mu   sync.Mutex // held while the run is begun or gets conditioning
	run  string     // empty: it must be begun
	plan *pb.Plan
	sent map[uint32]string // digests of conditionings at the endpoint, by branch
	runs []string          // that endpoints may know, the newest last
}

// open begins a run for texts of t's size.
func (s *session) open(ctx context.Context, t Text) (*endpointRun, error) {
	o := &endpointRun{endpoint: s.endpoint, request: s.request.begin(t)}
	o.request.Name = s.name
	if err := s.retryUntilAnswered(ctx, func() error { return o.begin(ctx) }); err != nil {
		return nil, err
	}
	s.opened = append(s.opened, o)
	return o, nil
}

func (s *session) first() *endpointRun { return s.opened[0] }

// begin opens the run. The caller holds o.mu or has the only reference to o.
func (o *endpointRun) begin(ctx context.Context) error {
	begun, err := o.endpoint.BeginRun(ctx, o.request)
	if err != nil {
		return err
	}
	o.run, o.plan, o.sent = begun.Run, begun.Plan, map[uint32]string{}
	if !slices.Contains(o.runs, o.run) {
		o.runs = append(o.runs, o.run)
	}
	return nil
}

// ready is the run with a branch's conditioning, begun and sent if need be.
func (o *endpointRun) ready(ctx context.Context, b branch) (run, digest string, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.run == "" {
		if err := o.begin(ctx); err != nil {
			return "", "", err
		}
	}
	if d, ok := o.sent[b.index]; ok {
		return o.run, d, nil
	}
	put, err := o.endpoint.PutConditioning(ctx, &pb.PutConditioningRequest{Run: o.run, Tensors: b.tensors})
	if err != nil {
		o.forgetIfLost(err)
		return "", "", err
	}
	o.sent[b.index] = put.Digest
	return o.run, put.Digest, nil
}

// forgetIfLost forgets a run that can take no forwards any more. It needs o.mu.
func (o *endpointRun) forgetIfLost(err error) {
	if isLost(err) {
		o.run = ""
	}
}

// retryUntilAnswered repeats a call that precedes the first step until a coordinator
// answers, for example after its restart.
func (s *session) retryUntilAnswered(ctx context.Context, call func() error) error {
	for p := (retryPolicy{}); ; {
		err := call()
		if err == nil || !isConnectionError(err) || !p.shouldRetry(ctx, false, err) {
			return err
		}
		if s.request.Repeated != nil {
			s.request.Repeated(1, err)
		}
	}
}

// isConnectionError reports whether no coordinator received a call.
func isConnectionError(err error) bool {
	return server.IsStopping(err) || transport.IsConnectionError(err)
}

func isLost(err error) bool {
	c := status.Code(err)
	return c == codes.Unavailable || c == codes.NotFound
}

// forward sends a forward once; begun says that it got as far as that. The answer
// names its plan.
func (o *endpointRun) forward(ctx context.Context, b branch, f *pb.ForwardRequest) (answer *pb.ForwardResponse, begun bool, err error) {
	run, digest, err := o.ready(ctx, b)
	if err != nil {
		return nil, false, err
	}
	f.Run, f.Conditioning = run, digest
	answer, err = o.endpoint.Forward(ctx, f)
	o.mu.Lock()
	defer o.mu.Unlock()
	if err == nil && o.request.NumericsClass == "" { // for an endpoint that does not know the run
		o.request.NumericsClass = answer.NumericsClass
	}
	switch {
	case err == nil && answer.Plan != nil:
		o.plan = answer.Plan
	case err == nil:
		answer.Plan = o.plan
	case o.run != run: // another branch has begun the next one
	case status.Code(err) == codes.FailedPrecondition:
		delete(o.sent, b.index)
	default:
		o.forgetIfLost(err)
	}
	return answer, true, err
}

// end ends the run wherever it may be known and answers with what the stages counted.
func (o *endpointRun) end(ctx context.Context) (stages []*pb.StageStats, failed error) {
	for _, run := range o.runs {
		ended, err := o.endpoint.EndRun(ctx, &pb.EndRunRequest{Run: run})
		if err != nil && !isLost(err) {
			failed = errors.Join(failed, fmt.Errorf("end run: %w", err))
		}
		if len(ended.GetStages()) > 0 {
			stages = ended.GetStages()
		}
	}
	return stages, failed
}

const (
	firstPause = 50 * time.Millisecond
	lastPause  = time.Second
	// retryTimeout is how long a forward is retried while no node can run it.
	retryTimeout = 10 * time.Minute
	// maxFailures is how often it may fail on runs that began well: sending it again
	// does not fix that.
	maxFailures = 3
)

// retryPolicy decides how long one forward is retried. A forward has no side effects,
// so a retry does not change the image.
type retryPolicy struct {
	since  time.Time // the first failure
	pause  time.Duration
	failed int // in a row, on runs that began well
	resent bool
}

// shouldRetry waits after a retryable error, and returns false after a final one.
func (p *retryPolicy) shouldRetry(ctx context.Context, begun bool, err error) bool {
	if status.Code(err) == codes.FailedPrecondition && begun { // the endpoint has dropped the conditioning
		first := !p.resent
		p.resent = true
		return first
	}
	if p.failed++; !begun {
		p.failed = 0
	}
	if p.since.IsZero() {
		p.since = time.Now()
	}
	if !isLost(err) || status.Code(err) == codes.NotFound && !begun || server.IsFinal(err) || p.failed >= maxFailures || time.Since(p.since) > retryTimeout {
		return false
	}
	p.pause = backoff.Double(p.pause, firstPause, lastPause)
	return backoff.Sleep(ctx, p.pause)
}

// newRunName names a run, so that an endpoint knows it again.
func newRunName() string { return "run-" + rand.Text() }
