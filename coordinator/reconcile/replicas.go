// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// An on-demand replica is a further pipeline of a cache entry, on a device that its plan does not
// use. It joins and leaves within the plan's epoch, so the other pipelines keep serving.
//
// All other decisions see Plan.Stages only, and count the memory of replicas as free. Step then
// removes the replicas whose memory was taken. A replica therefore never evicts or delays a plan.
// In turn, an eviction to RAM concerns only the plan's own devices, and its replicas stay loaded.

const (
	// minReplicaGain is the fraction by which a replica must shorten a round of forwards.
	minReplicaGain = 0.05
	// maxReplicaTrials bounds the devices on which one Step tries to place a deployment's replicas.
	maxReplicaTrials = 16
)

// Demand is the independent work that clients have for a cache entry.
type Demand struct {
	Ready    int  // forwards that could be in flight together
	Expected int  // forwards that are still to come
	AnyClass bool // they may run in another numerics class than the plan's
}

// Replica is the stages of one on-demand replica.
type Replica []Stage

// withReplicas returns a copy of a plan whose stages include those of the replicas.
func (p *Plan) withReplicas(replicas ...Replica) *Plan {
	out := *p
	out.Stages, out.Replicas = slices.Concat(p.Stages, slices.Concat(replicas...)), nil
	out.ByTurns = p.beforeEviction().ByTurns
	return &out
}

// includingReplicas returns copies of plans whose stages include those of their own replicas.
func includingReplicas(plans []*Plan) (out []*Plan) {
	for _, p := range plans {
		out = append(out, p.withReplicas(p.Replicas...))
	}
	return out
}

// asPlan returns a copy of p that has only the replica's stages.
func (r Replica) asPlan(p *Plan) *Plan {
	out := *p.beforeEviction()
	out.Stages, out.Replicas = r, nil
	return &out
}

func (r Replica) label() string { return cmp.Or(r[0].Name, r[0].Node) + "/" + r[0].Device }

// mayHaveReplicas reports whether a deployment's plan may have on-demand replicas.
func (w *reconciler) mayHaveReplicas(spec *Spec, p *Plan) bool {
	return spec.Cache != nil && !spec.isManual() && len(spec.Pins) == 0 && spec.Rebalance != RebalanceNever && p.hasStages() && p.isForSpec(spec)
}

// replicaSet holds the decisions about all replicas during one Step.
type replicaSet struct {
	*reconciler // a copy, in which each plan includes the replicas that were kept or added so far

	base     *reconciler
	replicas map[string][]Replica // by deployment
	reasons  map[string][]string  // for each change, by deployment
	// kernels holds the next Plan.Kernels of the deployments that gain a replica, perhaps of a new class.
	kernels map[string]map[string]string
}

// newReplicaSet returns the replicas that can stay in the plans which have no pending successor. It
// leaves those of the postponed deployments undecided.
func (w *reconciler) newReplicaSet(postponed ...*Spec) *replicaSet {
	s := &replicaSet{reconciler: w.withoutEntries(nil), base: w, replicas: map[string][]Replica{}, reasons: map[string][]string{}, kernels: map[string]map[string]string{}}
	s.stored = maps.Clone(w.stored)
	s.parts = nil // a replica may use the memory that the other parts of its workflow leave
	for _, spec := range w.byRecentUse() {
		if w.next[spec.Name] == nil && !slices.Contains(postponed, spec) {
			s.keepWorking(spec)
		}
	}
	return s
}

// add records a replica of a deployment, and counts its memory as used.
func (s *replicaSet) add(name string, r Replica) {
	plans := s.stored
	if s.next[name] != nil {
		plans = s.next
	}
	s.replicas[name], plans[name] = append(s.replicas[name], r), plans[name].withReplicas(r)
}

// hasMemoryFor reports whether a replica fits beside all plans and the replicas that were recorded so far.
func (s *replicaSet) hasMemoryFor(spec *Spec, r Replica) bool {
	var all []*Plan
	for i := range s.specs {
		name := s.specs[i].Name
		if p := s.plan(name); p != nil && p.occupiesNode(r[0].Node) {
			all = append(all, p)
		}
		if p := s.loadingBeside[name]; p != nil && s.next[name] == nil {
			all = append(all, p)
		}
	}
	return s.fitsWith(spec, r.asPlan(s.plan(spec.Name)), all)
}

// usesDevice reports whether a plan computes on a device or keeps blocks there.
func (p *Plan) usesDevice(node, device string) bool {
	return slices.ContainsFunc(p.assignments(), func(s Stage) bool {
		isDonor := slices.ContainsFunc(s.Tiers, func(t Tier) bool { return t.Kind == placement.TierDonor && t.Device == device })
		return s.Node == node && (isDonor || slices.Contains(s.devices(), device))
	})
}

// tryAdd adds a placed replica to a deployment if it still fits, and reports whether it did.
//
// On a node with several GPUs, a replica is reported under a name of its own. Clients then bind forwards to it by
// NODE/DEVICE, so it may have another numerics class than the node's other stages.
func (s *replicaSet) tryAdd(spec *Spec, r Replica) bool {
	sharesNode := s.plan(spec.Name).usesNode(r[0].Node)
	if sharesNode && len(r) > 1 {
		return false
	}
	if sharesNode || len(r) == 1 && len(s.node[r[0].Node].computingDevices()) > 1 {
		r[0].ReportedAs = spec.Name + "~" + r[0].Device
	}
	fits := s.hasMemoryFor(spec, r)
	if fits {
		s.add(spec.Name, r)
	}
	return fits
}

// reconcileReplicas gives the pending plans their replicas, and returns the amendments of the other
// plans. It adds replicas only if nothing else changes, because their memory must be free already.
func (w *reconciler) reconcileReplicas() []Effect {
	s := w.newReplicaSet()
	specs := w.byRecentUse()
	for _, spec := range specs {
		if p := w.next[spec.Name]; p != nil {
			s.carryOver(spec)
			p.Replicas = s.replicas[spec.Name]
		}
	}
	if len(w.next) > 0 || len(s.reasons) > 0 {
		return s.amendments()
	}
	for _, spec := range specs {
		if removals := w.displaceIdleReplicas(spec); len(removals) > 0 {
			return removals
		}
		s.grow(spec)
	}
	return s.amendments()
}

// displaceIdleReplicas returns the removals of idle entries' replicas whose memory a deployment's
// demand needs. A loaded entry of another role keeps its replicas, because it may be a part of the same workflow.
// A text encoder or VAE does not displace those of an evicted part either.
func (w *reconciler) displaceIdleReplicas(spec *Spec) []Effect {
	idle := slices.DeleteFunc(w.byRecentUse(), func(o *Spec) bool {
		p := w.stored[o.Name]
		if spec.Cache == nil || o.Cache == nil || o.Cache.ClaimedAt != 0 || p == nil || len(p.Replicas) == 0 {
			return true
		}
		return o.role() != spec.role() && (p.hasStages() || spec.role() != workflow.Diffusion && slices.Contains(w.workflowOf(spec), o))
	})
	if spec.Cache == nil || spec.Cache.ClaimedAt == 0 || len(idle) == 0 {
		return nil
	}
	s := w.newReplicaSet(idle...)
	s.grow(spec)
	delete(s.reasons, spec.Name) // the next Step adds its replicas, when the memory is free
	for _, o := range idle {
		s.keepWorking(o)
	}
	return s.amendments()
}

// byRecentUse returns the specs in the order in which their replicas get memory.
func (w *reconciler) byRecentUse() []*Spec {
	var specs []*Spec
	for i := range w.specs {
		specs = append(specs, &w.specs[i])
	}
	use := func(s *Spec) CacheUse { return *cmp.Or(s.Cache, &CacheUse{}) }
	slices.SortStableFunc(specs, func(a, b *Spec) int { return cmp.Compare(use(b).LastUsed, use(a).LastUsed) })
	return specs
}

// amendments returns the effects that change the replicas of stored plans.
func (s *replicaSet) amendments() (out []Effect) {
	for _, name := range slices.Sorted(maps.Keys(s.reasons)) {
		p := *s.base.stored[name]
		if p.Replicas = s.replicas[name]; s.kernels[name] != nil {
			p.Kernels = s.kernels[name]
		}
		out = append(out, Effect{Deployment: name, Plan: &p, Amends: true, Why: strings.Join(s.reasons[name], "; ")})
	}
	return out
}

// keepWorking keeps the replicas of a stored plan that still work and fit.
//
// The removal of a replica renumbers the later ones, which interrupts their forwards. So while runs
// use the deployment, a lost replica stays in the plan, without serving, unless it is the last.
func (s *replicaSet) keepWorking(spec *Spec) {
	p := s.base.stored[spec.Name]
	if p == nil || len(p.Replicas) == 0 {
		return
	}
	replicas, p := p.Replicas, p.beforeEviction()
	spec = spec.asPlanned(p) // a client changes the spec before its claim, and only then is the next plan made
	for i, r := range replicas {
		why := s.lossReason(spec, p, r)
		isWorking := func(later Replica) bool { return s.lossReason(spec, p, later) == "" }
		if why != "" && spec.Cache != nil && spec.Cache.ClaimedAt != 0 && slices.ContainsFunc(replicas[i+1:], isWorking) {
			why = ""
		}
		if why = cmp.Or(why, s.yieldReason(spec, p, r)); why != "" {
			s.reasons[spec.Name] = append(s.reasons[spec.Name], fmt.Sprintf("the replica on %s is removed: %s", r.label(), why))
			continue
		}
		s.add(spec.Name, r)
	}
}

// lossReason returns why a replica of a stored plan cannot serve, or "".
func (s *replicaSet) lossReason(spec *Spec, p *Plan, r Replica) string {
	for i := range r {
		if c := s.staleStage(p, &r[i]); c != (cause{}) {
			return c.text
		}
	}
	return s.staleCopyCause(spec, r.asPlan(p)).text
}

// yieldReason returns why a replica must free its memory, or "".
func (s *replicaSet) yieldReason(spec *Spec, p *Plan, r Replica) string {
	n := s.node[r[0].Node]
	switch {
	case !s.mayHaveReplicas(spec, p):
		return "the deployment cannot have replicas"
	case spec.Cache.Free && s.base.plan(spec.Name).Eviction != nil,
		spec.Cache.ClaimedAt == 0 && r.asPlan(p).HoldsMemoryOf(spec.Cache.UnloadFrom, false):
		return spec.Cache.freeReason()
	case n == nil || n.Incarnation != r[0].Incarnation: // it holds no memory
		return ""
	case s.leaveReason(n) != "":
		return s.leaveReason(n)
	case n.Pause == nil && spec.Cache.ClaimedAt == 0 && spec.isUsedByOthers(n, r[0].Device):
		return "another program uses its GPU"
	case s.subjectQuarantine(n, spec.ID) != nil:
		return "node " + n.Name + " failed: " + s.subjectQuarantine(n, spec.ID).Why
	case !s.hasMemoryFor(spec, r):
		return "its memory is needed"
	}
	return ""
}

// carryOver places the replicas of a replaced plan on the same devices for its successor, so that
// their agents keep the weights.
func (s *replicaSet) carryOver(spec *Spec) {
	p, stored := s.base.next[spec.Name], s.base.stored[spec.Name]
	old := loadedPlan(spec, stored.beforeEviction())
	if old == nil {
		return
	}
	if p.evictedToRAM() != nil || p.Resumes != 0 { // the stages are unchanged
		spec = spec.asPlanned(old)
		for _, r := range stored.Replicas {
			if s.lossReason(spec, old, r) == "" && s.yieldReason(spec, old, r) == "" {
				s.add(spec.Name, r)
			}
		}
		return
	}
	s.placeOnDevicesOf(spec, p, old, slices.Concat(stored.Replicas, s.releasedMembers(old, p)))
}

// placeOnDevicesOf adds a replica of p on the device of each working pipeline of the old plan.
func (s *replicaSet) placeOnDevicesOf(spec *Spec, p, old *Plan, pipelines []Replica) {
	if !s.mayHaveReplicas(spec, p) {
		return
	}
	for _, r := range pipelines {
		if slices.ContainsFunc(r, func(st Stage) bool { return s.staleStage(old, &st) != (cause{}) }) {
			continue
		}
		c := s.placeReplica(spec, p, s.node[r[0].Node], r[0].Device)
		if c != nil && (spec.numerics() != placement.NumericsOne || hasClassOf(c.Stages, p)) {
			s.tryAdd(spec, c.Stages)
		}
	}
}

// releasedMembers returns the devices of a group that keep their weights when it is dissolved for replicas.
func (w *reconciler) releasedMembers(group, next *Plan) (members []Replica) {
	for _, s := range group.assignments() {
		if w.node[s.Node] != nil && next.PrefersReplicas && !group.PrefersReplicas && s.Head && s.Tail && !s.isIsland() {
			members = append(members, Replica{s})
		}
	}
	return members
}

// grow adds the replicas that the demand for a deployment justifies, the fastest first.
func (s *replicaSet) grow(spec *Spec) {
	p := s.base.stored[spec.Name]
	if !s.mayHaveReplicas(spec, p) || s.loadingBeside[spec.Name] != nil {
		return
	}
	d := spec.Cache.Demand
	d.AnyClass = d.AnyClass && spec.numerics() != placement.NumericsOne
	isUsable := func(stages []Stage) bool { return d.AnyClass || hasClassOf(stages, p) }
	serving := p.Pipelines()
	for _, r := range s.replicas[spec.Name] {
		if isUsable(r) && s.lossReason(spec, p, r) == "" {
			serving = append(serving, r)
		}
	}
	if d.Ready <= len(serving) {
		return
	}
	candidates := slices.DeleteFunc(s.candidates(spec, p), func(c *Plan) bool { return !isUsable(c.Stages) })
	if len(candidates) == 0 {
		return
	}
	for _, c := range d.choose(s.currentForwardSeconds(spec, serving), candidates, s.needsDownload) {
		r := Replica(c.Stages)
		if !s.tryAdd(spec, r) {
			continue
		}
		s.kernels[spec.Name] = c.Kernels
		s.reasons[spec.Name] = append(s.reasons[spec.Name], fmt.Sprintf("a replica is added on %s for %d independent forwards", r.label(), d.Ready))
	}
}

// candidates returns a plan for each device that could hold a further replica, the fastest first.
func (s *replicaSet) candidates(spec *Spec, p *Plan) (plans []*Plan) {
	trials, excluded := 0, s.excludedNodes(spec, p)
	for i := range s.nodes {
		n := &s.nodes[i]
		for _, d := range n.computingDevices() {
			if d.IsIntegrated || spec.excludesDevice(n, d.Name) || spec.isUsedByOthers(n, d.Name) {
				continue
			}
			if s.plan(spec.Name).usesDevice(n.ID, d.Name) || s.nodeProblem(spec, n, excluded, d.Name) != "" {
				continue
			}
			if trials++; trials > maxReplicaTrials {
				break
			}
			if c := s.placeReplica(spec, p, n, d.Name); c != nil {
				plans = append(plans, c)
			}
		}
	}
	slices.SortStableFunc(plans, func(a, b *Plan) int { return cmp.Compare(forwardSeconds(a.Stages), forwardSeconds(b.Stages)) })
	return plans
}

// placeReplica returns the plan of one replica of p in the free memory of a device and its node, or nil.
func (s *replicaSet) placeReplica(spec *Spec, p *Plan, n *Node, device string) *Plan {
	if s.leaveReason(n) != "" || s.plan(spec.Name).usesDevice(n.ID, device) {
		return nil
	}
	out := draftPlan(spec, nil)
	in, err := s.newInputs(&out, spec, s.withFailedLoaders(spec, s.excludedNodes(spec, p)))
	if err != nil {
		return nil
	}
	partner := s.partnerPlan(spec)
	in.copying = s.localStartOf(spec).closedToReplicas()
	in.part = &partPlacement{only: []workflow.Device{{Node: n.label(), ID: device}}, isStored: p.Stages[0].Stored && s.workflowOf(spec) != nil}
	in.isTrial, in.onePipeline, in.layersOnly, in.beside, in.alternates = true, true, true, true, p.ByTurns || partner != nil && partner.ByTurns
	if _, _, err := s.placeWithinMemory(&out, in); err != nil {
		return nil
	}
	whole := out
	if s.leaveMemoryForParts(&out, in, p); !s.hasMemoryFor(spec, out.Stages) { // the smaller plan needs more RAM
		out = whole
	}
	// Agents check the files against the contents that p names.
	if !slices.Equal(out.nodes(), []string{n.ID}) || out.Stages[0].Device != device || s.staleCopyCause(spec, Replica(out.Stages).asPlan(p)) != (cause{}) {
		return nil
	}
	return &out
}

// hasClassOf reports whether a pipeline's output is bit-identical to that of all pipelines of a plan.
func hasClassOf(stages []Stage, p *Plan) bool {
	own := (&Plan{Stages: stages}).pipelineClasses()[0]
	return !slices.ContainsFunc(p.pipelineClasses(), func(class string) bool { return class != own })
}

// forwardSeconds returns the interval between the results of a busy pipeline. A stage's output stands
// in for the size of its input.
func forwardSeconds(stages []Stage) (seconds float64) {
	for i := range stages {
		f := stages[i].Forecast
		seconds = max(seconds, f.Compute+f.Expand+f.Stall+2*f.Hop)
	}
	return seconds
}

// currentForwardSeconds returns the forwardSeconds of loaded pipelines by the latest calibrations and correction
// factors, which the candidates for a replica have too.
func (w *reconciler) currentForwardSeconds(spec *Spec, pipelines [][]Stage) (seconds []float64) {
	in, err := w.newInputs(new(draftPlan(spec, nil)), spec, nil)
	for _, stages := range pipelines {
		if err == nil {
			stages = slices.Clone(stages)
			for i := range stages {
				stages[i].Forecast.Compute = w.currentComputeSeconds(in, &stages[i])
			}
		}
		seconds = append(seconds, forwardSeconds(stages))
	}
	return seconds
}

// choose returns the candidates that are worth loading. present has the seconds per forward of the existing
// replicas. A candidate may gain only together with later ones: four forwards take two rounds on two or three
// replicas, and one round on four.
func (d Demand) choose(present []float64, candidates []*Plan, needsDownload func(*Plan) bool) (chosen []*Plan) {
	var passedOver []*Plan
	for _, c := range candidates {
		switch present := withSecondsOf(present, chosen); {
		case d.isWorth(present, []*Plan{c}, needsDownload):
			chosen = append(chosen, c)
		case d.isWorth(present, append(passedOver, c), needsDownload):
			chosen, passedOver = append(append(chosen, passedOver...), c), nil
		default:
			passedOver = append(passedOver, c)
		}
	}
	return chosen
}

// withSecondsOf returns a copy of seconds with the seconds per forward of further replicas.
func withSecondsOf(seconds []float64, replicas []*Plan) []float64 {
	seconds = slices.Clone(seconds)
	for _, p := range replicas {
		seconds = append(seconds, forwardSeconds(p.Stages))
	}
	return seconds
}

// isWorth reports whether further replicas are loaded in time to shorten the work. The present ones
// keep working during the load. A download competes with forwards for the network, so it must also save as much
// time as it takes.
func (d Demand) isWorth(present []float64, added []*Plan, needsDownload func(*Plan) bool) bool {
	load := 0.0
	for _, p := range added {
		load = max(load, loadOverheadSeconds+p.Forecast.Load)
	}
	before, after := workflow.QueueSeconds(present, d.Ready), workflow.QueueSeconds(withSecondsOf(present, added), d.Ready)
	gain := 1 - after/before
	remaining := before*float64(d.Expected)/float64(d.Ready) - load
	if !slices.ContainsFunc(added, needsDownload) {
		load = loadOverheadSeconds
	}
	return gain >= minReplicaGain && gain*remaining >= load
}

// DelaysReplicas reports whether the demand for a deployment would get a further replica if its next plan
// were abandoned. That plan takes over only when the deployment is idle, so its devices would stay unused
// until the demand ends.
func DelaysReplicas(snapshot Snapshot, deployment string) bool {
	defer snapshot.recoverPanic(deployment, nil)
	w := newReconciler(snapshot)
	delete(w.loadingBeside, deployment)
	i := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment })
	if i < 0 {
		return false
	}
	s := w.newReplicaSet()
	before := len(s.replicas[deployment])
	s.grow(&w.specs[i])
	return len(s.replicas[deployment]) > before
}

// Displaced returns the amendments that remove the replicas whose memory a plan needs. They must be
// written before a plan that Step did not return. With beside, the deployment's plan keeps serving.
func Displaced(snapshot Snapshot, p *Plan, beside bool) []Effect {
	w := newReconciler(snapshot)
	if beside {
		w.loadingBeside[p.Deployment] = p
	} else {
		w.next[p.Deployment] = p
	}
	return w.displacedReplicas()
}

// displacedReplicas returns the amendments that the pending plans need.
func (w *reconciler) displacedReplicas() []Effect { return w.newReplicaSet().amendments() }
