// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/copier"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/rebalance"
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

// leaderLoop takes part in the leader election, and writes plans while it leads.
type leaderLoop struct {
	snapshots  *snapshotter
	stats      *statsReader
	statuses   *statusReporter
	kubernetes *kubernetesCordons
	departures *departureRecorder
	writer     *planWriter
	store      *store.Store
	agents     callbacks
	state      *clusterstate.Follower
	presence   *presenceTracker
	monitor    *monitor.Monitor
	cache      *modelcache.Cache
	address    func() string
	leaseTTL   time.Duration
	inUse      func(deployment string, timeout time.Duration) bool // may be nil
	events     event.Sink
	log        *slog.Logger

	changed chan struct{}    // holds one token when the state is newer than the one that the leader saw
	drains  unfinishedDrains // owned by the goroutine of campaign
}

// campaign takes part in the leader election until ctx ends, and leads whenever it wins.
func (ld *leaderLoop) campaign(ctx context.Context) error {
	delay := backoff.Retry{First: firstRetry, Max: maxRetry}
	for {
		l, err := ld.store.Campaign(ctx, ld.address(), ld.leaseTTL)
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
			ld.log.Warn("election interrupted", "error", err)
			if !delay.Wait(ctx) {
				return nil
			}
			continue
		}
		delay.Reset()
		ld.events.Emit(event.Leading{Coordinator: ld.address(), Leads: true})
		term, stop := context.WithCancel(ctx)
		var moves sync.WaitGroup
		moves.Go(func() { ld.mover(l).Run(term) })
		moves.Go(func() { ld.kubernetes.follow(term) })
		moves.Go(func() { ld.monitor.WatchLoaders(term) })
		moves.Go(func() { ld.copyModels(term, l) })
		ld.lead(ctx, l)
		stop()
		moves.Wait()
		l.Resign(ctx)
		ld.events.Emit(event.Leading{Coordinator: ld.address()})
	}
}

// copyModels runs the background copies of one term of leadership.
func (ld *leaderLoop) copyModels(ctx context.Context, l *store.Leadership) {
	record := func(ctx context.Context, of store.NodeOf, r *pb.BackgroundCopy) error {
		if r == nil {
			return store.FencedDelete(ctx, l, store.CopyKey(of.Of, of.Node))
		}
		_, err := store.Fenced(ctx, l, store.CopyKey(of.Of, of.Node), r)
		return err
	}
	endRequest := func(ctx context.Context, of store.NodeOf) error {
		return store.FencedDelete(ctx, l, store.CopyRequestKey(of.Of, of.Node))
	}
	copier.New(copier.Config{State: ld.state, Fetch: ld.agents.Fetch, Record: record, EndRequest: endRequest, Log: ld.log}).Run(ctx)
}

// mover returns the rebalancer for one term of leadership.
func (ld *leaderLoop) mover(l *store.Leadership) *rebalance.Mover {
	return rebalance.New(rebalance.Config{
		Leadership: l, Store: ld.store, State: ld.state, Monitor: ld.monitor, Cache: ld.cache, Events: ld.events, Log: ld.log,
		Snapshot: ld.snapshots.snapshot, Status: ld.statuses.statusOf, Stats: ld.stats.stageStats, Apply: ld.writer.apply, InUse: ld.inUse,
	})
}

// lead reconciles every new state until the leadership or ctx ends.
func (ld *leaderLoop) lead(ctx context.Context, l *store.Leadership) {
	ld.wake()
	ld.drains = nil // another leader may have finished them
	var retry, expiry <-chan time.Time
	delay := backoff.Retry{First: firstRetry, Max: maxRetry}
	for {
		select {
		case <-ctx.Done():
			return
		case <-l.Done():
			return
		case <-retry:
		case <-expiry:
		case <-ld.changed:
		}
		retry = nil
		st := ld.state.Latest()
		if st == nil || ld.writer.isAheadOf(l, st) {
			continue // With only one of its two new plans, a pair would look broken. The next state wakes the loop.
		}
		expiry = ld.cache.NextExpiry(st)
		pending := len(ld.presence.pending(st, time.Now())) > 0 // checked first, because reconciling may outlast the wait
		err := ld.reconcile(ctx, l, st)
		switch {
		case err == nil:
			delay.Reset()
		case ctx.Err() != nil, errors.Is(err, store.ErrNotLeader):
			return
		case errors.Is(err, store.ErrConflict):
			// A concurrent write changed the state, which triggers the next round.
			ld.log.Debug("plan overtaken", "error", err)
		default:
			ld.log.Warn("cannot write plans", "error", err)
			retry = time.After(delay.Next())
		}
		if retry == nil && pending {
			retry = time.After(pendingRecheckInterval) // a pending node may never register
		}
		// These records come after the plans that runs wait for.
		if err := ld.departures.record(ctx, st); err != nil && ctx.Err() == nil {
			ld.log.Warn("cannot record departed nodes", "error", err)
			if retry == nil {
				retry = time.After(delay.Next())
			}
		}
		if err := recordFileNames(ctx, l, st); err != nil && ctx.Err() == nil {
			ld.log.Warn("cannot record file names", "error", err)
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
func (ld *leaderLoop) reconcile(ctx context.Context, l *store.Leadership, st *store.State) error {
	ld.drains = ld.drains.next(st)
	snapshot, ok := ld.snapshotForReconcile(ctx, st)
	if !ok {
		return nil
	}
	snapshot.Draining = ld.drains
	var effects []reconcile.Effect
	if err := snapshot.Try("", func() { effects = reconcile.Step(snapshot) }); err != nil {
		return err // a restart would plan from the same records, and panic again
	}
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
				err := ld.writer.apply(ctx, l, st, e)
				mu.Lock()
				defer mu.Unlock()
				errs = append(errs, err)
				overcommits = overcommits || err != nil && (e.Amends || e.Cause == event.CauseRoom || e.Cause == event.CauseEvicted || e.Cause == event.CauseUnloaded || e.Cause == event.CauseWaiting)
				return nil
			})
		}
		_ = group.Wait() // errs has them all
		effects = effects[n:]
	}
	return errors.Join(append(errs, ld.cache.Prune(ctx, l, st))...)
}

// wake makes the leader reconcile the newest state.
func (ld *leaderLoop) wake() {
	select {
	case ld.changed <- struct{}{}:
	default:
	}
}

// snapshotForReconcile quarantines new failures and returns the snapshot to write plans from. It
// returns false after it has written a record: the state with that record is settled next.
func (ld *leaderLoop) snapshotForReconcile(ctx context.Context, st *store.State) (s reconcile.Snapshot, ok bool) {
	wrote, recorded := false, true
	for _, p := range st.Plans {
		w, err := ld.monitor.QuarantineFailures(ctx, st, p.Value)
		wrote, recorded = wrote || w, recorded && err == nil
	}
	if wrote {
		return s, false
	}
	s = ld.snapshots.snapshot(st)
	for i := range s.Observed {
		// Every failure has had its quarantine by now, so a failure without one is over.
		o := &s.Observed[i]
		key, _ := quarantine.FailureKey(o.Node, o.DeploymentID, o.Donor, o.File)
		o.Lifted = o.Failed && recorded && !quarantine.InForce(st, key)
	}
	return s, true
}
