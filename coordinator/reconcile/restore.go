// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// obstacle is the reason why a former plan cannot be restored.
type obstacle struct {
	text     string
	allBack  bool // all its nodes and devices are usable
	outdated bool // it will never apply again
}

// restorePlan returns a copy of a former plan for the current processes of its nodes, or the
// obstacle. It does not check the memory that other deployments use: see fitsBeside.
func (w *reconciler) restorePlan(spec *Spec, former, now *Plan) (*Plan, obstacle) {
	p := *former
	p.Barred, p.Recorded = w.excludedNodes(spec, now), spec.Recorded // a stored former plan has no block table
	if text := w.rebindPlan(spec, &p); text != "" {
		return nil, obstacle{text: text}
	}
	scratch := draftPlan(spec, nil)
	in, err := w.newInputs(&scratch, spec, w.withFailedLoaders(spec, p.Barred))
	if err != nil {
		return nil, obstacle{text: err.Error()}
	}
	offers := w.placementNodes(in, formPacked, 0)
	for _, s := range p.assignments() {
		n := offers[slices.IndexFunc(offers, func(n placement.Node) bool { return string(n.ID) == s.Node })]
		if n.Rejected.Kind != "" {
			return nil, obstacle{text: "node " + s.Name + " cannot be used (" + n.Rejected.String() + ")"}
		}
		if !n.HasModel {
			return nil, obstacle{text: "node " + s.Name + " has no file of " + p.ModelName}
		}
	}
	if a, b := w.partitionedLink(&p); a != nil {
		return nil, obstacle{text: "nodes " + a.Name + " and " + b.Name + " do not reach each other"}
	}
	p.LoRAs, p.Kernels = slices.Clone(p.LoRAs), scratch.Kernels
	w.setContents(&p, in)
	if !p.isForSpec(spec) || w.hasOutdatedGraph(&p) || w.staleCopyCause(spec, &p) != (cause{}) || !w.isSupported(&p) || !w.fitsWith(spec, &p, nil) {
		return nil, obstacle{text: "the deployment, its files or its nodes have changed", allBack: true, outdated: true}
	}
	in.before = loadedPlan(spec, now)
	w.forecastLoad(&p, in)
	p.Unused = unusedNodes(&p, offers)
	return &p, obstacle{}
}

// rebindPlan gives a plan its own copy of the stages, with the current addresses and incarnations of
// their nodes. It returns why a node or device cannot be used, or "".
func (w *reconciler) rebindPlan(spec *Spec, p *Plan) (problem string) {
	bind := func(id, address, incarnation *string, name string, devices ...string) {
		n := w.node[*id]
		if n == nil {
			n = w.nodeByLabel(name) // it may have been removed and have joined again
		}
		if n == nil {
			problem = "node " + name + " is missing"
			return
		}
		*id, *address, *incarnation = n.ID, n.Address, n.Incarnation
		if why := w.nodeProblem(spec, n, p.Barred, devices...); why != "" {
			problem = "node " + name + " " + why
		}
	}
	bindSeat := func(s *Seat, devices ...string) {
		s.Tiers = slices.Clone(s.Tiers)
		for i := range s.Tiers {
			switch t := &s.Tiers[i]; t.Kind {
			case placement.TierRemote:
				bind(&t.Node, &t.Address, &t.Incarnation, t.Name)
			case placement.TierDonor:
				devices = append(devices, t.Device)
			}
		}
		bind(&s.Node, &s.Address, &s.Incarnation, s.Name, devices...)
	}
	p.Stages = slices.Clone(p.Stages)
	for i := range p.Stages {
		s := &p.Stages[i]
		bindSeat(&s.Seat, s.devices()...)
		s.Members = slices.Clone(s.Members)
		for k := range s.Members {
			bindSeat(&s.Members[k].Seat, s.Members[k].Device)
		}
	}
	return problem
}

// nodeProblem returns why a deployment cannot return to a node and some of its devices, or "".
func (w *reconciler) nodeProblem(spec *Spec, n *Node, barred []Barred, devices ...string) string {
	hasFailed := func(b Barred) bool {
		return b.Node == n.ID && (b.Device == "" || slices.Contains(devices, b.Device))
	}
	switch {
	case n.Stopping:
		return "is being stopped"
	case n.hasOtherProtocol():
		return "speaks another protocol"
	case n.Pause != nil:
		return "is paused"
	case slices.ContainsFunc(n.Devices, func(d Device) bool { return d.Slowdown > 0 && (len(devices) == 0 || slices.Contains(devices, d.Name)) }):
		return "is slowed down by other programs"
	case n.Cordoned || n.Drained:
		return "is cordoned"
	case w.nodeQuarantine(n) != nil || w.flapping[n.ID] || slices.ContainsFunc(w.withFailedLoaders(spec, barred), hasFailed):
		return "is excluded"
	}
	for _, name := range devices {
		if n.device(name) == nil {
			return "lacks device " + name + n.lossDetail(name)
		}
	}
	return ""
}

// isSupported reports whether the agents still have the numerics classes that a plan needs. They may have
// restarted with another engine.
func (w *reconciler) isSupported(p *Plan) bool {
	for i := range p.Stages {
		s := &p.Stages[i]
		n := w.node[s.Node]
		class := n.device(s.Device).classWith(s.Kernels, p.DType)
		if class != "" && p.Recorded != nil {
			class += n.device(s.Device).RecordedSuffix
		}
		if class == "" || len(s.Members) == 0 && !strings.HasPrefix(s.Class, class) {
			return false
		}
		for _, m := range s.Members {
			n := w.node[m.Node]
			able := s.isIsland() || n.canBeMember(p.DType)
			if !able || m.Class != "" && m.Class != n.device(m.Device).classWith(m.Kernels, p.DType) {
				return false
			}
		}
	}
	return true
}

// fitsBeside reports whether a deployment's plan fits beside the plans of all other deployments.
func (w *reconciler) fitsBeside(spec *Spec, p *Plan) bool {
	var others []*Plan
	for i := range w.specs {
		name := w.specs[i].Name
		if q := w.plan(name); q != nil && name != spec.Name {
			others = append(others, q)
		}
		if q := w.loadingBeside[name]; q != nil && name != spec.Name && w.next[name] == nil {
			others = append(others, q)
		}
	}
	return w.fitsWith(spec, p, others)
}

// fitsWith reports whether each device and RAM that p uses holds p together with the other plans.
func (w *reconciler) fitsWith(spec *Spec, p *Plan, others []*Plan) bool {
	for _, id := range p.nodes() {
		n := w.node[id]
		own, all := w.usedByPlans(id, p), w.usedByPlans(id, append(slices.Clone(others), p)...)
		if own.host > 0 && all.host > n.hostMemory() || own.lent > 0 && all.lent > n.Donate {
			return false
		}
		for k := range n.Devices {
			d := &n.Devices[k]
			if own.devices[d.Name] > 0 && all.devices[d.Name] > saturatingSub(n.memory(d), spec.Reserve) {
				return false
			}
		}
	}
	return true
}

// unusedNodes returns why a restored plan leaves out each of the other current nodes.
func unusedNodes(p *Plan, offers []placement.Node) (out []Unused) {
	for _, n := range offers {
		u := Unused{Node: n.Name, ID: string(n.ID), Reason: "the deployment returned to its former plan, which does not use it"}
		switch {
		case p.usesNode(u.ID):
			continue
		case n.Rejected.Kind != "":
			u.Reason = n.Rejected.String()
		}
		out = append(out, u)
	}
	return out
}

// forecastLoad sets how much the nodes of a restored plan read, given the blocks that they hold.
func (w *reconciler) forecastLoad(p *Plan, in *inputs) {
	p.Forecast.Load = 0
	for i := range p.Stages {
		s := &p.Stages[i]
		for k := range max(1, len(s.Members)) {
			assignment := *s
			if k > 0 {
				assignment = s.memberAssignment(k)
			}
			assignment.Forecast.LoadBytes = uint64(assignment.Forecast.Load * w.readRate(p, w.node[assignment.Node]))
			p.Forecast.Load = max(p.Forecast.Load, w.remainingLoad(in, &assignment))
			if k > 0 {
				s.Members[k].Forecast = assignment.Forecast
			} else {
				s.Forecast = assignment.Forecast
			}
		}
	}
}
