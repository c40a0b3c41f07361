// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import "context"

// modelCache is the optional part of Plans that evicts idle deployments. Runs that come over
// gRPC hold their deployment here. Package web does the same for its own.
type modelCache interface {
	Hold(ctx context.Context, deployment, run string, begun bool) (release func(), err error)
	EndRun(client, run string)
}

// holdCached keeps a run's deployment from being evicted during a request. The coordinator that
// passed a forward on holds the deployment itself.
func (s *Server) holdCached(ctx context.Context, f *Forward, begun bool) (release func(), err error) {
	if c, ok := s.cfg.Plans.(modelCache); ok && !f.isFromPeer() {
		return c.Hold(ctx, f.Deployment, f.Run, begun)
	}
	return func() {}, nil
}

// awaitCached returns a deployment. If it is a cache entry, it first waits until the entry is
// ready or fits nowhere.
func (s *Server) awaitCached(ctx context.Context, name string) (Deployment, error) {
	c, ok := s.cfg.Plans.(changeNotifier)
	if !ok {
		return s.Deployment(ctx, name)
	}
	for {
		changed := c.Changed()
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
	if c, ok := s.cfg.Plans.(modelCache); ok && !f.isFromPeer() {
		c.EndRun(f.Client, f.Run)
	}
}
