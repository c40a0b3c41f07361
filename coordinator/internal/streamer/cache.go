// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"sync"

	"github.com/distorch/distorch/model/causal"
)

// maxLosses is how often a cache may be lost during one forward.
const maxLosses = 8

// cache is one cache of the model or the decoder, wherever its copies are. One goroutine calls forward, and
// another may call followWithStandby.
type cache struct {
	backend Backend
	report  *reporter
	name    string // for users
	id      causal.ID
	locate  func(Layout) string // returns the deployment that computes its forwards
	isQuick bool
	grown   chan struct{} // holds a token when the log has a new commit
	class   string        // numerics class of the latest forward
	last    string        // deployment of the latest forward

	mu       sync.Mutex
	log      commitLog
	replicas map[string]*replica // by deployment
}

// replica is the copy of a cache on one deployment.
type replica struct {
	deployment string
	mu         sync.Mutex // held during forwards; taken before cache.mu
	at         position
}

func (s *Stream) newCache(name string, g geometry, locate func(Layout) string) *cache {
	c := &cache{
		backend: s.backend, report: s.report, name: name, locate: locate, grown: make(chan struct{}, 1),
		log: commitLog{geometry: g}, replicas: map[string]*replica{},
	}
	_, _ = rand.Read(c.id[:]) // never fails
	return c
}

// findReplica returns the copy on the deployment that locate selects, and forgets those outside the layout.
func (c *cache) findReplica(locate func(Layout) string) *replica {
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.backend.Layout()
	maps.DeleteFunc(c.replicas, func(name string, _ *replica) bool { return name != c.locate(l) && name != l.Standby })
	name := locate(l)
	if c.replicas[name] == nil {
		c.replicas[name] = &replica{deployment: name}
	}
	return c.replicas[name]
}

// forward runs a forward on the state after all logged commits. It restores that state if necessary.
func (c *cache) forward(ctx context.Context, in Input, commits bool) ([]float32, error) {
	isRecovering := false
	for losses := 0; losses < maxLosses; {
		r := c.findReplica(c.locate)
		if !isRecovering && (losses > 0 || c.last != "" && c.last != r.deployment) {
			isRecovering = true
			defer c.report.beginRecovery()()
		}
		c.last = r.deployment
		res, err := c.forwardOn(ctx, r, in, commits)
		switch {
		case errors.Is(err, causal.ErrMissingState):
			losses++
		case errors.Is(err, ErrMoved):
		case err != nil:
			return nil, err
		default:
			if c.class != "" && c.class != res.Class {
				c.report.markChanged(firstAffected(in), fmt.Sprintf("the numerics class of %s changed from %s to %s", c.name, c.class, res.Class))
			}
			c.class = res.Class
			return res.Out, nil
		}
	}
	return nil, fmt.Errorf("the cache of %s was lost %d times in a row on deployment %s; if other clients use it, deploy it with more caches", c.name, maxLosses, c.last)
}

// firstAffected returns the first latent frame that depends on a forward. A clean chunk's commit affects only later ones.
func firstAffected(in Input) int {
	if in.isCleanCommit() {
		return in.Frame + in.Frames
	}
	return in.Frame
}

// forwardOn brings a copy up to date and runs a forward on it.
func (c *cache) forwardOn(ctx context.Context, r *replica, in Input, commits bool) (Result, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := c.catchUp(ctx, r, c.replayBefore(in)); err != nil {
		return Result{}, err
	}
	if r.at.isInexact {
		r.at.isInexact = false // report it once
		c.report.markChanged(firstAffected(in), "a quick replay rebuilt the cache of "+c.name)
	}
	res, err := c.call(ctx, r, in, commits)
	if err == nil && commits {
		c.mu.Lock()
		c.log.add(in)
		c.mu.Unlock()
		select {
		case c.grown <- struct{}{}:
		default:
		}
	}
	return res, err
}

// replayBefore returns how a lost copy is rebuilt for a forward.
func (c *cache) replayBefore(in Input) replayMode {
	switch {
	case !c.isQuick:
		return exactMode
	case in.isCleanCommit():
		return quickBeforeCommit
	}
	return quickMode
}

// catchUp applies the logged commits that a copy lacks. It needs r.mu.
func (c *cache) catchUp(ctx context.Context, r *replica, mode replayMode) error {
	for {
		c.mu.Lock()
		in, at, ok := c.log.pending(r.at, mode)
		c.mu.Unlock()
		r.at = at
		if !ok {
			return nil
		}
		if _, err := c.call(ctx, r, in, true); err != nil {
			return err
		}
	}
}

// call runs one forward and updates the copy's position. After an error the copy counts as empty. It needs r.mu.
func (c *cache) call(ctx context.Context, r *replica, in Input, commits bool) (Result, error) {
	h := causal.Header{
		Cache: c.id, Reads: r.at.state, Frame: uint32(in.Frame),
		Committed: uint32(r.at.committed), Past: uint32(min(r.at.committed, c.log.sink+c.log.window)),
	}
	if commits {
		r.at = r.at.after(in)
		h.Commits = r.at.state
	}
	res, err := c.backend.Forward(ctx, r.deployment, Call{in, h})
	if err != nil {
		r.at = position{}
	}
	return res, err
}

// followWithStandby applies every commit to the standby, until ctx ends. Sampling never waits for it.
func (c *cache) followWithStandby(ctx context.Context) {
	for {
		select {
		case <-c.grown:
		case <-ctx.Done():
			return
		}
		r := c.findReplica(func(l Layout) string { return l.Standby })
		if r.deployment == "" {
			continue
		}
		r.mu.Lock()
		err := c.catchUp(ctx, r, exactMode)
		r.mu.Unlock()
		if err != nil && ctx.Err() == nil && !errors.Is(err, ErrMoved) && !errors.Is(err, causal.ErrMissingState) {
			c.report.addNotice("the standby failed: " + err.Error())
		}
	}
}

func (c *cache) promptBytes() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.log.promptBytes()
}
