// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Switchable is a stage that can release its device to another.
type Switchable interface {
	Yield(ctx context.Context) error
	// Resume takes the device back and returns how long that took. It returns 0 if the stage
	// already had the device.
	Resume(ctx context.Context, free tensor.Bytes) (time.Duration, error)
}

// pairStage is a stage of one model of a pair.
type pairStage struct {
	Switchable
	deployment string // id
	first      bool   // belongs to the model that runs first for an image
	byTurns    bool   // was placed in memory that the other model also uses
}

// pair holds the stages of a model pair on one device. If both models do not fit, they take turns.
type pair struct {
	// turn is held while a stage computes or loads: exclusively if the models take turns, and
	// otherwise shared.
	turn longlock.RWMutex

	mu     sync.Mutex
	stages []*pairStage
	runs   int // open runs on all of the stages
}

// pairOf returns the pair for a plan and a device, or nil if the plan's model is not in a pair.
func (s *Server) pairOf(p *pb.Plan, device string) *pair {
	if p.Pair == "" {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	key := [2]string{p.Pair, device}
	if s.pairs[key] == nil {
		s.pairs[key] = &pair{}
	}
	return s.pairs[key]
}

// Turn acquires a device for loading a stage. If necessary, the other model of a pair releases the
// device until end is called. The pair's first model then gets the device back.
func (s *Server) Turn(ctx context.Context, p *pb.Plan, device string) (end func(), err error) {
	x := s.pairOf(p, device)
	if x == nil {
		return func() {}, nil
	}
	own := &pairStage{deployment: p.DeploymentId, byTurns: p.ByTurns}
	release, alone := x.hold(func() bool { return p.ByTurns || x.byTurns(own) })
	if alone {
		if err := x.yield(ctx, p.DeploymentId); err != nil {
			release()
			return nil, err
		}
	}
	return func() {
		release()
		x.restoreFirst(ctx, s.UnusedLoan(device))
	}, nil
}

// AlternatesWithFirst reports whether a plan is that of a pair's second model, and takes turns on a device
// with a stage of the first model that is being served.
func (s *Server) AlternatesWithFirst(p *pb.Plan, device string) bool {
	x := s.pairOf(p, device)
	if x == nil || p.Deployment != p.Pair {
		return false
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	return slices.ContainsFunc(x.stages, func(o *pairStage) bool { return o.first && (o.byTurns || p.ByTurns) })
}

// hold locks p.turn until release is called. It locks exclusively, and returns alone as true, if
// the models take turns.
func (p *pair) hold(byTurns func() bool) (release func(), alone bool) {
	for {
		if alone = byTurns(); alone {
			p.turn.Lock()
			release = p.turn.Unlock
		} else {
			p.turn.RLock()
			release = p.turn.RUnlock
		}
		if alone == byTurns() { // otherwise a stage joined or left while waiting for the lock
			return release, alone
		}
		release()
	}
}

// byTurns reports whether the models must take turns because both do not fit on the device. It
// considers the hosted stages and the loading ones.
func (p *pair) byTurns(loading ...*pairStage) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	all := slices.Concat(p.stages, loading)
	return slices.ContainsFunc(all, func(x *pairStage) bool { return x.byTurns }) &&
		slices.ContainsFunc(all, func(x *pairStage) bool { return x.deployment != all[0].deployment })
}

// yield makes the stages of all other deployments release the device. The caller holds p.turn.
func (p *pair) yield(ctx context.Context, deployment string) error {
	p.mu.Lock()
	all := slices.Clone(p.stages)
	p.mu.Unlock()
	for _, x := range all {
		if x.deployment == deployment {
			continue
		}
		if err := x.Yield(ctx); err != nil {
			return fmt.Errorf("the other model of the pair cannot release the device: %w", err)
		}
	}
	return nil
}

// errGone is the error of a stage that is being freed.
var errGone = errors.New("the stage is being freed")

// take gives a stage the device until end is called. It returns how long restoring the stage's weights took.
func (p *pair) take(ctx context.Context, x *pairStage, free tensor.Bytes) (end func(), took time.Duration, err error) {
	end, alone := p.hold(func() bool { return p.byTurns() })
	switch {
	case !p.has(x):
		err = errGone
	case alone:
		err = p.yield(ctx, x.deployment)
	}
	if err == nil {
		took, err = x.Resume(ctx, free)
	}
	if err != nil {
		end()
		return nil, 0, err
	}
	return end, took, nil
}

// restoreFirst gives the device to the pair's first model if no run is open. It is only a
// prefetch, so an error surfaces when the stage is used.
func (p *pair) restoreFirst(ctx context.Context, free tensor.Bytes) {
	p.mu.Lock()
	i := slices.IndexFunc(p.stages, func(x *pairStage) bool { return x.first })
	if p.runs > 0 || i < 0 {
		p.mu.Unlock()
		return
	}
	x := p.stages[i]
	p.mu.Unlock()
	if end, _, err := p.take(ctx, x, free); err == nil {
		end()
	}
}

func (p *pair) has(x *pairStage) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Contains(p.stages, x)
}

func (p *pair) join(x *pairStage) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stages = append(p.stages, x)
}

// leave removes a stage from the pair. It waits for the turn, so no other stage can make x yield afterwards.
func (p *pair) leave(x *pairStage) {
	p.turn.Lock()
	defer p.turn.Unlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stages = slices.DeleteFunc(p.stages, func(y *pairStage) bool { return y == x })
}

// count adds n to the number of open runs, and reports whether none is open.
func (p *pair) count(n int) (idle bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.runs += n
	return p.runs == 0
}

// Turns is the part that one stage or member has in the turns of a model pair on a device. Its methods do
// nothing if it is nil.
type Turns struct {
	server  *Server
	plan    *pb.Plan
	session engine.Session
	device  string
	pair    *pair
	stage   *pairStage

	wg       sync.WaitGroup // swaps in the background
	switched atomic.Int64   // nanoseconds that the last swap to this stage took
}

// JoinPair lets a loaded stage take turns on a session's device, until Leave. It returns nil if st is nil or the
// plan's model is not in a pair.
func (s *Server) JoinPair(plan *pb.Plan, session engine.Session, st Switchable) *Turns {
	if st == nil || plan.Pair == "" {
		return nil
	}
	device := string(session.Device().ID)
	t := &Turns{server: s, plan: plan, session: session, device: device, pair: s.pairOf(plan, device)}
	t.stage = &pairStage{Switchable: st, deployment: plan.DeploymentId, first: plan.Deployment != plan.Pair, byTurns: plan.ByTurns}
	t.pair.join(t.stage)
	return t
}

// Leave returns when the other model no longer makes the stage yield. All of the stage's runs must have ended.
func (t *Turns) Leave() {
	if t != nil {
		t.wg.Wait()
		t.pair.leave(t.stage)
	}
}

// Take gives the stage its device for a forward, until end is called.
func (t *Turns) Take(ctx context.Context) (end func(), err error) {
	if t == nil {
		return func() {}, nil
	}
	working := t.server.usage.work(t.session)
	defer working()
	end, took, err := t.pair.take(ctx, t.stage, t.lent())
	if took > 0 {
		t.switched.Store(int64(took))
		t.server.log.Info("device taken over from the other model", "deployment", t.plan.Deployment, "device", t.device, "seconds", took.Seconds())
	}
	return end, err
}

// BeginRun counts a new run and acquires the device for it in the background. All stages and members
// therefore switch models at the same time, instead of one by one as the forward reaches them.
func (t *Turns) BeginRun(ctx context.Context) {
	if t == nil {
		return
	}
	t.pair.count(1)
	t.wg.Go(func() {
		if end, err := t.Take(context.WithoutCancel(ctx)); err == nil { // the next forward reports any error
			end()
		}
	})
}

// EndRun counts a finished run. After the pair's last run, the first model gets the device back.
func (t *Turns) EndRun() {
	if t != nil && t.pair.count(-1) {
		t.wg.Go(func() { t.pair.restoreFirst(context.Background(), t.lent()) })
	}
}

// switchTime returns how long the last swap to the stage took, or 0.
func (t *Turns) switchTime() time.Duration {
	if t == nil {
		return 0
	}
	return time.Duration(t.switched.Load())
}

// lent returns the lent memory that must stay free on the stage's device.
func (t *Turns) lent() tensor.Bytes { return t.server.UnusedLoan(t.device) }
