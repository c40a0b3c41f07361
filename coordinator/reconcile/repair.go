// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"math"
	"slices"

	"github.com/distorch/distorch/placement"
)

const (
	// soonSteps are those that a plan which is quickly loaded is compared over with one that
	// is faster later: five pictures.
	soonSteps = 100
	// spares bounds how many nodes that a plan did not use are tried in the place of a lost one.
	spares = 4
	// moved is what a second of reading counts that nobody waits for, since another node
	// reads for longer.
	moved = 0.25
	// each is what a node takes to begin with a deployment, however small: a node loads one
	// after another.
	each = 0.2
)

// loadedPlan returns the plan whose loaded stages the next plan may take over, or nil.
func loadedPlan(spec *Spec, now *Plan) *Plan {
	if now == nil || len(now.Stages) == 0 || now.DeploymentID != spec.ID || now.Model != spec.Model {
		return nil
	}
	return now
}

// loadedBlocks returns how many of a stage's blocks its node has already loaded on that device.
func (w *reconciler) loadedBlocks(before *Plan, s *Stage) (blocks int) {
	if before == nil {
		return 0
	}
	seats := before.withReplicas(before.Replicas...).assignments()
	for i := range seats {
		o := &seats[i]
		if o.Node == s.Node && o.Incarnation == s.Incarnation && o.Device == s.Device && o.Stored == s.Stored && o.Storage == s.Storage && o.Compute == s.Compute && o.Kernels == s.Kernels && len(o.Members) == len(s.Members) && !o.island() && slices.Equal(o.devices(), s.devices()) && w.failure(before, o) == nil {
			blocks = max(blocks, min(o.First+o.Blocks, s.First+s.Blocks)-max(o.First, s.First))
		}
	}
	return blocks
}

// remainingLoad subtracts the loaded blocks from what a stage reads, and returns how long the rest
// takes.
func (w *reconciler) remainingLoad(in *inputs, s *Stage) (seconds float64) {
	part := 1 - float64(w.loadedBlocks(in.before, s))/float64(max(s.Blocks, 1))
	s.Forecast.LoadBytes = uint64(part * float64(s.Forecast.LoadBytes))
	return part * s.Forecast.Load
}

// loadSeconds returns how long all nodes of a plan take to load it together.
func (w *reconciler) loadSeconds(p *Plan) (seconds float64) {
	for _, s := range p.assignments() {
		if rate := w.readRate(p, w.node[s.Node]); rate > 0 {
			seconds += float64(s.Forecast.LoadBytes) / rate
		}
	}
	return seconds
}

// queue counts what a new plan gives its nodes to load.
func (w *reconciler) queue(p *Plan) {
	for _, s := range p.assignments() {
		if s.Forecast.LoadBytes > 0 {
			w.loads[s.Node] += each + float64(s.Forecast.LoadBytes)/max(w.readRate(p, w.node[s.Node]), 1)
		}
	}
}

// queued is how long nodes of a plan load others before it.
func (w *reconciler) queued(p *Plan) (seconds float64) {
	for _, s := range p.assignments() {
		seconds = max(seconds, w.loads[s.Node])
	}
	return seconds
}

// repair compares the best plan with those that leave what is loaded where it is and give the
// blocks of lost nodes to others: the steps that people wait for count, and those soon after.
func (w *reconciler) repair(out *Plan, in *inputs, best *placement.Plan, problem placement.Problem, err error) (*placement.Plan, placement.Problem, error) {
	if in.before == nil || !in.before.of(in.spec) || in.keep != nil || in.turns || in.spec.manual() || len(in.spec.Pins) > 0 || err != nil && !Infeasible(err) {
		return best, problem, err
	}
	serves := len(w.intact(in.before)) > 0 && len(in.before.Pipelines()) > 1
	score := func(p *Plan) float64 {
		load := p.Forecast.Load
		if serves { // somebody goes on, if the plan lets him
			if load = w.firstPipelineSeconds(p); load > each {
				return math.Inf(1)
			}
		}
		return w.queued(p) + load + soonSteps*p.Forecast.Step + moved*w.loadSeconds(p)
	}
	try := func(cut []placement.Stage, trial bool) (p Plan, t inputs, _ *placement.Plan, _ placement.Problem, _ error) {
		p, t = *out, *in
		t.cuts, t.cut, t.stored, t.trial, t.best = newWithheldByForm(), cut, in.before.Stages[0].Stored, trial, best
		plan, problem, err := w.placeWithinMemory(&p, &t)
		return p, t, plan, problem, err
	}
	if err == nil && w.queued(out) == 0 && !slices.ContainsFunc(in.before.Stages, func(s Stage) bool { return w.staleStage(in.before, &s) == (cause{}) }) {
		return best, problem, nil // nothing is loaded that could stay, and nobody waits
	}
	var chosen []placement.Stage
	least := 0.0
	if err == nil {
		least = score(out)
	}
	cuts := w.rejoined(out, in)
	if len(in.before.Pipelines()) == 1 {
		cuts = w.repairCandidates(in)
	}
	for _, cut := range cuts {
		p, _, _, _, wrong := try(cut, true)
		if a, _ := w.partitionedLink(&p); wrong != nil || a != nil {
			continue
		}
		if s := score(&p); chosen == nil && err != nil || s < least {
			chosen, least = cut, s
		}
	}
	if chosen == nil {
		return best, problem, err
	}
	p, t, plan, repaired, wrong := try(chosen, false)
	if wrong != nil {
		return best, problem, err
	}
	*out, *in = p, t
	return plan, repaired, nil
}

// repairCandidates returns partitions in which the loaded stages stay, and the gap between them
// goes to an unused node, to a neighbour, or to both.
func (w *reconciler) repairCandidates(in *inputs) (cuts [][]placement.Stage) {
	stages := in.before.Stages
	gone := func(s *Stage) bool { return w.staleStage(in.before, s) != (cause{}) }
	first := slices.IndexFunc(stages, func(s Stage) bool { return gone(&s) })
	if first < 0 {
		return nil
	}
	end := first
	for end < len(stages) && gone(&stages[end]) {
		end++
	}
	if slices.ContainsFunc(stages[end:], func(s Stage) bool { return gone(&s) }) {
		return nil
	}
	at, blocks := stages[first].First, 0
	for i := first; i < end; i++ {
		blocks += stages[i].Blocks
	}
	left, right := slices.Clone(stages[:first]), slices.Clone(stages[end:])
	add := func(all ...Stage) {
		if slices.ContainsFunc(all, func(s Stage) bool { return s.Blocks < 1 }) {
			return
		}
		cuts = append(cuts, in.table.forecastPartition(all))
	}
	others := w.spareDevices(in, stages)
	if len(left)+len(right) == 0 { // nothing is loaded any more: only who has the least to load may be better
		slices.SortStableFunc(others, func(a, b Stage) int { return cmp.Compare(w.loads[a.Node], w.loads[b.Node]) })
		others = others[:min(len(others), 1)]
	}
	for _, s := range others {
		s.First, s.Blocks = at, blocks
		add(slices.Concat(left, []Stage{s}, right)...)
	}
	if len(left)+len(right) == 0 {
		return cuts
	}
	for _, part := range []int{0, blocks / 2, blocks} { // that the left one takes
		if len(left) == 0 && part > 0 || len(right) == 0 && part < blocks || part == blocks/2 && (part == 0 || part == blocks) {
			continue
		}
		l, r := slices.Clone(left), slices.Clone(right)
		if part > 0 {
			l[len(l)-1].Blocks += part
		}
		if rest := blocks - part; rest > 0 {
			r[0].First -= rest
			r[0].Blocks += rest
		}
		add(slices.Concat(l, r)...)
	}
	return cuts
}

// spareDevices returns the largest device of each node that a plan does not use.
func (w *reconciler) spareDevices(in *inputs, used []Stage) (out []Stage) {
	room := map[string]uint64{}
	for i := range w.nodes {
		n := &w.nodes[i]
		if _, _, readable := w.readSource(in, n); !readable || w.nodeQuarantine(n) != nil || slices.ContainsFunc(used, func(s Stage) bool { return s.Node == n.ID && s.Incarnation == n.Incarnation }) {
			continue
		}
		use := w.taken(n.ID, in)
		best := ""
		for k := range n.Devices {
			d := &n.Devices[k]
			free := saturatingSub(n.memory(d), use.devices[d.Name])
			if !d.own() {
				free = min(free, saturatingSub(n.hostMemory(), use.host))
			}
			if free > room[n.ID] || best == "" {
				best, room[n.ID] = d.Name, free
			}
		}
		if best != "" {
			out = append(out, Stage{Seat: Seat{Node: n.ID, Name: n.Name, Device: best}})
		}
	}
	slices.SortStableFunc(out, func(a, b Stage) int { return cmp.Compare(room[b.Node], room[a.Node]) })
	if !slices.ContainsFunc(used, func(s Stage) bool { return w.staleStage(in.before, &s) == (cause{}) }) {
		return out
	}
	return out[:min(len(out), spares)]
}

// forecastPartition returns stages with the forecast of package placement.
func (t *costTable) forecastPartition(stages []Stage) []placement.Stage {
	out := make([]placement.Stage, 0, len(stages))
	for i := range stages {
		s := &stages[i]
		st := placement.Stage{
			Node: placement.NodeID(s.Node), Name: s.Name, Device: s.Device, Devices: s.devices(), Degree: max(1, len(s.Ranks)),
			Pipeline: s.Pipeline, First: s.First, Blocks: s.Blocks, Slots: s.Slots,
			Head: i == 0 || stages[i-1].Pipeline != s.Pipeline, Tail: i == len(stages)-1 || stages[i+1].Pipeline != s.Pipeline,
		}
		if s.island() {
			s.asIsland(&st)
		}
		at := 0
		for _, r := range t.packed.Runs {
			st.Runs = append(st.Runs, max(0, min(s.First+s.Blocks, at+r.Count)-max(s.First, at)))
			at += r.Count
		}
		out = append(out, st)
	}
	return out
}
