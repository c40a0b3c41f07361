// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package loader decides when a node loads, frees and evicts stages. It reconciles the loaded
// stages with the plans: it cancels outdated loads, hands weights over from a replaced plan to its
// successor, evicts idle models to RAM, and keeps replaced stages serving until their runs end.
//
// Only package agent imports it, and supplies the function that performs a load.
//
// The weights of replaced plans act as a cache of the checkpoint. A change of plan has four steps:
//
//  1. The node stops serving the replaced plans, and frees their working memory.
//  2. It frees the blocks that the new stage does not use. It evicts blocks of its other replaced
//     stages as far as the new stage needs their memory.
//  3. Blocks that stay in their tier are kept. Blocks that change tier are copied there, before the
//     staging buffers are allocated.
//  4. The other blocks are read. If an old block is in the way, it is evicted and read again later.
//
// A donor waits up to 5 s for its own replaced stages to free the RAM for another node's blocks.
package loader

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/donor"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Deployment holds this node's stages of one plan, or records that they failed to load.
type Deployment struct {
	Plan   *pb.Plan
	Stages []Stage
	Seats  []store.Seat // by stage
	failed bool
	// isRetired means that the stages hold only weights, so that even the same plan must load again.
	isRetired bool
	// evictedBy is the epoch of the last plan that evicted the stages to RAM, or 0.
	evictedBy uint64
	// Versions identify the files that the stages were loaded from, by id.
	Versions map[string]modelfiles.Version
	before   *Deployment // this node's stages of the previous plan, during the load

	// outgoing are the stages of other replaced plans while this plan is being loaded.
	outgoing []*stage.Stage
	// strict forbids slower tiers than planned. It is set while relieved stages hold memory
	// that the plan may count on, so that the load fails and is repeated without them.
	strict bool
}

// Stage is a stage that is being served.
type Stage interface{ Close() }

// The optional methods of a Stage. Leaders, followers and retired stages have different ones.
type (
	// Releaser can stop serving without being freed.
	Releaser interface{ Release() *stage.Stage }
	// RAMCopier can copy its weights to RAM while it serves.
	RAMCopier interface{ CopyToRAM(context.Context) error }
	// Drivable reports whether an endpoint uses it.
	Drivable interface{ Driven() bool }
)

var _ Releaser = (*retired)(nil)

// Config configures a Reconciler.
type Config struct {
	NodeID, Incarnation string // of this process
	NodeName            string
	Log                 *slog.Logger
	Events              event.Sink
	Load                func(context.Context, *Deployment) error      // adds the stages; some may remain after an error
	Report              func(context.Context, *pb.Plan, *pb.Observed) // records a plan's state in the store
	Withdraw            func(ctx context.Context, deployment string)
	Check               func(*pb.Plan) error      // returns why loaded stages cannot continue; may be nil
	OnFreed             func(context.Context)     // called after memory was freed; may be nil
	OnPlans             func(map[string]*pb.Plan) // called for every change; must not block
	OnConverged         func()                    // called with mu held when no change is pending; may be nil
	OnHeld              func([]*pb.Plan)          // called after each pass with the plans that have stages in memory; may be nil
	Failure             func(error) *pb.Observed  // converts an error into a report
}

// Reconciler keeps the node's loaded stages in line with the plans. One goroutine passes plan
// changes to Update, and another frees and loads stages in Run.
type Reconciler struct {
	Config

	loaded   map[string]*Deployment // by NameOf; owned by Run
	draining []*Deployment          // replaced, but still in use by an endpoint; owned by Run

	mu         sync.Mutex
	want       map[string]*pb.Plan // by name
	wake       chan struct{}       // holds one token when want has changed
	loading    *pb.Plan            // nil between loads
	cancelLoad context.CancelCauseFunc
	isTakeover bool // the load keeps the blocks of its predecessor

	converging    map[string]*pb.Plan // want at the start of the current pass
	isPreemptible bool                // the load is that of an on-demand replica, and has no weights to lose
	preemptions   map[string]int      // of each replica's unfinished load, by name
}

// NameOf returns the name under which a plan is reported. A deployment's next plan, which loads
// beside the current one, has a different name, and so has the view of a replica: see setWanted.
func NameOf(p *pb.Plan) string {
	if n := len(p.Stages); n > 0 && p.Stages[n-1].ReportedAs != "" {
		return p.Stages[n-1].ReportedAs
	}
	return store.Observing(p.Deployment, p.Beside)
}

// errPlanReplaced cancels the load of a plan that is no longer current.
var errPlanReplaced = errors.New("the plan was replaced while it was being loaded")

// New returns a Reconciler without plans.
func New(cfg Config) *Reconciler {
	return &Reconciler{Config: cfg, loaded: map[string]*Deployment{}, want: map[string]*pb.Plan{}, preemptions: map[string]int{}, wake: make(chan struct{}, 1)}
}

// Wake makes Run reconcile again. It does not block.
func (f *Reconciler) Wake() {
	select {
	case f.wake <- struct{}{}:
	default:
	}
}

// Update applies a change of the plans. It never waits for a load, and cancels one that is no
// longer wanted or that delays a request.
func (f *Reconciler) Update(c store.Change[*pb.Plan]) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if c.Reset {
		clear(f.want)
	}
	for _, e := range c.Entries {
		f.setWanted(e.Value)
	}
	for _, key := range c.Deleted {
		// /distorch/deployments/<name>/plan or next
		parts := strings.Split(strings.Trim(key, "/"), "/")
		if len(parts) == 4 {
			f.deleteWanted(parts[2], parts[3] == "next")
		}
	}
	if f.OnPlans != nil {
		f.OnPlans(f.want)
	}
	if f.loading != nil && !samePlan(f.want[NameOf(f.loading)], f.loading) && !continuesReplica(f.want[NameOf(f.loading)], f.loading) {
		f.abandonLoad()
	}
	if f.loading != nil && f.isPreemptible && f.hasNewAwaitedPlan() {
		f.cancelLoad(errPreempted)
		f.isPreemptible = false
		f.preemptions[NameOf(f.loading)]++
	}
	f.Wake()
}

// takeoverTimeout is how long a takeover may continue after its plan was replaced.
const takeoverTimeout = 10 * time.Second

// abandonLoad cancels the current load. A takeover may finish first, because cancelling it would free
// weights that the next plan needs too. It needs f.mu.
func (f *Reconciler) abandonLoad() {
	cancel := f.cancelLoad
	if f.isTakeover && f.keepsBlocks(f.want[NameOf(f.loading)], f.loading) {
		time.AfterFunc(takeoverTimeout, func() { cancel(errPlanReplaced) })
		return
	}
	cancel(errPlanReplaced)
}

// keepsBlocks reports whether p, which may be nil, succeeds a plan with the same blocks on this node's
// devices, and needs no other node's RAM for them.
func (f *Reconciler) keepsBlocks(p, held *pb.Plan) bool {
	isRemote := func(t *pb.BlockTier) bool { return t.Kind == pb.BlockTier_REMOTE }
	return f.isSuccessor(p, held) && slices.EqualFunc(OwnSeats(p, f.NodeID, f.Incarnation), OwnSeats(held, f.NodeID, f.Incarnation), func(a, b store.Seat) bool {
		return hasSameBlocks(a, b) && !isTensorParallel(a.Stage) && !isTensorParallel(b.Stage) && !slices.ContainsFunc(a.Tiers, isRemote)
	})
}

func hasSameBlocks(a, b store.Seat) bool {
	return a.Device == b.Device && a.FirstBlock == b.FirstBlock && a.Blocks == b.Blocks
}

// serves reports whether h is the result of loading a plan. Both may be nil.
func (h *Deployment) serves(p *pb.Plan) bool { return h != nil && !h.isRetired && samePlan(p, h.Plan) }

// Run reconciles after each change of the plans. When ctx ends it frees all stages and returns.
func (f *Reconciler) Run(ctx context.Context) {
	defer func() {
		for _, h := range f.loaded {
			h.close()
		}
		f.freeDraining(false)
	}()
	for {
		var look <-chan time.Time
		if len(f.draining) > 0 {
			look = time.After(drainInterval)
		}
		select {
		case <-f.wake:
			f.converge(ctx)
			f.reportConverged()
		case <-look:
			f.freeDraining(true)
		case <-ctx.Done():
			return
		}
	}
}

// reportConverged calls OnConverged unless the plans have changed again.
func (f *Reconciler) reportConverged() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.OnConverged != nil && len(f.wake) == 0 {
		f.OnConverged()
	}
}

// samePlan reports whether two plans of a deployment are identical. It also compares the stages,
// so that a repeated epoch can never make a node serve the wrong blocks.
func samePlan(a, b *pb.Plan) bool {
	return a != nil && b != nil && a.Epoch == b.Epoch && a.DeploymentId == b.DeploymentId &&
		slices.EqualFunc(store.Seats(a), store.Seats(b), func(a, b store.Seat) bool {
			return a.Index == b.Index && a.Node == b.Node && hasSameBlocks(a, b) && a.Sums == b.Sums && slices.Equal(DevicesOf(a), DevicesOf(b))
		})
}

// converge frees the stages that no plan needs, then loads the missing ones. It works on one
// snapshot of the plans. A change in the meantime triggers another pass.
func (f *Reconciler) converge(ctx context.Context) {
	f.mu.Lock()
	want := maps.Clone(f.want)
	f.converging = want
	f.mu.Unlock()
	f.promote(ctx, want)
	f.moveBetweenViews(want)
	f.freeUnwanted(ctx, want)
	f.evictToRAM(ctx, want)
	defer f.copyToRAM(ctx)
	defer f.reportHeld()
	for _, name := range orderLoads(want) {
		p, before := want[name], f.loaded[name]
		if before.serves(p) || len(OwnSeats(p, f.NodeID, f.Incarnation)) == 0 {
			continue
		}
		lctx, done := f.beginLoad(ctx, p)
		if lctx == nil {
			continue // the next pass decides
		}
		h, began := &Deployment{Plan: p, before: before}, time.Now()
		delete(f.loaded, name)
		h.outgoing = f.retireReplaced(want)
		err := f.loadWithRetry(lctx, h)
		h.outgoing = nil
		cancelCause := context.Cause(lctx)
		if err == nil && errors.Is(cancelCause, errPreempted) {
			cancelCause = nil // it has finished, and may still be wanted
		}
		done()
		if before != nil {
			before.close()
			h.before = nil
		}
		if err != nil {
			h.close()
		}
		switch {
		case ctx.Err() != nil:
			h.close()
			return
		case cancelCause != nil:
			h.close()
			f.Withdraw(ctx, name) // with its progress
			f.Log.Info("load cancelled", "deployment", p.Deployment, "epoch", p.Epoch, "reason", cancelCause)
		case err != nil:
			h.failed = true
			f.loaded[name] = h
			f.Events.Emit(event.WeightsLoaded{Deployment: p.Deployment, Epoch: p.Epoch, On: nodename.Of(f.NodeName, f.NodeID), Seconds: time.Since(began).Seconds(), Failed: err.Error()})
			f.Report(ctx, p, f.Failure(err))
		default:
			f.loaded[name] = h
			f.Events.Emit(event.WeightsLoaded{Deployment: p.Deployment, Epoch: p.Epoch, On: nodename.Of(f.NodeName, f.NodeID), Seconds: time.Since(began).Seconds()})
			f.Report(ctx, p, &pb.Observed{State: pb.Observed_READY})
		}
	}
}

// reportHeld calls OnHeld, if it is set.
func (f *Reconciler) reportHeld() {
	if f.OnHeld == nil {
		return
	}
	var plans []*pb.Plan
	for _, h := range f.loaded {
		if len(h.Stages) > 0 {
			plans = append(plans, h.Plan)
		}
	}
	f.OnHeld(plans)
}

// storeRetryInterval is the pause before retrying a load that could not reach the store.
const storeRetryInterval = time.Second

// loadWithRetry loads a plan, and retries after errors that are not this node's fault. Reporting
// those would exclude the node from the deployment's plans.
func (f *Reconciler) loadWithRetry(ctx context.Context, h *Deployment) error {
	for said := false; ; {
		f.freeDraining(true)
		h.strict = len(f.draining) > 0
		err := f.Load(ctx, h)
		switch {
		case err == nil || ctx.Err() != nil:
			return err
		case isOutOfMemory(err) && len(f.draining) > 0: // they may have what it lacks
			h.close()
			f.freeDraining(false)
			f.notifyFreed(ctx)
		case errors.Is(err, store.ErrUnavailable):
			h.close()
			if !said {
				f.Log.Warn("cannot read the cluster's state; retrying the load", "deployment", h.Plan.Deployment, "error", err)
			}
			said = true
			if !backoff.Sleep(ctx, storeRetryInterval) {
				return context.Cause(ctx)
			}
		default:
			return err
		}
	}
}

// isOutOfMemory reports whether a load failed for lack of memory, here or on a donor.
func isOutOfMemory(err error) bool {
	return errors.Is(err, engine.ErrNoMemory) || errors.Is(err, donor.ErrFull)
}

// freeUnwanted frees the stages that no plan needs. If that frees memory, failed loads are
// retried.
func (f *Reconciler) freeUnwanted(ctx context.Context, want map[string]*pb.Plan) {
	room := false
	for name, h := range f.loaded {
		p := want[name]
		if h.serves(p) {
			if err := f.check(h); err != nil {
				h.close()
				h.failed = true
				f.Log.Warn("stages freed", "deployment", h.Plan.Deployment, "epoch", h.Plan.Epoch, "reason", err)
				f.Report(ctx, p, f.Failure(err))
			}
			continue
		}
		relieved := !h.failed && p != nil && p.DeploymentId == h.Plan.DeploymentId && p.Relieves == h.Plan.Epoch
		switch {
		case relieved:
			f.draining = append(f.draining, h)
			delete(f.loaded, name)
			f.Withdraw(ctx, name)
			continue
		case h.staysInRAM(p) && f.check(h) == nil:
			continue
		case !h.failed && f.isSuccessor(p, h.Plan):
			continue // its load takes over what stays the same
		}
		h.close()
		room = room || !h.failed
		delete(f.loaded, name)
		f.Log.Info("stages freed", "deployment", h.Plan.Deployment, "epoch", h.Plan.Epoch)
		if p == nil || len(OwnSeats(p, f.NodeID, f.Incarnation)) == 0 {
			f.Withdraw(ctx, name)
		}
	}
	if room {
		maps.DeleteFunc(f.loaded, func(_ string, h *Deployment) bool { return h.failed })
		f.notifyFreed(ctx)
	}
}

// notifyFreed calls OnFreed, if it is set.
func (f *Reconciler) notifyFreed(ctx context.Context) {
	if f.OnFreed != nil {
		f.OnFreed(ctx)
	}
}

// drainInterval is how often replaced stages are checked for remaining users.
const drainInterval = 250 * time.Millisecond

// promote makes current the plans that were loaded beside their predecessors. The replaced stages
// keep serving until no endpoint uses them.
func (f *Reconciler) promote(ctx context.Context, want map[string]*pb.Plan) {
	for name, p := range want {
		beside := store.Observing(p.Deployment, true)
		next := f.loaded[beside]
		if p.Relieves == 0 || next == nil || next.failed || !samePlan(p, next.Plan) {
			continue
		}
		if before := f.loaded[name]; before != nil {
			f.draining = append(f.draining, before)
		}
		next.Plan = p
		f.loaded[name] = next
		delete(f.loaded, beside)
		f.Log.Info("stages take over", "deployment", p.Deployment, "epoch", p.Epoch)
		f.Report(ctx, p, &pb.Observed{State: pb.Observed_READY})
		f.Withdraw(ctx, beside)
	}
}

// freeDraining frees replaced stages. If driven is true, it keeps those that an endpoint still
// uses.
func (f *Reconciler) freeDraining(driven bool) {
	f.draining = slices.DeleteFunc(f.draining, func(h *Deployment) bool {
		for _, s := range h.Stages {
			if d, ok := s.(Drivable); driven && ok && d.Driven() {
				return false
			}
		}
		h.close()
		f.Log.Info("stages freed", "deployment", h.Plan.Deployment, "epoch", h.Plan.Epoch)
		return true
	})
}

// isSuccessor reports whether p is a later plan of the same deployment and graph, with a stage on
// this node. Two recorded plans may have different block tables, because a load compares their
// weights one by one. A recorded and a hand-written plan share no weights.
func (f *Reconciler) isSuccessor(p, held *pb.Plan) bool {
	if p == nil || (p.Recorded == nil) != (held.Recorded == nil) || p.Recorded == nil && p.Graph != held.Graph || p.StateBits != held.StateBits {
		return false
	}
	return p.DeploymentId == held.DeploymentId && p.Model == held.Model && p.Dtype == held.Dtype && len(OwnSeats(p, f.NodeID, f.Incarnation)) > 0
}

// check returns why a deployment's stages cannot continue, or nil.
func (f *Reconciler) check(h *Deployment) error {
	if h.failed || f.Check == nil {
		return nil
	}
	return f.Check(h.Plan)
}

// beginLoad registers the load of a plan, so that Update can cancel it. ctx is nil if the plan is
// no longer current, or must yield to a newer one.
func (f *Reconciler) beginLoad(parent context.Context, p *pb.Plan) (ctx context.Context, done func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !samePlan(f.want[NameOf(p)], p) || isReplicaView(p) && f.hasNewAwaitedPlan() {
		return nil, nil
	}
	ctx, giveUp := context.WithCancelCause(parent)
	before := f.loaded[NameOf(p)]
	f.loading, f.cancelLoad, f.isTakeover = p, giveUp, before != nil && len(before.Seats) > 0 && f.keepsBlocks(p, before.Plan)
	f.isPreemptible = isReplicaView(p) && (before == nil || len(before.Seats) == 0) && f.preemptions[NameOf(p)] < maxPreemptions
	return ctx, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.loading, f.cancelLoad = nil, nil
		if !errors.Is(context.Cause(ctx), errPreempted) {
			delete(f.preemptions, NameOf(p))
		}
		giveUp(nil)
	}
}

// OwnSeats returns the device assignments of a plan that belong to this incarnation of the node.
func OwnSeats(p *pb.Plan, node, incarnation string) []store.Seat {
	return slices.DeleteFunc(store.Seats(p), func(s store.Seat) bool { return s.Node != node || s.Incarnation != incarnation })
}

func (h *Deployment) close() {
	for _, s := range h.Stages {
		s.Close()
	}
	h.Stages, h.Seats = nil, nil // it may be loaded once more
}

// DevicesOf returns the devices that an assignment computes on.
func DevicesOf(s store.Seat) []string {
	names := []string{s.Device}
	for _, r := range s.Ranks {
		if r.Device != s.Device {
			names = append(names, r.Device)
		}
	}
	return names
}
