// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import "context"

// holdCached keeps a run's deployment from being evicted during a request. The coordinator that
// passed a forward on holds the deployment itself.
func (s *Server) holdCached(ctx context.Context, f *Forward, begun bool) (release func(), err error) {
	if !f.isFromPeer() {
		return s.cfg.Plans.Hold(ctx, f.Deployment, f.Run, begun)
	}
	return func() {}, nil
}

// awaitCached returns a deployment. If it is a cache entry, it first waits until the entry is
// ready or fits nowhere.
func (s *Server) awaitCached(ctx context.Context, name string) (Deployment, error) {
	for {
		changed := s.cfg.Plans.Changed()
		d, err := s.Deployment(ctx, name)
		if err != nil || !d.Cached || d.Ready || d.fitsNowhere() {
			return d, err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return d, toStatus(&WaitedError{context.Cause(ctx), d.Message})
		}
	}
}

// releaseCached ends a run's hold on its deployment.
func (s *Server) releaseCached(f *Forward) {
	if !f.isFromPeer() {
		s.cfg.Plans.EndRun(f.Client, f.Run)
	}
}
