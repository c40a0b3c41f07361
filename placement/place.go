// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// Options select the optional results of [Place].
type Options struct {
	SkipLosses bool // leave Plan.IfLost empty, which saves one search per used node
}

// Place returns the plan that minimises the problem's objective.
//
// Its errors are *[ModelError], *[NodeError], *[ConstraintError], *[PinError], *[UnknownNodeError], [ErrNoNodes],
// *[TooLargeError], *[InfeasibleError] if no partition fits, and [Budget.Err].
func Place(p Problem, opt Options) (*Plan, error) {
	if err := cmp.Or(p.Budget.Err(), p.validate()); err != nil {
		return nil, err
	}
	s := newSolver(p)
	plan, err := s.solve()
	if err = cmp.Or(p.Budget.Err(), err); err != nil {
		return nil, err
	}
	s.complete(plan)
	if !opt.SkipLosses {
		plan.IfLost, err = s.losses(plan)
	}
	p.applyMinStep(plan)
	return plan, err
}

// solver is a problem with one search space for each block table.
type solver struct {
	problem   Problem
	nodes     []Node
	space     *searchSpace         // for micro-batches of one
	batches   map[int]*searchSpace // by micro-batch size
	limited   bool                 // the limit on nodes changed the plan
	perDevice *solver              // the problem with each device as a node, or nil if that cannot help
}

func newSolver(p Problem) *solver {
	s := newWhole(p)
	if apart, ok := s.space.perDevice(p); ok {
		s.perDevice = newWhole(apart)
	}
	return s
}

func newWhole(p Problem) *solver {
	nodes := sortedNodes(p.Nodes)
	for i := range nodes {
		nodes[i] = nodes[i].WithoutExcluded(p.Constraints.Exclude)
	}
	s := &solver{problem: p, nodes: nodes, batches: map[int]*searchSpace{}}
	s.space = newPricedSearchSpace(p, nodes, p.Model.folded(true))
	s.batches[1] = s.space
	if p.Objective.kind() == ObjectiveBatch {
		for _, b := range p.Batches {
			if b.Size > 1 && p.Objective.size()%b.Size == 0 {
				s.batches[b.Size] = newSearchSpace(p, nodes, b.Model.folded(true))
			}
		}
	}
	return s
}

// withoutNode returns the solver after the loss of one node.
func (s *solver) withoutNode(node int) *solver {
	out := s.narrowed(func(f *searchSpace) *searchSpace { return f.withoutNode(node) })
	if s.perDevice != nil {
		lost := s.perDevice.nodesOfMachine(s.nodes[node].ID)
		out.perDevice = s.perDevice.narrowed(func(f *searchSpace) *searchSpace {
			for _, i := range lost {
				f = f.withoutNode(i)
			}
			return f
		})
	}
	return out
}

func (s *solver) narrowed(change func(*searchSpace) *searchSpace) *solver {
	out := &solver{problem: s.problem, nodes: s.nodes, batches: map[int]*searchSpace{}}
	for size, f := range s.batches {
		out.batches[size] = change(f)
	}
	out.space = out.batches[1]
	return out
}

// candidate is a plan with its objective value and a lower bound on all plans of its kind.
type candidate struct {
	pipes []*priced
	worth objectiveValue
	bound float64
}

// better reports whether c takes less time than o, or the same time with fewer stages.
func (c *candidate) better(o *candidate) bool {
	if o == nil || c == nil {
		return c != nil
	}
	if math.Abs(c.worth.seconds-o.worth.seconds) > 1e-12*o.worth.seconds {
		return c.worth.seconds < o.worth.seconds
	}
	return c.stages() < o.stages()
}

func (c *candidate) stages() int {
	n := 0
	for _, p := range c.pipes {
		n += len(p.stages)
	}
	return n
}

func (s *solver) solve() (*Plan, error) {
	if s.problem.Constraints.Allocation != nil {
		return s.allocated()
	}
	if len(s.problem.Constraints.Pins) > 0 {
		return s.pinned()
	}
	best, err := s.best()
	if err != nil {
		return nil, err
	}
	if best == nil {
		return nil, s.space.infeasible()
	}
	plan := s.space.compose(best.pipes, best.worth)
	plan.Certificate = certify(plan.StepSeconds, best.bound)
	return plan, nil
}

// bestOfAllKinds returns the best plan of any kind, or nil if nothing fits. If one numerics class is required,
// it tries each class.
func (s *solver) bestOfAllKinds() (*candidate, error) {
	if s.problem.Constraints.Numerics != NumericsOne {
		return s.overall()
	}
	var best *candidate
	bound := math.Inf(1)
	for _, c := range s.classes() {
		of := s.narrowed(func(f *searchSpace) *searchSpace { return f.withinClass(c) })
		found, err := of.overall()
		s.limited = s.limited || of.limited
		if err != nil {
			return nil, err
		}
		if found == nil {
			continue
		}
		bound = min(bound, found.bound)
		if found.better(best) {
			best = found
		}
	}
	if best != nil {
		best.bound = bound
	}
	return best, nil
}

// withinClass returns the search space whose engines all have one numerics class. A node without such an engine
// may still be part of an island.
func (f *searchSpace) withinClass(numerics string) *searchSpace {
	g := *f
	g.onlyClass = numerics
	return &g
}

// classes returns the sorted numerics classes of the usable nodes' engines.
func (s *solver) classes() []string {
	var out []string
	for _, i := range s.space.usableNodes() {
		for _, w := range s.space.table(i, s.space.model.maxBoundary()).configs {
			for _, e := range w.engines {
				out = append(out, e.class)
			}
		}
	}
	for g, list := range s.space.islandMembers() {
		for _, w := range s.space.islandConfigs(s.problem.Groups[g], list) {
			out = append(out, w.engines[0].class)
		}
	}
	if s.problem.Constraints.allowsSeqParallel() {
		for _, f := range s.batches {
			for _, t := range f.findGroups().groups {
				out = append(out, t.class)
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// overall returns the best plan with one pipeline or, if they are allowed and can help, with several.
func (s *solver) overall() (*candidate, error) {
	if s.prefersMultiPipeline() {
		return s.multiPipelineFirst()
	}
	one, err := s.bestSinglePipeline(0)
	if err != nil {
		return nil, err
	}
	limit := s.problem.Constraints.MaxPipelines
	if one == nil || limit == 1 || s.problem.Objective.kind() == ObjectiveLatency {
		return one, nil
	}
	many, bound, err := s.bestMultiPipeline()
	if err != nil {
		return nil, err
	}
	best := one
	if many.better(one) {
		best = many
	}
	best.bound = min(one.bound, bound)
	return best, nil
}

// prefersMultiPipeline reports whether there are so many nodes that several pipelines are likely to beat one.
func (s *solver) prefersMultiPipeline() bool {
	return s.problem.Constraints.MaxPipelines != 1 && s.problem.Objective.kind() != ObjectiveLatency && len(s.space.usableNodes()) > fewNodes
}

// multiPipelineFirst is like overall, but searches several pipelines first and uses their value to prune the
// search for one.
func (s *solver) multiPipelineFirst() (*candidate, error) {
	many, bound, err := s.bestMultiPipeline()
	if err != nil {
		return nil, err
	}
	beat := 0.0
	if many != nil {
		if beat = many.worth.seconds; s.problem.Objective.kind() == ObjectiveThroughput && slices.Min(s.space.minBlockSeconds()) >= beat {
			many.bound = min(bound, beat) // no stage of a single pipeline is that fast
			return many, nil
		}
	}
	one, err := s.bestSinglePipeline(beat)
	if err != nil || many == nil && one == nil {
		return nil, err
	}
	best := one
	if many.better(one) {
		best = many
	}
	if one != nil {
		bound = min(bound, one.bound)
	}
	best.bound = min(bound, best.worth.seconds)
	return best, nil
}

// modes returns the single-pipeline objectives to try. A batch has one for each micro-batch size.
func (s *solver) modes() []mode {
	switch o := s.problem.Objective; o.kind() {
	case ObjectivePair:
		return []mode{{weight: 1}}
	case ObjectiveThroughput:
		return []mode{{busiest: true}}
	case ObjectiveBatch:
		var out []mode
		for size := range s.batches {
			out = append(out, mode{weight: float64(o.size()/size - 1), micro: size})
		}
		slices.SortFunc(out, func(a, b mode) int { return cmp.Compare(a.micro, b.micro) })
		return out
	default:
		return []mode{{}}
	}
}

// bestSinglePipeline returns the best plan with one pipeline. If beat is positive, a plan that is not faster
// than beat may be omitted.
func (s *solver) bestSinglePipeline(beat float64) (*candidate, error) {
	var best *candidate
	bound := math.Inf(1)
	for _, m := range s.modes() {
		f := s.batches[max(m.micro, 1)]
		if best != nil && (beat == 0 || best.worth.seconds < beat) {
			beat = best.worth.seconds
		}
		if beat > 0 {
			if m.beat = beat; !s.problem.Constraints.allowsSeqParallel() && f.minTotalSeconds() >= m.ceiling() {
				continue
			}
		}
		list, lower, err := f.pipeline(m)
		s.limited = s.limited || f.bound
		if err != nil {
			return nil, err
		}
		if list == nil {
			continue
		}
		p := f.mustPrice(list)
		bound = min(bound, lower)
		if c := (&candidate{pipes: []*priced{p}, worth: pipelineValue(p, m)}); c.better(best) {
			best = c
		}
	}
	if best != nil {
		best.bound = bound
	}
	return best, nil
}

// minTotalSeconds returns a lower bound on any pipeline's total time: every block runs on its fastest engine.
// It needs no table.
func (f *searchSpace) minTotalSeconds() float64 {
	var minimum [2]float64
	minimum[0], minimum[1] = math.Inf(1), math.Inf(1)
	take := func(ways []nodeConfig) {
		for _, w := range ways {
			for _, e := range w.engines {
				minimum[0], minimum[1] = min(minimum[0], e.runs[0].compute), min(minimum[1], e.runs[1].compute)
			}
		}
	}
	for i := range f.nodes {
		if (f.barred[i].Kind == "" || f.barred[i].Kind == ReasonMemory) && !f.lostNodes[i] {
			take(f.nodeConfigs(i, 0))
		}
	}
	islands := map[int][]int{}
	for i := range f.nodes {
		if g, ok := f.islands[i]; ok && !f.lostNodes[i] {
			islands[g] = append(islands[g], i)
		}
	}
	for g, list := range islands {
		take(f.islandConfigs(f.problem.Groups[g], list))
	}
	if f.model.fold != nil {
		return 0
	}
	s := shapeOf(f.model)
	t := float64(s.n2) * minimum[1]
	if s.n1 > 0 {
		t += float64(s.n1) * minimum[0]
	}
	return t * (1 - proof)
}

func (f *searchSpace) mustPrice(list []stagePart) *priced {
	p, misfit := f.price(list)
	if misfit != nil {
		panic("placement: the search chose a stage that does not fit: " + misfit.Name)
	}
	return p
}

// certify compares a step time with a lower bound. A relative difference of up to 1e-9 counts as rounding.
func certify(step, bound float64) Certificate {
	if step-bound <= 1e-9*step {
		return Certificate{Optimal: true, LowerBound: math.Min(step, bound)}
	}
	return Certificate{LowerBound: bound, Gap: (step - bound) / step}
}

// complete adds the notes, the digest, the one-node baseline and the unused nodes to a plan.
func (s *solver) complete(plan *Plan) {
	plan.Notes = append(plan.Notes, s.problem.strayExcludes(s.nodes)...)
	if slices.ContainsFunc(plan.Stages, func(s Stage) bool { return len(s.Island) > len(s.Assignments) }) {
		plan.Notes = append(plan.Notes, "this plan shares weights over the machines of an island: give each of their agents the label island=NAME (agent.labels), so that a deployment may do the same")
	}
	plan.InputDigest = s.problem.Digest()
	plan.Single = s.bestOnOneNode()
	plan.Unused = s.unused(plan)
	plan.SplitsRestricted = s.problem.narrowed()
}

// bestOnOneNode returns the best plan on one node, ignoring pins.
func (s *solver) bestOnOneNode() Single {
	best := Single{}
	classes := []string{""}
	if s.problem.Constraints.Numerics == NumericsOne {
		classes = s.classes()
	}
	for _, m := range s.modes() {
		for _, c := range classes {
			s.improveOnOneNode(m, c, &best)
		}
	}
	if p := s.problem; !best.Fits && p.Constraints.requiresTensorParallel() { // a single device cannot form a group
		layered(&p)
		return newWhole(p).bestOnOneNode()
	}
	return best
}

// improveOnOneNode improves the best one-node plan with engines of one numerics class, or of any class if it is
// empty.
func (s *solver) improveOnOneNode(m mode, numerics string, best *Single) {
	f := s.batches[max(m.micro, 1)].withinClass(numerics)
	if best.Fits && !m.busiest && f.minTotalSeconds() >= best.StepSeconds { // the bound applies to the total time, not the bottleneck
		return
	}
	shape := shapeOf(f.model)
	for _, i := range f.usableNodes() {
		t := f.table(i, f.model.maxBoundary())
		for _, o := range t.parts.at(first|last, shape.cells()-1) {
			v := m.of(o.s+endpointHops(f.model, f.endpointLinks[i], first|last), o.x)
			if best.Fits && v >= best.StepSeconds {
				continue
			}
			*best = Single{Fits: true, Node: f.nodes[i].ID, Name: f.nodes[i].Label(), StepSeconds: v}
			for _, st := range t.configs[o.config].stages(first|last, shape.n1, shape.n2, o.x) {
				best.Peak = max(best.Peak, st.cost.peak)
			}
		}
	}
}

// unused returns the nodes outside the plan with their reasons, sorted by id.
func (s *solver) unused(plan *Plan) []Unused {
	used := plan.nodes()
	var out []Unused
	for i, n := range s.nodes {
		if slices.Contains(used, n.ID) {
			continue
		}
		r := s.space.barred[i]
		switch {
		case r.Kind == ReasonMemory && s.problem.Constraints.requiresTensorParallel() && s.space.lacksTensorGroup(i):
			r = Reason{ReasonSplit, "it has nobody to share weights with"}
		case r.Kind != "":
		case plan.Forced:
			r = Reason{ReasonPinned, "the pins give it no blocks"}
			if plan.ManuallyAllocated {
				r.Detail = "the allocation keeps to another node"
			}
		case s.limited:
			r = Reason{ReasonMaxNodes, fmt.Sprintf("with more than %d nodes it could be faster", s.problem.Constraints.MaxNodes)}
		case s.problem.Constraints.Numerics == NumericsOne && !s.hasClass(i, plan):
			r = Reason{ReasonNumerics, "it has no device of class " + plan.Stages[0].Class}
		default:
			r = Reason{ReasonSlower, "no plan with it has a faster step"}
		}
		out = append(out, Unused{n.ID, n.Label(), r})
	}
	return out
}

func (s *solver) hasClass(i int, plan *Plan) bool {
	for _, w := range s.space.table(i, s.space.model.maxBoundary()).configs {
		if w.engines[0].class == plan.Stages[0].Class {
			return true
		}
	}
	return false
}

// nodes returns the ids of all nodes that compute in the plan, in order and without duplicates.
func (p *Plan) nodes() []NodeID {
	var out []NodeID
	for _, s := range p.Stages {
		for _, id := range s.nodes() {
			if !slices.Contains(out, id) {
				out = append(out, id)
			}
		}
	}
	return out
}

func (s *Stage) nodes() []NodeID {
	if len(s.Members) > 0 {
		var out []NodeID
		for _, m := range s.Members {
			out = append(out, m.Node)
		}
		return out
	}
	if len(s.Island) > 0 {
		return s.Island
	}
	return []NodeID{s.Node}
}

// losses returns the effect of losing each used node, in pipeline order.
func (s *solver) losses(plan *Plan) ([]Loss, error) {
	var out []Loss
	known := map[string]Loss{}
	for _, id := range plan.nodes() {
		at := indexOf(s.nodes, id)
		key := s.space.equivalenceKey(at)
		if l, ok := known[key]; ok && !plan.Forced { // equivalent nodes have the same effect
			l.Node, l.Name = id, s.nodes[at].Label()
			out = append(out, l)
			continue
		}
		l := Loss{Node: id, Name: s.nodes[at].Label()}
		if plan.Forced {
			l.Why = plan.heldBy(id) + " pinned to it"
			if plan.ManuallyAllocated {
				l.Why = "the allocation names it"
			}
			out = append(out, l)
			continue
		}
		g := s.withoutNode(at)
		rest, err := g.best()
		if err != nil {
			return nil, err
		}
		if rest != nil {
			l.Continues, l.StepSeconds = true, rest.worth.seconds
		} else {
			g.space.explainShort(&l)
		}
		known[key] = l
		out = append(out, l)
	}
	return out, nil
}

// equivalenceKey is equal for nodes that differ only in their ids, as far as the search can tell.
func (f *searchSpace) equivalenceKey(i int) string {
	if len(f.pairs) > 0 {
		return string(f.nodes[i].ID)
	}
	n := &f.nodes[i]
	rack, racked := f.rackOf(i)
	island, fabric := f.islands[i]
	return fmt.Sprint(f.keys[i], n.Link, n.HasClient, n.Lend, n.Load, n.Member, n.AllowsPerDevice, n.ShardRAM, rack, racked, island, fabric)
}

// heldBy names the blocks of a node's stages, as in "blocks 0-3 are".
func (p *Plan) heldBy(id NodeID) string {
	var spans []string
	for _, s := range p.Stages {
		if slices.Contains(s.nodes(), id) {
			spans = append(spans, fmt.Sprintf("%d-%d", s.First, s.First+s.Blocks-1))
		}
	}
	return "blocks " + strings.Join(spans, " and ") + " are"
}
