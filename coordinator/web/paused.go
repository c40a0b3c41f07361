// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"context"
	"sync"

	"github.com/distorch/distorch/coordinator/endpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// pausedError returns an error with CodePaused if a plan, which may be nil, lacks only paused nodes.
func pausedError(p *pb.Plan) error {
	if !p.GetPaused() {
		return nil
	}
	return fail(CodePaused, "%s", p.GetInfeasible())
}

// askUnlessPaused is ask, but ends with CodePaused instead of waiting for paused nodes. A pause may outlast any
// deadline, and the client should show its reason.
func (s *Server) askUnlessPaused(ctx context.Context, client, deployment string, f *forwardRequest) (*endpoint.Answer, error) {
	check := func(ctx context.Context) error {
		d, _ := s.cfg.Forwards.Deployment(ctx, deployment) // The forward itself reports other errors.
		return pausedError(d.Plan)
	}
	asking, cancel := context.WithCancel(ctx)
	defer cancel()
	var paused error
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer cancel()
		for asking.Err() == nil {
			changed := s.cfg.Control.Changed()
			if paused = check(asking); paused != nil {
				return
			}
			select {
			case <-changed:
			case <-asking.Done():
			}
		}
	})
	answer, err := s.ask(asking, client, deployment, f)
	cancel()
	watcher.Wait()
	if err == nil {
		return answer, nil
	}
	if paused == nil && codeOf(err) == CodeUnavailable {
		paused = check(ctx)
	}
	return nil, cmp.Or(paused, err)
}
