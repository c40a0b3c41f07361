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
	// horizonSteps is the number of steps, about five images, over which a plan that loads quickly is compared
	// with a plan that runs faster.
	horizonSteps = 100
	// maxSpareNodes limits how many unused nodes are tried as the replacement of a lost one.
	maxSpareNodes = 4
	// totalLoadWeight is the weight of the summed read time of all nodes in a repair's score. It is small,
	// because users wait only for the slowest node.
	totalLoadWeight = 0.25
	// loadOverheadSeconds is the fixed time that a node needs to load a deployment, however small. A node
	// loads one deployment at a time.
	loadOverheadSeconds = 0.2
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
	assignments := before.withReplicas(before.Replicas...).assignments()
	for i := range assignments {
		o := &assignments[i]
		if o.Node == s.Node && o.Incarnation == s.Incarnation && o.Device == s.Device && o.Stored == s.Stored && o.Storage == s.Storage && o.Compute == s.Compute && o.Kernels == s.Kernels && (len(o.Members) == len(s.Members) || !s.isIsland()) && !o.isIsland() && slices.Equal(o.devices(), s.devices()) && w.reportedFailure(before, o) == nil {
			blocks = max(blocks, min(o.First+o.Blocks, s.First+s.Blocks)-max(o.First, s.First))
		}
	}
	return blocks
}

// remainingLoad subtracts the loaded blocks from a stage's LoadBytes, and returns the seconds to load the rest.
func (w *reconciler) remainingLoad(in *inputs, s *Stage) (seconds float64) {
	part := 1 - float64(w.loadedBlocks(in.before, s))/float64(max(s.Blocks, 1))
	s.Forecast.LoadBytes = uint64(part * float64(s.Forecast.LoadBytes))
	return part * s.Forecast.Load
}

// loadSeconds returns the sum of the load times of all nodes of a plan.
func (w *reconciler) loadSeconds(p *Plan) (seconds float64) {
	for _, s := range p.assignments() {
		if rate := w.readRate(p, w.node[s.Node]); rate > 0 {
			seconds += float64(s.Forecast.LoadBytes) / rate
		}
	}
	return seconds
}

// addQueuedLoad adds a new plan's load time to the queue of each of its nodes.
func (w *reconciler) addQueuedLoad(p *Plan) {
	for _, s := range p.assignments() {
		if s.Forecast.LoadBytes > 0 {
			w.queuedLoad[s.Node] += loadOverheadSeconds + float64(s.Forecast.LoadBytes)/max(w.readRate(p, w.node[s.Node]), 1)
		}
	}
}

// queuedLoadSeconds returns how long a plan waits for its nodes to load other deployments first.
func (w *reconciler) queuedLoadSeconds(p *Plan) (seconds float64) {
	for _, s := range p.assignments() {
		seconds = max(seconds, w.queuedLoad[s.Node])
	}
	return seconds
}

// preferRepair compares the best plan with repairs, which keep the loaded stages and move only the blocks of
// lost nodes. It chooses by the load time plus the time of the next horizonSteps steps. If no repair is
// better, it returns best, problem and err unchanged.
func (w *reconciler) preferRepair(out *Plan, in *inputs, best *placement.Plan, problem placement.Problem, err error) (*placement.Plan, placement.Problem, error) {
	if in.before == nil || !in.before.isForSpec(in.spec) || in.keep != nil || in.alternates || in.spec.isManual() || len(in.spec.Pins) > 0 || err != nil && !Infeasible(err) {
		return best, problem, err
	}
	serves := len(w.intactStages(in.before)) > 0 && len(in.before.Pipelines()) > 1
	score := func(p *Plan) float64 {
		load := p.Forecast.Load
		if serves { // an intact pipeline is serving, and the new plan must not interrupt it
			if load = w.firstPipelineSeconds(p); load > loadOverheadSeconds {
				return math.Inf(1)
			}
		}
		return w.queuedLoadSeconds(p) + load + horizonSteps*p.Forecast.Step + totalLoadWeight*w.loadSeconds(p)
	}
	try := func(partition []placement.Stage, trial bool) (p Plan, t inputs, _ *placement.Plan, _ placement.Problem, _ error) {
		p, t = *out, *in
		t.withheld, t.partition, t.stored, t.isTrial, t.best = newWithheldByForm(), partition, in.before.Stages[0].Stored, trial, best
		plan, problem, err := w.placeWithinMemory(&p, &t)
		return p, t, plan, problem, err
	}
	if err == nil && w.queuedLoadSeconds(out) == 0 && !slices.ContainsFunc(in.before.Stages, func(s Stage) bool { return w.staleStage(in.before, &s) == (cause{}) }) {
		return best, problem, nil // no loaded stage could stay, and no other load is queued
	}
	var chosen []placement.Stage
	least := 0.0
	if err == nil {
		least = score(out)
	}
	partitions := w.pipelineRepairCandidates(out, in)
	if len(in.before.Pipelines()) == 1 {
		partitions = w.repairCandidates(in)
	}
	for _, partition := range partitions {
		p, _, _, _, tryErr := try(partition, true)
		if a, _ := w.partitionedLink(&p); tryErr != nil || a != nil {
			continue
		}
		if s := score(&p); chosen == nil && err != nil || s < least {
			chosen, least = partition, s
		}
	}
	if chosen == nil {
		return best, problem, err
	}
	p, t, plan, repaired, tryErr := try(chosen, false)
	if tryErr != nil {
		return best, problem, err
	}
	*out, *in = p, t
	return plan, repaired, nil
}

// repairCandidates returns partitions in which the loaded stages stay, and the gap between them
// goes to an unused node, to a neighbour, or to both.
func (w *reconciler) repairCandidates(in *inputs) (partitions [][]placement.Stage) {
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
		partitions = append(partitions, in.table.forecastPartition(all))
	}
	others := w.spareDevices(in, stages)
	if len(left)+len(right) == 0 { // nothing is loaded any more, so only the node with the shortest load queue can be better
		slices.SortStableFunc(others, func(a, b Stage) int { return cmp.Compare(w.queuedLoad[a.Node], w.queuedLoad[b.Node]) })
		others = others[:min(len(others), 1)]
	}
	for _, s := range others {
		s.First, s.Blocks = at, blocks
		add(slices.Concat(left, []Stage{s}, right)...)
	}
	if len(left)+len(right) == 0 {
		return partitions
	}
	for _, part := range []int{0, blocks / 2, blocks} { // the number of blocks that go to the left neighbour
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
	return partitions
}

// spareDevices returns the device with the most free memory on each node that a plan does not use, the largest first.
func (w *reconciler) spareDevices(in *inputs, used []Stage) (out []Stage) {
	freeBytes := map[string]uint64{}
	for i := range w.nodes {
		n := &w.nodes[i]
		if _, _, readable := w.readSource(in, n); !readable || w.nodeQuarantine(n) != nil || slices.ContainsFunc(used, func(s Stage) bool { return s.Node == n.ID && s.Incarnation == n.Incarnation }) {
			continue
		}
		use := w.usedByOthers(n.ID, in)
		best := ""
		for k := range n.Devices {
			d := &n.Devices[k]
			if in.spec.isLimitedOn(n) && in.spec.excludesDevice(n, d.Name) {
				continue
			}
			free := saturatingSub(n.memory(d), use.devices[d.Name])
			if !d.isDiscrete() {
				free = min(free, saturatingSub(n.hostMemory(), use.host))
			}
			if free > freeBytes[n.ID] || best == "" {
				best, freeBytes[n.ID] = d.Name, free
			}
		}
		if best != "" {
			out = append(out, Stage{Seat: Seat{Node: n.ID, Name: n.Name, Device: best}})
		}
	}
	slices.SortStableFunc(out, func(a, b Stage) int { return cmp.Compare(freeBytes[b.Node], freeBytes[a.Node]) })
	if !slices.ContainsFunc(used, func(s Stage) bool { return w.staleStage(in.before, &s) == (cause{}) }) {
		return out
	}
	return out[:min(len(out), maxSpareNodes)]
}

// forecastPartition converts a plan's stages to a partition, the input of placement.Forecast.
func (t *costTable) forecastPartition(stages []Stage) []placement.Stage {
	out := make([]placement.Stage, 0, len(stages))
	for i := range stages {
		s := &stages[i]
		st := placement.Stage{
			Node: placement.NodeID(s.Node), Name: s.Name, Device: s.Device, Devices: s.devices(), Degree: max(1, len(s.Ranks)),
			Pipeline: s.Pipeline, First: s.First, Blocks: s.Blocks, Slots: s.Slots,
			Head: i == 0 || stages[i-1].Pipeline != s.Pipeline, Tail: i == len(stages)-1 || stages[i+1].Pipeline != s.Pipeline,
		}
		if s.isIsland() {
			s.copyIslandRanks(&st)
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
