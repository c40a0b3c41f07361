// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/donor"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// held is a deployment of which this node has stages, or could not load them.
type held struct {
	plan    *pb.Plan
	stages  []hosted
	indices []int // of the stages, in the plan
	failed  bool
	inRAM   bool      // its stages are evicted to RAM
	bytes   fileBytes // of the model's file that they are of
	before  *held     // while it is being loaded: what this node has of an earlier plan

	// outgoing are the stages of other replaced plans while this plan is being loaded.
	outgoing []*stage.Stage
	// strict forbids slower tiers than planned. It is set while relieved stages hold memory
	// that the plan may count on, so that the load fails and is repeated without them.
	strict bool
}

// hosted is a stage that is served.
type hosted interface{ Close() }

// follower converges this node on the plans: one goroutine watches them, one
// frees and loads.
type follower struct {
	id, incarnation string // of this process
	name            string
	log             *slog.Logger
	events          event.Sink
	load            func(context.Context, *held) error            // fills the stages; on an error some may be there
	observe         func(context.Context, *pb.Plan, *pb.Observed) // tells the cluster
	forget          func(ctx context.Context, deployment string)
	gone            func(*pb.Plan) error      // why stages that are held cannot go on; may be nil
	room            func(context.Context)     // told when freed stages have made room; may be nil
	plans           func(map[string]*pb.Plan) // told of every change; must not block
	converged       func()                    // called with mu held when no change is left to act on; may be nil

	held map[string]*held // by name, see nameOf; the converging goroutine's
	old  []*held          // whose place others took, until nobody drives them; likewise

	mu     sync.Mutex
	want   map[string]*pb.Plan // by name
	wake   chan struct{}       // holds one token when want has changed
	loads  *pb.Plan            // what is being loaded; nil for nothing
	giveUp context.CancelCauseFunc
}

// nameOf tells a deployment's plan from the next one, which is loaded beside it.
func nameOf(p *pb.Plan) string { return store.Observing(p.Deployment, p.Beside) }

// errChanged ends a load whose plan is not the deployment's any more.
var errChanged = errors.New("the plan was replaced while it was being loaded")

func newFollower() *follower {
	return &follower{held: map[string]*held{}, want: map[string]*pb.Plan{}, wake: make(chan struct{}, 1)}
}

// follow acts on plans from the revision of their first read until ctx ends,
// then frees everything.
func (a *Agent) follow(ctx context.Context) error {
	f := newFollower()
	f.id, f.incarnation, f.log = a.ID(), a.node.Incarnation(), a.log
	f.name, f.events = a.cfg.Credentials.Self().Name, a.cfg.Events
	f.load, f.observe, f.forget, f.gone, f.room = a.load, a.observe, a.forget, a.gone, a.tryAgain
	f.plans = func(all map[string]*pb.Plan) {
		a.memory.SetConverging(true)
		a.memory.Plans(all)
		a.copies.plans(all)
	}
	f.converged = func() { a.memory.SetConverging(false) }
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		return store.Watch(ctx, a.cfg.Store, store.Plans(), func(c store.Change[*pb.Plan]) error {
			f.learn(c)
			return nil
		})
	})
	g.Go(func() error { return a.revive(ctx, f.look) })
	g.Go(func() error {
		f.run(ctx)
		return nil
	})
	return g.Wait()
}

// look wakes the converging goroutine.
func (f *follower) look() {
	select {
	case f.wake <- struct{}{}:
	default:
	}
}

// learn takes a change of the plans. It never waits for a load; one that
// nobody wants any more is given up.
func (f *follower) learn(c store.Change[*pb.Plan]) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if c.Reset {
		clear(f.want)
	}
	for _, e := range c.Entries {
		f.want[nameOf(e.Value)] = e.Value
	}
	for _, key := range c.Deleted {
		// /distorch/deployments/<name>/plan or next
		parts := strings.Split(strings.Trim(key, "/"), "/")
		if len(parts) == 4 {
			delete(f.want, store.Observing(parts[2], parts[3] == "next"))
		}
	}
	if f.plans != nil {
		f.plans(f.want)
	}
	if f.loads != nil && !same(f.want[nameOf(f.loads)], f.loads) {
		f.giveUp(errChanged)
	}
	f.look()
}

// run converges whenever plans have changed, and frees everything at the end.
func (f *follower) run(ctx context.Context) {
	defer func() {
		for _, h := range f.held {
			h.close()
		}
		f.leave(false)
	}()
	for {
		var look <-chan time.Time
		if len(f.old) > 0 {
			look = time.After(leaveEvery)
		}
		select {
		case <-f.wake:
			f.converge(ctx)
			f.reportConverged()
		case <-look:
			f.leave(true)
		case <-ctx.Done():
			return
		}
	}
}

// reportConverged calls f.converged unless the plans have changed again.
func (f *follower) reportConverged() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.converged != nil && len(f.wake) == 0 {
		f.converged()
	}
}

// same says whether two plans of a deployment are the same one. An older coordinator uses the
// epoch of a next plan that was given up again, with other stages.
func same(a, b *pb.Plan) bool {
	return a != nil && b != nil && a.Epoch == b.Epoch && a.DeploymentId == b.DeploymentId &&
		slices.EqualFunc(store.Seats(a), store.Seats(b), func(a, b store.Seat) bool {
			return a.Index == b.Index && a.Node == b.Node && a.Device == b.Device && a.FirstBlock == b.FirstBlock && a.Blocks == b.Blocks && a.Sums == b.Sums && slices.Equal(devicesOf(a), devicesOf(b))
		})
}

// converge frees what no plan asks for, then loads what is missing. Plans that
// change meanwhile wake the follower again, so it looks at one state of them.
func (f *follower) converge(ctx context.Context) {
	f.mu.Lock()
	want := maps.Clone(f.want)
	f.mu.Unlock()
	f.promote(ctx, want)
	f.free(ctx, want)
	f.evictToRAM(ctx, want)
	defer f.copyToRAM(ctx)
	for _, name := range slices.Sorted(maps.Keys(want)) {
		p, before := want[name], f.held[name]
		if before != nil && same(p, before.plan) || len(mine(p, f.id, f.incarnation)) == 0 {
			continue
		}
		lctx, done := f.begin(ctx, p)
		if lctx == nil {
			continue // it changed already
		}
		h, began := &held{plan: p, before: before}, time.Now()
		delete(f.held, name)
		h.outgoing = f.retireReplaced(want)
		err := f.insist(lctx, h)
		h.outgoing = nil
		given := lctx.Err() != nil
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
		case given:
			h.close()
			f.forget(ctx, name) // with its progress
			f.log.Info("load given up", "deployment", p.Deployment, "epoch", p.Epoch, "reason", errChanged)
		case err != nil:
			h.failed = true
			f.held[name] = h
			f.events.Emit(event.WeightsLoaded{Deployment: p.Deployment, Epoch: p.Epoch, On: nodename.Of(f.name, f.id), Seconds: time.Since(began).Seconds(), Failed: err.Error()})
			f.observe(ctx, p, failure(err))
		default:
			f.held[name] = h
			f.events.Emit(event.WeightsLoaded{Deployment: p.Deployment, Epoch: p.Epoch, On: nodename.Of(f.name, f.id), Seconds: time.Since(began).Seconds()})
			f.observe(ctx, p, &pb.Observed{State: pb.Observed_READY})
		}
	}
}

// askAgain is between loads that could not read the cluster's state.
const askAgain = time.Second

// insist loads, and again after what is no fault of this node: one that reports a failure is
// left out of the deployment's plans.
func (f *follower) insist(ctx context.Context, h *held) error {
	for said := false; ; {
		f.leave(true)
		h.strict = len(f.old) > 0
		err := f.load(ctx, h)
		switch {
		case err == nil || ctx.Err() != nil:
			return err
		case full(err) && len(f.old) > 0: // they may have what it lacks
			h.close()
			f.leave(false)
			f.tell(ctx)
		case errors.Is(err, store.ErrUnavailable):
			h.close()
			if !said {
				f.log.Warn("loading waits for the cluster's state", "deployment", h.plan.Deployment, "error", err)
			}
			said = true
			if !backoff.Sleep(ctx, askAgain) {
				return context.Cause(ctx)
			}
		default:
			return err
		}
	}
}

// full says whether a load failed for lack of memory, here or in a donor's RAM.
func full(err error) bool {
	return errors.Is(err, engine.ErrNoMemory) || errors.Is(err, donor.ErrFull)
}

// free gives back what is not wanted. What could not be loaded before is tried
// again when that made room.
func (f *follower) free(ctx context.Context, want map[string]*pb.Plan) {
	room := false
	for name, h := range f.held {
		p := want[name]
		if same(p, h.plan) {
			if err := f.lost(h); err != nil {
				h.close()
				h.failed = true
				f.log.Warn("stages freed", "deployment", h.plan.Deployment, "epoch", h.plan.Epoch, "reason", err)
				f.observe(ctx, p, failure(err))
			}
			continue
		}
		relieved := !h.failed && p != nil && p.DeploymentId == h.plan.DeploymentId && p.Relieves == h.plan.Epoch
		switch {
		case relieved:
			f.old = append(f.old, h)
			delete(f.held, name)
			f.forget(ctx, name)
			continue
		case h.staysInRAM(p) && f.lost(h) == nil:
			continue
		case !h.failed && f.follows(p, h.plan):
			continue // its load takes over what stays the same
		}
		h.close()
		room = room || !h.failed
		delete(f.held, name)
		f.log.Info("stages freed", "deployment", h.plan.Deployment, "epoch", h.plan.Epoch)
		if p == nil || len(mine(p, f.id, f.incarnation)) == 0 {
			f.forget(ctx, name)
		}
	}
	if room {
		maps.DeleteFunc(f.held, func(_ string, h *held) bool { return h.failed })
		f.tell(ctx)
	}
}

// tell says that freed stages have made room.
func (f *follower) tell(ctx context.Context) {
	if f.room != nil {
		f.room(ctx)
	}
}

// leaveEvery is how often it is looked whether stages of a former plan are driven still.
const leaveEvery = 250 * time.Millisecond

// promote has plans that were loaded beside others take their places. What was there goes on
// until no endpoint drives it.
func (f *follower) promote(ctx context.Context, want map[string]*pb.Plan) {
	for name, p := range want {
		beside := store.Observing(p.Deployment, true)
		next := f.held[beside]
		if p.Relieves == 0 || next == nil || next.failed || !same(p, next.plan) {
			continue
		}
		if before := f.held[name]; before != nil {
			f.old = append(f.old, before)
		}
		next.plan = p
		f.held[name] = next
		delete(f.held, beside)
		f.log.Info("stages take over", "deployment", p.Deployment, "epoch", p.Epoch)
		f.observe(ctx, p, &pb.Observed{State: pb.Observed_READY})
		f.forget(ctx, beside)
	}
}

// leave frees what is left of former plans, or only what nobody drives.
func (f *follower) leave(driven bool) {
	f.old = slices.DeleteFunc(f.old, func(h *held) bool {
		for _, s := range h.stages {
			if d, ok := s.(interface{ Driven() bool }); driven && ok && d.Driven() {
				return false
			}
		}
		h.close()
		f.log.Info("stages freed", "deployment", h.plan.Deployment, "epoch", h.plan.Epoch)
		return true
	})
}

// follows says whether a plan is a later one of the same deployment, by the same
// graph, that this node has a part in.
func (f *follower) follows(p, held *pb.Plan) bool {
	return p != nil && p.DeploymentId == held.DeploymentId && p.Model == held.Model && p.Dtype == held.Dtype && p.Graph == held.Graph && len(mine(p, f.id, f.incarnation)) > 0
}

// lost says why what is held cannot go on.
func (f *follower) lost(h *held) error {
	if h.failed || f.gone == nil {
		return nil
	}
	return f.gone(h.plan)
}

// failure reports an error, with the device or the other node that it is of.
func failure(err error) *pb.Observed {
	// A path in the message may be no UTF-8, which no record takes.
	o := &pb.Observed{State: pb.Observed_FAILED, Message: strings.ToValidUTF8(err.Error(), "\ufffd")}
	if d, ok := errors.AsType[*deviceError](err); ok {
		o.Device = string(d.device)
	}
	if _, ok := errors.AsType[*unlikeError](err); ok {
		o.Unlike = true
	}
	if f, ok := errors.AsType[*fileError](err); ok {
		o.File = f.file
	}
	if n, ok := errors.AsType[*weights.NobodyError](err); ok {
		o.File = store.CopiedFile(n.Model)
	}
	if d, ok := errors.AsType[*donor.Error](err); ok {
		o.Device, o.Donor = "", d.Culprit()
	}
	return o
}

// begin says that a plan is being loaded; ctx is nil when it is not the
// deployment's any more.
func (f *follower) begin(parent context.Context, p *pb.Plan) (ctx context.Context, done func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !same(f.want[nameOf(p)], p) {
		return nil, nil
	}
	ctx, giveUp := context.WithCancelCause(parent)
	f.loads, f.giveUp = p, giveUp
	return ctx, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.loads, f.giveUp = nil, nil
		giveUp(nil)
	}
}

// mine lists the parts of a plan that are for this very process.
func mine(p *pb.Plan, node, incarnation string) []store.Seat {
	return slices.DeleteFunc(store.Seats(p), func(s store.Seat) bool { return s.Node != node || s.Incarnation != incarnation })
}

func (h *held) close() {
	for _, s := range h.stages {
		s.Close()
	}
	h.stages, h.indices = nil, nil // it may be loaded once more
}

// observe writes what this node has of a deployment.
func (a *Agent) observe(ctx context.Context, p *pb.Plan, o *pb.Observed) {
	o.Deployment, o.DeploymentId, o.Node, o.Epoch, o.Incarnation = p.Deployment, p.DeploymentId, a.ID(), p.Epoch, a.node.Incarnation()
	if o.State == pb.Observed_READY {
		o.AccountPeakBytes, o.HostPeakBytes = a.peaks(p)
		o.LoadedFile, o.LoadedSums = a.reads.version(p)
	}
	key := store.ObservedKey(nameOf(p), a.ID())
	var err error
	if o.State == pb.Observed_READY && p.Relieves == 0 { // the next one is loaded meanwhile
		err = store.SetLeased(a.lease, key, o)
	} else {
		err = store.PutLeased(ctx, a.lease, key, o)
	}
	if err != nil && ctx.Err() == nil {
		a.log.Warn("state not reported", "deployment", p.Deployment, "error", err)
	}
}

// peaks are the most that the devices of a plan's stages here have held, and
// their host memory beside them.
func (a *Agent) peaks(p *pb.Plan) (devices, host uint64) {
	seen := map[string]bool{}
	for _, own := range mine(p, a.ID(), a.node.Incarnation()) {
		for _, name := range devicesOf(own) {
			u, err := a.unit(name)
			if err != nil || seen[name] {
				continue
			}
			seen[name] = true
			s, err := u.open()
			if err != nil {
				continue
			}
			_, peak, _ := s.Account()
			devices += uint64(peak)
			if !u.device.Unified {
				_, peak, _ := s.HostAccount()
				host = max(host, uint64(peak))
			}
		}
	}
	return devices, host
}

func (a *Agent) forget(ctx context.Context, deployment string) {
	if err := store.DeleteLeased(ctx, a.lease, store.ObservedKey(deployment, a.ID())); err != nil && ctx.Err() == nil {
		a.log.Warn("state not withdrawn", "deployment", deployment, "error", err)
	}
}
