// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/presence"
	"github.com/distorch/distorch/coordinator/internal/rebalance"
	"github.com/distorch/distorch/coordinator/internal/records"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	firstRetry = 200 * time.Millisecond
	maxRetry   = 5 * time.Second
)

// campaign takes part in the leader election until ctx ends, and leads whenever it wins.
func (c *Coordinator) campaign(ctx context.Context) error {
	delay := backoff.Retry{First: firstRetry, Max: maxRetry}
	for {
		l, err := c.cfg.Store.Campaign(ctx, c.address(), c.cfg.LeaseTTL)
		if ctx.Err() != nil {
			if err == nil {
				l.Resign(ctx)
			}
			return nil
		}
		if err != nil {
			if errors.Is(err, store.ErrDenied) {
				return err
			}
			c.log.Warn("election interrupted", "error", err)
			if !delay.Wait(ctx) {
				return nil
			}
			continue
		}
		delay.Reset()
		c.cfg.Events.Emit(event.Leading{Coordinator: c.address(), Leads: true})
		term, stop := context.WithCancel(ctx)
		var moves sync.WaitGroup
		moves.Go(func() { c.mover(l).Run(term) })
		moves.Go(func() { c.followKubernetesCordons(term) })
		moves.Go(func() { c.monitor.WatchLoaders(term) })
		c.lead(ctx, l)
		stop()
		moves.Wait()
		l.Resign(ctx)
		c.cfg.Events.Emit(event.Leading{Coordinator: c.address()})
	}
}

// mover returns the rebalancer for one term of leadership.
func (c *Coordinator) mover(l *store.Leadership) *rebalance.Mover {
	return rebalance.New(rebalance.Config{
		Leadership: l, Store: c.cfg.Store, State: c.state, Monitor: c.monitor, Events: c.cfg.Events, Log: c.log,
		Snapshot: c.snapshot, Status: c.statusOf, Stats: c.stageStats, Apply: c.apply, InUse: c.cfg.InUse,
	})
}

// lead reconciles every new state until the leadership or ctx ends.
func (c *Coordinator) lead(ctx context.Context, l *store.Leadership) {
	c.wakeLeader()
	c.drains = nil // another leader may have finished them
	var retry <-chan time.Time
	delay := backoff.Retry{First: firstRetry, Max: maxRetry}
	for {
		select {
		case <-ctx.Done():
			return
		case <-l.Done():
			return
		case <-retry:
		case <-c.changed:
		}
		retry = nil
		st := c.state.Latest()
		if st == nil {
			continue
		}
		pending := len(c.presence.Pending(st, time.Now())) > 0 // checked first, because reconciling may outlast the wait
		err := c.reconcile(ctx, l, st)
		switch {
		case err == nil:
			delay.Reset()
		case ctx.Err() != nil, errors.Is(err, store.ErrNotLeader):
			return
		case errors.Is(err, store.ErrConflict):
			// A concurrent write changed the state, which triggers the next round.
			c.log.Debug("plan overtaken", "error", err)
		default:
			c.log.Warn("cannot write plans", "error", err)
			retry = time.After(delay.Next())
		}
		if retry == nil && pending {
			retry = time.After(presence.RecheckInterval) // a pending node may never register
		}
		// These records only inform people, so they come after the plans that runs wait for.
		if err := c.recordDepartures(ctx, st); err != nil && ctx.Err() == nil {
			c.log.Warn("cannot record departed nodes", "error", err)
			if retry == nil {
				retry = time.After(delay.Next())
			}
		}
	}
}

// maxConcurrentWrites bounds how many plans are written at a time. etcd batches concurrent writes.
const maxConcurrentWrites = 16

// reconcile writes the plans that a state lacks. Effects that free memory go first (see
// reconcile.Effect). A failed write does not stop those of other deployments.
func (c *Coordinator) reconcile(ctx context.Context, l *store.Leadership, st *store.State) error {
	c.drains = c.drains.next(st)
	snapshot, ok := c.snapshotForReconcile(ctx, st)
	if !ok {
		return nil
	}
	snapshot.Draining = c.drains
	effects := reconcile.Step(snapshot)
	var mu sync.Mutex
	var errs []error
	overcommits := false // an eviction failed, whose memory later plans count on
	for len(effects) > 0 && !overcommits && !errors.Is(errors.Join(errs...), store.ErrNotLeader) {
		n := 1
		for n < len(effects) && effects[n].Turn == effects[0].Turn {
			n++
		}
		var group errgroup.Group
		group.SetLimit(maxConcurrentWrites)
		for _, e := range effects[:n] {
			group.Go(func() error {
				err := c.apply(ctx, l, st, e)
				mu.Lock()
				defer mu.Unlock()
				errs = append(errs, err)
				overcommits = overcommits || err != nil && (e.Amends || e.Cause == event.CauseEvicted || e.Cause == event.CauseUnloaded || e.Cause == event.CauseWaiting)
				return nil
			})
		}
		_ = group.Wait() // errs has them all
		effects = effects[n:]
	}
	return errors.Join(append(errs, c.cache.Prune(ctx, l, st))...)
}

func (c *Coordinator) apply(ctx context.Context, l *store.Leadership, st *store.State, e reconcile.Effect) error {
	if e.Model != "" {
		return c.writeCorrectedGraph(ctx, l, st.Models[e.Model], e.Graph, e.Why)
	}
	if e.Plan == nil {
		if err := store.DeletePlan(ctx, l, st.Plans[e.Deployment]); err != nil {
			return err
		}
		c.cfg.Events.Emit(event.PlanChanged{Deployment: e.Deployment, Cause: e.Cause, Why: e.Why})
		return nil
	}
	if e.Amends {
		err := store.AmendReplicas(ctx, l, records.Before(st, e.Deployment), convert.PlanToProto(e.Plan))
		if err == nil {
			c.log.Info("replicas changed", "deployment", e.Deployment, "epoch", e.Plan.Epoch, "reason", e.Why)
		}
		return err
	}
	model := store.Unchanged(store.ModelKey(e.Plan.Model), st.Models[e.Plan.Model].Revision) // whose graph the plan names
	conditions := []store.Condition{model}
	if eviction := e.Plan.Eviction; eviction != nil && !eviction.Waiting {
		conditions = append(conditions, store.NotClaimedSince(modelcache.EntryName(st.Specs[e.Deployment].Value), st.Revision))
	}
	written, err := store.Replace(ctx, l, records.Before(st, e.Deployment), convert.PlanToProto(e.Plan), conditions...)
	if err != nil {
		return err
	}
	c.cfg.Events.Emit(planChanged(written.Value, e))
	return nil
}

func planChanged(p *pb.Plan, e reconcile.Effect) event.PlanChanged {
	out := convert.PlanEvent(p)
	out.Cause, out.Trigger, out.Why, out.NoRoom = e.Cause, e.Trigger, e.Why, p.GetInfeasible()
	return out
}
