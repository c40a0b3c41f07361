// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

const (
	// driverPause is the delay between attempts while the stages notice that their coordinator is gone.
	driverPause = 100 * time.Millisecond
	// drivenFor is how long after a relayed forward the same coordinator is assumed to drive the
	// stages.
	drivenFor = 5 * time.Second
)

// ErrDriverGone reports that the coordinator that drives the stages (the driver) is unreachable.
// Errors of Config.Driven and of Relayed forwards wrap it.
var ErrDriverGone = errors.New("the coordinator that drove the stages is gone")

// IsDriverGone reports whether an error received over gRPC is an ErrDriverGone.
func IsDriverGone(err error) bool {
	return transport.CauseOf(err).GetCode() == pb.ErrorCause_DRIVER_GONE
}

// driverCache remembers which deployments other coordinators drive, so that their stages need not
// be asked before each forward.
type driverCache struct {
	mu sync.Mutex
	by map[string]drive // by the deployment's name
}

type drive struct {
	coordinator string
	until       time.Time
}

// lookup returns the coordinator that drives a deployment, or "".
func (e *driverCache) lookup(deployment string, now time.Time) string {
	e.mu.Lock()
	defer e.mu.Unlock()
	if d := e.by[deployment]; now.Before(d.until) {
		return d.coordinator
	}
	delete(e.by, deployment)
	return ""
}

func (e *driverCache) record(deployment, coordinator string, until time.Time) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.by == nil {
		e.by = map[string]drive{}
	}
	e.by[deployment] = drive{coordinator, until}
}

// relay has the coordinator that drives the stages run a forward. If that coordinator has failed,
// the error is an ErrDriverGone, and the stages become free shortly.
func (s *Server) relay(ctx context.Context, coordinator string, f *Forward, conditioning []*pb.Tensor) (*Answer, error) {
	out, err := s.cfg.Driven(ctx, coordinator, f, conditioning)
	if err == nil { // only durations cross the two clocks
		out.attempted = time.Now().Add(out.Queued - out.Total)
	}
	if transport.CauseOf(err).GetCode() == pb.ErrorCause_MISSING_STATE {
		err = missingStateError(transport.Reason(err))
	}
	if !errors.Is(err, ErrDriverGone) {
		s.drivers.record(f.Deployment, coordinator, time.Now().Add(drivenFor))
		return out, err
	}
	s.drivers.record(f.Deployment, "", time.Time{})
	if f.Relayed {
		return nil, err
	}
	if !backoff.Sleep(ctx, driverPause) {
		return nil, context.Cause(ctx)
	}
	return nil, err
}
