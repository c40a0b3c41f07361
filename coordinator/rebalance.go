// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// lookEvery is how often the leader looks for faster plans, of mostLooks deployments at a
	// time; besideEvery how often it looks at one that is being loaded.
	lookEvery   = 10 * time.Second
	besideEvery = 500 * time.Millisecond
	mostLooks   = 10
	// A deployment is idle when it has done no step for so long, and for as long as two take.
	idleAfter = 20 * time.Second
	// restFor is how long a deployment stays after it moved to a faster plan.
	restFor = 10 * time.Minute
)

// snapshotFunc converts a state for package reconcile.
type snapshotFunc func(*store.State) reconcile.Snapshot

// moverConfig configures a Mover for one term of leadership.
type moverConfig struct {
	Leadership *store.Leadership
	Store      *store.Store
	State      *follower
	Monitor    *failureMonitor
	Events     event.Sink
	Log        *slog.Logger

	Snapshot snapshotFunc
	// Status returns the status of a deployment that has a spec.
	Status func(st *store.State, name string) *pb.DeploymentStatus
	// Stats asks the agents for the statistics of a plan's stages.
	Stats func(context.Context, *pb.Plan) []*pb.StageStats
	// Apply writes one effect of package reconcile.
	Apply func(context.Context, *store.Leadership, *store.State, reconcile.Effect) error
	// InUse reports whether a client of this coordinator is in the middle of a run. It may be nil.
	InUse func(deployment string, timeout time.Duration) bool
}

// mover looks for faster plans while its coordinator leads.
type mover struct {
	moverConfig
	seen    map[string]*watched       // by deployment
	returns map[string]*pendingReturn // by deployment
	next    string                    // deployment to look at first
}

// watched is what is known of a deployment's use.
type watched struct {
	epoch   uint64
	version uint64 // of what is wanted
	steps   uint64 // since it was loaded
	changed time.Time
	cluster shape // state of the cluster in which no better plan was found, or only one to be left alone
	alone   *reconcile.Better
	better  int // how often one was found, in a row
	rest    time.Time
	again   time.Time     // when to try anew to have it leave a drained node
	tried   shape         // state of the cluster in which that was tried last
	backoff time.Duration // the wait after the last next plan that was given up; 0 after a move
}

// newMover returns a mover that has observed no deployment yet.
func newMover(cfg moverConfig) *mover {
	return &mover{moverConfig: cfg, seen: map[string]*watched{}, returns: map[string]*pendingReturn{}}
}

// rebalance has faster plans take the places of those that work, until ctx ends.
func (m *mover) rebalance(ctx context.Context) {
	elected := time.Now()
	last := elected
	for backoff.Sleep(ctx, besideEvery) {
		st := m.State.Latest()
		if st == nil {
			continue
		}
		for _, name := range slices.Sorted(maps.Keys(st.Nexts)) {
			m.told(name, m.pursue(ctx, st, name))
		}
		m.vacate(ctx, st)
		if time.Since(elected) >= reconnectTime {
			m.returnToFormer(ctx, st)
		}
		if time.Since(last) >= lookEvery {
			last = time.Now()
			m.look(ctx, st)
		}
	}
}

// told logs what kept a plan from being changed; somebody else who was first did not.
func (m *mover) told(name string, err error) {
	if err != nil && !errors.Is(err, store.ErrConflict) && !errors.Is(err, store.ErrNotLeader) && !errors.Is(err, context.Canceled) {
		m.Log.Warn("faster plan not written", "deployment", name, "error", err)
	}
}

func before(st *store.State, name string) store.Before {
	return store.Before{Spec: st.Specs[name], Plan: st.Plans[name], Next: st.Nexts[name]}
}

// pursue gives up a next plan that cannot be, and has one take over that is loaded.
func (m *mover) pursue(ctx context.Context, st *store.State, name string) error {
	spec, next := st.Specs[name].Value, st.Nexts[name]
	p := next.Value
	leaves := leaving(st, name)
	stays := spec.GetId() == p.GetDeploymentId() && spec.GetGeneration() == p.GetGeneration() && (leaves || spec.GetRebalance() != reconcile.RebalanceNever)
	loaded, why := true, "the deployment changed"
	if b := parted(st, p); b != nil {
		stays, why = false, "node "+nodeName(st, b.Node)+" does not reach node "+nodeName(st, b.Peer)
	}
	for _, s := range store.Seats(p) {
		n := st.Nodes[s.GetNode()].Value
		o := observationOf(st, p, s)
		switch {
		case n.GetIncarnation() != s.GetIncarnation() || nodeQuarantine(st, s.GetNode(), s.GetIncarnation()) != nil:
			stays, why = false, "node "+s.GetNodeName()+" is lost"
		case drained(st, s.GetNode()):
			stays, why = false, "node "+s.GetNodeName()+" is drained"
		case o.GetState() == pb.Observed_FAILED:
			stays, why = false, "node "+s.GetNodeName()+": "+o.GetMessage()
		case o.GetState() != pb.Observed_READY:
			loaded = false
		}
	}
	w := m.watch(ctx, st, name, false)
	if !stays {
		w.backoff = backoff.Next(w.backoff)
		w.rest = time.Now().Add(w.backoff)
		w.again = w.rest
		m.Log.Info("faster plan given up", "deployment", name, "reason", why)
		if _, err := m.Monitor.quarantineFailures(ctx, st, p); err != nil {
			return err
		}
		return store.GiveUp(ctx, m.Leadership, name, before(st, name))
	}
	if !loaded || !leaves && spec.GetRebalance() != reconcile.RebalanceLive && !m.idle(ctx, st, name) {
		return nil
	}
	written, err := store.Promote(ctx, m.Leadership, before(st, name))
	if err != nil {
		return err
	}
	w.rest = time.Now().Add(restFor)
	m.moved(written.Value, leaves)
	return nil
}

func (m *mover) moved(p *pb.Plan, left bool) {
	e := placedOn(p)
	e.Cause, e.Why = event.CauseFaster, p.Cause
	if left {
		e.Cause = event.CauseDrained
	}
	m.Events.Emit(e)
}

// watch is what is known of a deployment's use; fresh asks its agents.
func (m *mover) watch(ctx context.Context, st *store.State, name string, fresh bool) *watched {
	w, p := m.seen[name], st.Plans[name].Value
	if w == nil {
		w = &watched{changed: time.Now()}
		m.seen[name] = w
	}
	if w.epoch != p.GetEpoch() {
		w.epoch, w.steps, w.changed, w.better, w.cluster, w.alone, w.backoff = p.GetEpoch(), 0, time.Now(), 0, shape{}, nil, 0
	}
	if g := st.Specs[name].Value.GetGeneration(); w.version != g { // who deploys it now need not wait
		w.version, w.rest = g, time.Time{}
	}
	if fresh {
		steps := uint64(0)
		for _, s := range m.Stats(ctx, p) {
			steps = max(steps, s.GetForwards())
		}
		if steps != w.steps {
			w.steps, w.changed = steps, time.Now()
		}
	}
	return w
}

// idle says whether a deployment has not been used for a while.
func (m *mover) idle(ctx context.Context, st *store.State, name string) bool {
	twoSteps := min(2*st.Plans[name].Value.GetForecast().GetStepSeconds(), time.Hour.Seconds())
	return time.Since(m.watch(ctx, st, name, true).changed) >= idleAfter+time.Duration(twoSteps*float64(time.Second))
}

// look tries to better the plans of some deployments, those that it has not looked at for longest
// first.
func (m *mover) look(ctx context.Context, st *store.State) {
	maps.DeleteFunc(m.seen, func(name string, _ *watched) bool { return st.Specs[name].Value == nil })
	names := slices.Sorted(maps.Keys(st.Specs))
	at, _ := slices.BinarySearch(names, m.next)
	names = slices.Concat(names[at:], names[:at])
	cluster, looks := shapeOf(st), 0
	var snapshot *reconcile.Snapshot
	for _, name := range names {
		m.next = name
		if looks == mostLooks || ctx.Err() != nil {
			return
		}
		w := m.watch(ctx, st, name, false)
		if st.Nexts[name].Value != nil || w.cluster == cluster && w.alone == nil || time.Now().Before(w.rest) || st.Specs[name].Value.GetRebalance() == reconcile.RebalanceNever || !whole(m.Status(st, name)) {
			continue
		}
		looks++
		if w.cluster == cluster && !m.wants(ctx, st, name, w.alone) {
			continue // that costs little; to find it again does not
		}
		if snapshot == nil {
			s := m.Snapshot(st)
			snapshot = &s
		}
		b := reconcile.Faster(*snapshot, name)
		if b == nil {
			w.cluster, w.alone, w.better = cluster, nil, 0
			continue
		}
		if w.better++; w.better < 2 { // rates waver
			continue
		}
		if !m.wants(ctx, st, name, b) {
			w.cluster, w.alone = cluster, b
			continue
		}
		m.told(name, m.take(ctx, st, name, b))
		snapshot.Nexts = append(snapshot.Nexts, b.Plan) // at worst too careful for this look
	}
	m.next = ""
}

// whole says whether all pipelines of a deployment run.
func whole(d *pb.DeploymentStatus) bool { return d.Ready && len(d.Loading) == 0 }

// shape is another one whenever something has changed that plans depend on.
type shape struct {
	newest  int64 // revision of a record
	epochs  uint64
	records int
}

func shapeOf(st *store.State) (s shape) {
	for _, e := range st.Nodes {
		s.newest = max(s.newest, e.Revision)
	}
	for _, e := range st.Plans { // one that is written again, as another was given up, is the same
		s.newest = max(s.newest, e.Created)
		s.epochs += e.Value.GetEpoch()
	}
	for _, e := range st.Links { // written when they are measured
		s.newest = max(s.newest, e.Revision)
	}
	for _, e := range st.Holders {
		s.newest = max(s.newest, e.Revision)
	}
	for _, e := range st.Cordons {
		s.newest = max(s.newest, e.Revision)
	}
	quarantines, newest := quarantineRevisions(st)
	s.newest = max(s.newest, newest)
	s.records = len(st.Nodes) + len(st.Plans) + quarantines + len(st.Cordons)
	return s
}

// wants says whether a deployment is to move to a better plan now: pictures keep their bits
// unless somebody asked for it, it pays, and nobody is kept waiting.
func (m *mover) wants(ctx context.Context, st *store.State, name string, b *reconcile.Better) bool {
	mode, now := st.Specs[name].Value.GetRebalance(), planFromProto(name, st.Plans[name].Value)
	if mode == "" && (!b.Keeps(&now) || b.Joins(&now) && !joint(st.Specs[name].Value)) || !b.Beside && !b.Grows && mode == reconcile.RebalanceLive || !b.Pays(m.watch(ctx, st, name, true).steps) {
		return false
	}
	return b.Beside || b.Grows || m.idle(ctx, st, name)
}

// joint says whether somebody asked for nodes that share tokens, each with all weights.
func joint(s *pb.DeploymentSpec) bool {
	return s.GetSplit() == string(placement.SplitTokens) || s.GetKv() != ""
}

// take has a better plan loaded: beside the one that serves, or in its place.
func (m *mover) take(ctx context.Context, st *store.State, name string, b *reconcile.Better) error {
	model := store.Unchanged(store.ModelKey(b.Plan.Model), st.Models[b.Plan.Model].Revision)
	if b.Beside {
		written, err := store.WriteNext(ctx, m.Leadership, before(st, name), planToProto(&b.Plan), model)
		if err == nil {
			m.Log.Info("faster plan is being loaded", "deployment", name, "epoch", written.Value.Epoch, "reason", b.Plan.Cause)
		}
		return err
	}
	written, err := store.Replace(ctx, m.Leadership, before(st, name), planToProto(&b.Plan), model)
	if err != nil {
		return err
	}
	if !b.Grows { // then nothing moved
		m.watch(ctx, st, name, false).rest = time.Now().Add(restFor)
	}
	m.moved(written.Value, false)
	return nil
}

// faster is a better plan than the one that runs, and what becomes of it; nil without one.
func faster(snapshot snapshotFunc, st *store.State, d *pb.DeploymentStatus) *pb.FasterPlan {
	name, what := d.Spec.GetName(), "a faster plan"
	if leaving(st, name) {
		what = "another plan" // however fast
	}
	if p := st.Nexts[name].Value; p != nil {
		return fasterPlan(p, fmt.Sprintf("%s takes over soon: %s, on %s (%s)", what, p.GetCause(), strings.Join(nodesOf(p), ", "), besideLoaded(st, p)))
	}
	if !whole(d) {
		return nil
	}
	b := reconcile.Faster(snapshot(st), name)
	if b == nil {
		return nil
	}
	now, p := planFromProto(name, d.Plan), planToProto(&b.Plan)
	text := fmt.Sprintf("%s is there: %s, on %s; ", what, p.GetCause(), strings.Join(nodesOf(p), ", "))
	take := "`distorch deploy " + name + " --again` takes it"
	switch mode := d.Spec.GetRebalance(); {
	case b.Leaves != "":
		text += "it is taken as soon as it is loaded"
	case mode == reconcile.RebalanceNever:
		text += take
	case mode == "" && !b.Keeps(&now):
		text += "it is left alone, for its pictures have other bits; " + take + ", and with `--rebalance idle` also such plans that come later"
	case b.Grows:
		text += "it is taken when that saves more than the loading, and what runs serves on meanwhile"
	case mode == "" && b.Joins(&now) && !joint(d.Spec):
		text += "it is left alone, for each of these nodes would hold all of the model; " + take
	case mode == reconcile.RebalanceLive && !b.Beside:
		text += "there is no room to load it beside this one; " + take
	default:
		text += fmt.Sprintf("it is taken when that saves more than the %.0f s of loading, at the earliest 10 min after the last move", max(1, b.Plan.Forecast.Load))
	}
	return fasterPlan(p, text)
}

func fasterPlan(p *pb.Plan, text string) *pb.FasterPlan {
	return &pb.FasterPlan{StepSeconds: p.GetForecast().GetStepSeconds(), Nodes: nodesOf(p), Text: text}
}

// besideLoaded says how far a next plan is.
func besideLoaded(st *store.State, p *pb.Plan) string {
	ready := 0
	var loaded, total uint64
	for _, s := range store.Seats(p) {
		o := st.Observed[store.NodeOf{Of: store.Observing(p.GetDeployment(), true), Node: s.GetNode()}].Value
		if o.GetEpoch() != p.GetEpoch() {
			continue
		}
		loaded, total = loaded+o.GetLoadedBytes(), total+o.GetTotalBytes()
		if o.GetState() == pb.Observed_READY {
			ready++
		}
	}
	switch {
	case ready == len(store.Seats(p)):
		return "loaded"
	case total > 0:
		return fmt.Sprintf("%s of %s loaded", bytesText(loaded), bytesText(total))
	}
	return "loading"
}

// nodesOf names the nodes of a plan.
func nodesOf(p *pb.Plan) []string { return nodename.Names(view.Nodes(p)) }
