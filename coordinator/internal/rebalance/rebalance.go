// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package rebalance moves working deployments: to a faster plan, off a draining node, and back to
// their former plan after a failover (failback).
//
// The coordinator imports it and runs one Mover while it leads.
//
// # Failback
//
// The former plan is stored inside its replacement. Twice a second, the leader checks whether its
// nodes are back and no run is open. A run that its client never ends counts as finished after 20 s
// without a request. The leader then writes the same stages with the new incarnations. Nodes keep
// the blocks that both plans use, and idle entries of the model cache are evicted if they hold the
// memory.
//
// If only some nodes are back, the deployment takes a plan on them if that is 25 % faster, and
// keeps the former plan for later. If the former plan no longer applies, it takes the best plan for
// the returned nodes if that is 5 % faster. That happens when a node has less memory or another
// engine, when the LoRAs changed, and to a client's deployment that was loaded during the outage.
//
// If a drain fails and nothing else fits, the deployment returns to the drained node, until it has
// once been ready elsewhere.
package rebalance

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// searchInterval is how often the leader searches for faster plans, for at most maxSearches
	// deployments. It checks a plan that is being loaded every pollInterval.
	searchInterval = 10 * time.Second
	pollInterval   = 500 * time.Millisecond
	maxSearches    = 10
	// idleAfter is how long a deployment must do no step to count as idle, in addition to the time
	// of two steps.
	idleAfter = 20 * time.Second
	// cooldown is how long a deployment stays in place after a move to a faster plan.
	cooldown = 10 * time.Minute
)

// SnapshotFunc converts a state for package reconcile.
type SnapshotFunc func(*store.State) reconcile.Snapshot

// Config configures a Mover for one term of leadership.
type Config struct {
	Leadership *store.Leadership
	Store      *store.Store
	State      *clusterstate.Follower
	Monitor    *monitor.Monitor
	Cache      *modelcache.Cache
	Events     event.Sink
	Log        *slog.Logger

	Snapshot SnapshotFunc
	// Status returns the status of a deployment that has a spec.
	Status func(st *store.State, name string) *pb.DeploymentStatus
	// Stats asks the agents for the statistics of a plan's stages.
	Stats func(context.Context, *pb.Plan) []*pb.StageStats
	// Apply writes one effect of package reconcile.
	Apply func(context.Context, *store.Leadership, *store.State, reconcile.Effect) error
	// InUse reports whether a client of this coordinator is in the middle of a run. It may be nil.
	InUse func(deployment string, timeout time.Duration) bool
}

// Mover moves deployments to better plans while its coordinator leads. It is not safe for
// concurrent use.
type Mover struct {
	Config
	Usage   map[string]*Usage         // by deployment
	returns map[string]*pendingReturn // by deployment
	next    string                    // the deployment to search first
}

// Usage is what a Mover knows about the use of one deployment.
type Usage struct {
	epoch         uint64
	generation    uint64 // of the spec
	steps         uint64 // since it was loaded
	changed       time.Time
	cluster       fingerprint // state of the cluster in which no better plan was found, or only a declined one
	Declined      *reconcile.Better
	Confirmations int // how often in a row a better plan was found
	notBefore     time.Time
	RetryAt       time.Time     // when to retry leaving a draining node
	tried         fingerprint   // state of the cluster in which that was tried last
	Backoff       time.Duration // the wait after the last next plan that was given up; 0 after a move

	evacuation         *reconcile.Better // the plan that leaves a slowed GPU; may be nil
	evacuationSearched fingerprint       // state of the cluster in which it was searched
}

// New returns a mover that has observed no deployment yet.
func New(cfg Config) *Mover {
	return &Mover{Config: cfg, Usage: map[string]*Usage{}, returns: map[string]*pendingReturn{}}
}

// Run replaces working plans by better ones until ctx ends.
func (m *Mover) Run(ctx context.Context) {
	elected := time.Now()
	last := elected
	for backoff.Sleep(ctx, pollInterval) {
		st := m.State.Latest()
		if st == nil {
			continue
		}
		for _, name := range slices.Sorted(maps.Keys(st.Nexts)) {
			m.logFailure(name, m.Advance(ctx, st, name))
		}
		m.Evacuate(ctx, st)
		m.leaveSlowedGPUs(ctx, st)
		if time.Since(elected) >= reconnectTime {
			m.ReturnToFormer(ctx, st)
		}
		if time.Since(last) >= searchInterval {
			last = time.Now()
			m.Search(ctx, st)
		}
	}
}

// logFailure logs why a plan was not changed, unless a concurrent write came first.
func (m *Mover) logFailure(name string, err error) {
	if err != nil && !errors.Is(err, store.ErrConflict) && !errors.Is(err, store.ErrNotLeader) && !errors.Is(err, context.Canceled) {
		m.Log.Warn("cannot write the faster plan", "deployment", name, "error", err)
	}
}

// Advance abandons a next plan that cannot be loaded, and promotes one that is loaded.
func (m *Mover) Advance(ctx context.Context, st *store.State, name string) error {
	spec, next := st.Specs[name].Value, st.Nexts[name]
	p := next.Value
	leaves := clusterstate.UsesDrainingNode(st, name)
	stays := spec.GetId() == p.GetDeploymentId() && spec.GetGeneration() == p.GetGeneration() && (leaves || spec.GetRebalance() != reconcile.RebalanceNever)
	loaded, why := true, "the deployment changed"
	if b := quarantine.OfPlanLink(st, p); b != nil {
		stays, why = false, "node "+clusterstate.NodeName(st, b.Node)+" does not reach node "+clusterstate.NodeName(st, b.Peer)
	}
	for _, s := range store.Seats(p) {
		n := st.Nodes[s.GetNode()].Value
		o := clusterstate.Observation(st, p, s)
		switch {
		case n.GetIncarnation() != s.GetIncarnation() || quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()) != nil:
			stays, why = false, "node "+s.GetNodeName()+" is lost"
		case clusterstate.TakesNoWork(n):
			stays, why = false, "node "+s.GetNodeName()+" is paused"
		case clusterstate.IsDraining(st, s.GetNode()):
			stays, why = false, "node "+s.GetNodeName()+" is drained"
		case o.GetState() == pb.Observed_FAILED:
			stays, why = false, "node "+s.GetNodeName()+": "+o.GetMessage()
		case o.GetState() != pb.Observed_READY:
			loaded = false
		}
	}
	isSlowed, _ := m.isSlowed(st, name)
	if stays && !leaves && !isSlowed && m.yieldsToDemand(st, name) && reconcile.DelaysReplicas(m.Snapshot(st), name) {
		stays, why = false, "a batch or a queue gains more from a replica"
	}
	w := m.usageOf(ctx, st, name, false)
	if !stays {
		w.Backoff = backoff.Next(w.Backoff)
		w.notBefore = time.Now().Add(w.Backoff)
		w.RetryAt = w.notBefore
		m.Log.Info("faster plan abandoned", "deployment", name, "reason", why)
		if _, err := m.Monitor.QuarantineFailures(ctx, st, p); err != nil {
			return err
		}
		return store.GiveUp(ctx, m.Leadership, name, clusterstate.Before(st, name))
	}
	// Work leaves a slowed GPU between two steps if the output stays bit-identical, and otherwise between two images.
	isUrgent := leaves || loaded && isSlowed && (p.GetNumerics() == st.Plans[name].Value.GetNumerics() || !m.inUse(ctx, st, name))
	if !loaded || !isUrgent && spec.GetRebalance() != reconcile.RebalanceLive && !m.isIdle(ctx, st, name) {
		return nil
	}
	written, err := store.Promote(ctx, m.Leadership, clusterstate.Before(st, name))
	if err != nil {
		return err
	}
	w.notBefore = time.Now().Add(cooldown)
	m.emitMove(written.Value, leaves)
	return nil
}

// yieldsToDemand reports whether a faster plan could take over only after the independent work that a
// client has for the deployment. Replicas can use its devices meanwhile.
func (m *Mover) yieldsToDemand(st *store.State, name string) bool {
	spec := st.Specs[name].Value
	return spec.GetRebalance() != reconcile.RebalanceLive && m.Cache.HasDemand(st, spec, time.Now())
}

func (m *Mover) emitMove(p *pb.Plan, left bool) {
	e := convert.PlanEvent(p)
	e.Cause, e.Why = event.CauseFaster, p.Cause
	if left {
		e.Cause = event.CauseDrained
	}
	m.Events.Emit(e)
}

// usageOf returns the usage of a deployment. With fresh, it asks the agents for their step counts.
func (m *Mover) usageOf(ctx context.Context, st *store.State, name string, fresh bool) *Usage {
	w, p := m.Usage[name], st.Plans[name].Value
	if w == nil {
		w = &Usage{changed: time.Now()}
		m.Usage[name] = w
	}
	if w.epoch != p.GetEpoch() {
		w.epoch, w.steps, w.changed, w.Confirmations, w.cluster, w.Declined, w.Backoff = p.GetEpoch(), 0, time.Now(), 0, fingerprint{}, nil, 0
	}
	if g := st.Specs[name].Value.GetGeneration(); w.generation != g { // a new spec ends the cooldown
		w.generation, w.notBefore = g, time.Time{}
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

// isIdle reports whether a deployment has not been used for a while.
func (m *Mover) isIdle(ctx context.Context, st *store.State, name string) bool {
	twoSteps := min(2*st.Plans[name].Value.GetForecast().GetStepSeconds(), time.Hour.Seconds())
	return time.Since(m.usageOf(ctx, st, name, true).changed) >= idleAfter+time.Duration(twoSteps*float64(time.Second))
}

// Search searches for faster plans for some deployments, in round-robin order.
func (m *Mover) Search(ctx context.Context, st *store.State) {
	maps.DeleteFunc(m.Usage, func(name string, _ *Usage) bool { return st.Specs[name].Value == nil })
	names := slices.Sorted(maps.Keys(st.Specs))
	at, _ := slices.BinarySearch(names, m.next)
	names = slices.Concat(names[at:], names[:at])
	cluster, looks := fingerprintOf(st), 0
	var snapshot *reconcile.Snapshot
	for _, name := range names {
		m.next = name
		if looks == maxSearches || ctx.Err() != nil {
			return
		}
		w := m.usageOf(ctx, st, name, false)
		if st.Nexts[name].Value != nil || w.cluster == cluster && w.Declined == nil || time.Now().Before(w.notBefore) || st.Specs[name].Value.GetRebalance() == reconcile.RebalanceNever || !isFullyReady(m.Status(st, name)) {
			continue
		}
		looks++
		if w.cluster == cluster && !m.shouldMove(ctx, st, name, w.Declined) {
			continue // this check is cheap, but another search is not
		}
		if snapshot == nil {
			s := m.Snapshot(st)
			snapshot = &s
		}
		b := reconcile.Faster(*snapshot, name)
		if b == nil {
			w.cluster, w.Declined, w.Confirmations = cluster, nil, 0
			continue
		}
		if w.Confirmations++; w.Confirmations < 2 { // measured rates fluctuate
			continue
		}
		if !m.shouldMove(ctx, st, name, b) {
			w.cluster, w.Declined = cluster, b
			continue
		}
		m.logFailure(name, m.startMove(ctx, st, name, b))
		snapshot.Nexts = append(snapshot.Nexts, b.Plan) // at worst, this round counts too much memory as used
	}
	m.next = ""
}

// isFullyReady reports whether all pipelines of a deployment are ready.
func isFullyReady(d *pb.DeploymentStatus) bool { return d.Ready && len(d.Loading) == 0 }

// fingerprint changes whenever an input of planning changes.
type fingerprint struct {
	newest  int64 // revision of a record
	epochs  uint64
	records int
}

func fingerprintOf(st *store.State) (s fingerprint) {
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
	quarantines, newest := quarantine.Revisions(st)
	s.newest = max(s.newest, newest)
	s.records = len(st.Nodes) + len(st.Plans) + quarantines + len(st.Cordons)
	return s
}

// shouldMove reports whether a deployment should move to a better plan now. The output must stay
// bit-identical unless the spec allows otherwise, the move must pay off, and no client may have to
// wait.
func (m *Mover) shouldMove(ctx context.Context, st *store.State, name string, b *reconcile.Better) bool {
	mode, now := st.Specs[name].Value.GetRebalance(), convert.PlanFromProto(name, st.Plans[name].Value)
	if mode == "" && (!b.Keeps(&now) || b.Joins(&now) && !asksForSequenceParallelism(st.Specs[name].Value)) || !b.Beside && !b.Grows && mode == reconcile.RebalanceLive || !b.Pays(m.usageOf(ctx, st, name, true).steps) {
		return false
	}
	return b.Grows || (b.Leaves != "" || !m.yieldsToDemand(st, name)) && (b.Beside || m.isIdle(ctx, st, name))
}

// asksForSequenceParallelism reports whether a spec asks for nodes that each hold all weights and
// share the tokens.
func asksForSequenceParallelism(s *pb.DeploymentSpec) bool {
	return s.GetSplit() == string(placement.SplitTokens) || s.GetKv() != "" || s.GetStateBits() > 0
}

// startMove has a better plan loaded, beside the serving plan or in its place.
func (m *Mover) startMove(ctx context.Context, st *store.State, name string, b *reconcile.Better) error {
	st, err := m.removeDisplaced(ctx, st, &b.Plan, b.Beside)
	if err != nil {
		return err
	}
	model := store.Unchanged(store.ModelKey(b.Plan.Model), st.Models[b.Plan.Model].Revision)
	if b.Beside {
		written, err := store.WriteNext(ctx, m.Leadership, clusterstate.Before(st, name), convert.PlanToProto(&b.Plan), model)
		if err == nil {
			m.Log.Info("faster plan is being loaded", "deployment", name, "epoch", written.Value.Epoch, "reason", b.Plan.Cause)
		}
		return err
	}
	written, err := store.Replace(ctx, m.Leadership, clusterstate.Before(st, name), convert.PlanToProto(&b.Plan), model)
	if err != nil {
		return err
	}
	if !b.Grows { // then nothing moved
		m.usageOf(ctx, st, name, false).notBefore = time.Now().Add(cooldown)
	}
	m.emitMove(written.Value, false)
	return nil
}

// removeDisplaced removes the on-demand replicas whose memory a plan needs. It returns a state in
// which the plan can be written, or store.ErrConflict if its deployment has changed meanwhile.
func (m *Mover) removeDisplaced(ctx context.Context, st *store.State, p *reconcile.Plan, beside bool) (*store.State, error) {
	amendsOwn := false
	for _, e := range reconcile.Displaced(m.Snapshot(st), p, beside) {
		if err := m.Apply(ctx, m.Leadership, st, e); err != nil {
			return nil, err
		}
		amendsOwn = amendsOwn || e.Deployment == p.Deployment
	}
	if !amendsOwn {
		return st, nil
	}
	now, err := m.Store.ReadState(ctx)
	if name := p.Deployment; err == nil && (now.Specs[name].Revision != st.Specs[name].Revision || now.Plans[name].Value.GetEpoch() != st.Plans[name].Value.GetEpoch()) {
		err = store.ErrConflict
	}
	return now, err
}

// DescribeFaster describes a better plan than the serving one, and when it is taken. It returns nil
// if there is none.
func DescribeFaster(snapshot SnapshotFunc, st *store.State, d *pb.DeploymentStatus) *pb.FasterPlan {
	name, what := d.Spec.GetName(), "a faster plan"
	if clusterstate.UsesDrainingNode(st, name) {
		what = "another plan" // however fast
	}
	if p := st.Nexts[name].Value; p != nil {
		return fasterPlan(p, fmt.Sprintf("%s takes over soon: %s, on %s (%s)", what, p.GetCause(), strings.Join(clusterstate.PlanNodes(p), ", "), loadProgress(st, p)))
	}
	if !isFullyReady(d) {
		return nil
	}
	b := reconcile.Faster(snapshot(st), name)
	if b == nil {
		return nil
	}
	now, p := convert.PlanFromProto(name, d.Plan), convert.PlanToProto(&b.Plan)
	text := fmt.Sprintf("%s is available: %s, on %s; ", what, p.GetCause(), strings.Join(clusterstate.PlanNodes(p), ", "))
	take := "`distorch deploy " + name + " --again` switches to it"
	switch mode := d.Spec.GetRebalance(); {
	case b.Leaves != "":
		text += "the deployment switches to it as soon as it is loaded"
	case mode == reconcile.RebalanceNever:
		text += take
	case mode == "" && !b.Keeps(&now):
		text += "the deployment does not switch, because the images would not be identical; " + take + ", and `--rebalance idle` allows such switches in future"
	case b.Grows:
		text += "the deployment switches when the time saved exceeds the loading time, and keeps serving meanwhile"
	case mode == "" && b.Joins(&now) && !asksForSequenceParallelism(d.Spec):
		text += "the deployment does not switch, because each of these nodes would hold the whole model; " + take
	case mode == reconcile.RebalanceLive && !b.Beside:
		text += "there is not enough free memory to load it beside the current plan; " + take
	default:
		text += fmt.Sprintf("the deployment switches when the time saved exceeds the %.0f s of loading, and at least 10 min after the last move", max(1, b.Plan.Forecast.Load))
	}
	return fasterPlan(p, text)
}

func fasterPlan(p *pb.Plan, text string) *pb.FasterPlan {
	return &pb.FasterPlan{StepSeconds: p.GetForecast().GetStepSeconds(), Nodes: clusterstate.PlanNodes(p), Text: text}
}

// loadProgress describes how much of a next plan is loaded.
func loadProgress(st *store.State, p *pb.Plan) string {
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
		return fmt.Sprintf("%s of %s loaded", clusterstate.FormatBytes(loaded), clusterstate.FormatBytes(total))
	}
	return "loading"
}

// Evacuate starts loading a next plan for every deployment that must leave a draining node. The
// next plan takes over between two steps.
func (m *Mover) Evacuate(ctx context.Context, st *store.State) {
	var snapshot *reconcile.Snapshot
	for _, name := range slices.Sorted(maps.Keys(st.Plans)) {
		if st.Nexts[name].Value != nil || !clusterstate.UsesDrainingNode(st, name) || !m.Status(st, name).Ready {
			continue
		}
		w := m.usageOf(ctx, st, name, false)
		now := fingerprintOf(st)
		if now == w.tried && time.Now().Before(w.RetryAt) {
			continue // do not search again at every poll if it fits nowhere
		}
		w.tried, w.RetryAt = now, time.Now().Add(searchInterval)
		if snapshot == nil {
			s := m.Snapshot(st)
			snapshot = &s
		}
		b := reconcile.Faster(*snapshot, name)
		if b == nil || b.Leaves == "" || !b.Beside {
			continue
		}
		model := store.Unchanged(store.ModelKey(b.Plan.Model), st.Models[b.Plan.Model].Revision)
		_, err := store.WriteNext(ctx, m.Leadership, clusterstate.Before(st, name), convert.PlanToProto(&b.Plan), model)
		m.logFailure(name, err)
		if err == nil {
			snapshot.Nexts = append(snapshot.Nexts, b.Plan) // the next one finds its memory taken
		}
	}
}
