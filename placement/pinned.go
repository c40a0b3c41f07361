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

// pinned prices the partition that the pins dictate. Each node uses its best configuration for the objective.
func (s *solver) pinned() (*Plan, error) {
	cuts, err := s.problem.resolvePins(s.nodes)
	if err != nil {
		return nil, err
	}
	for i, c := range cuts {
		if r := s.space.barred[c.node]; r.Kind != "" && r.Kind != ReasonMemory {
			return nil, &PinError{Pins: []string{s.problem.Constraints.Pins[i].String()}, Problem: "the node cannot be used: " + r.String(), Unusable: r.Kind}
		}
	}
	return s.forced(func(f *searchSpace, m mode) ([]stagePart, *Stage) { return f.cutParts(cuts, m) })
}

// Pinner prices many sets of pins for one problem. Unlike [Place], it builds the tables of the nodes only once.
type Pinner struct{ solver *solver }

// NewPinner prepares a problem, and ignores its pins and its allocation. Its errors are those of [Place].
func NewPinner(p Problem) (*Pinner, error) {
	p.Constraints.Pins = nil
	p.Constraints.Allocation = nil
	if err := cmp.Or(p.Budget.Err(), p.validate()); err != nil {
		return nil, err
	}
	return &Pinner{newWhole(p)}, nil
}

// Place returns the stages and times that [Place] gives for these pins. It leaves out the comparison with one node,
// the unused nodes, the losses and the digest.
func (p *Pinner) Place(pins []Pin) (*Plan, error) {
	s := p.solver
	s.problem.Constraints.Pins = pins
	plan, err := s.pinned()
	if err != nil {
		return nil, err
	}
	s.problem.applyMinStep(plan)
	return plan, nil
}

// forced returns the best plan for a given pipeline over all modes of the objective.
func (s *solver) forced(lay func(*searchSpace, mode) ([]stagePart, *Stage)) (*Plan, error) {
	var best *candidate
	var from *searchSpace
	var misfit *Stage
	for _, m := range s.modes() {
		f := s.batches[max(m.micro, 1)]
		list, bad := lay(f, m)
		if bad == nil {
			var p *priced
			if p, bad = f.price(list); bad == nil {
				if c := (&candidate{pipes: []*priced{p}, worth: pipelineValue(p, m)}); c.better(best) {
					best, from = c, f
				}
			}
		}
		if bad != nil && misfit == nil {
			misfit = bad
		}
	}
	if best == nil {
		err := &StageTooLargeError{Label: s.problem.label(), Stage: *misfit}
		if s.problem.Constraints.Allocation != nil {
			err.Advice = "offload more of its blocks"
		}
		return nil, err
	}
	plan := from.compose(best.pipes, best.worth)
	plan.Forced = true
	plan.Certificate = Certificate{Optimal: true, LowerBound: plan.StepSeconds}
	return plan, nil
}

// cutParts chooses the configurations for given blocks on given nodes. For each limit on the bottleneck, every
// node takes its fastest configuration, and the best limit wins. If a stage does not fit, cutParts returns the
// first such stage.
func (f *searchSpace) cutParts(cuts []cut, m mode) ([]stagePart, *Stage) {
	s := shapeOf(f.model)
	at := 0
	limits := []float64{math.Inf(1)}
	var roles []role
	for i, c := range cuts {
		r := roleAt(i, len(cuts))
		roles = append(roles, r)
		x, y := s.region(c.blocks)
		options := f.table(c.node, f.model.maxBoundary()).parts.at(r, x*s.width()+y)
		if len(options) == 0 {
			return nil, f.misfit(c, r, at)
		}
		for _, o := range options {
			limits = append(limits, o.x)
		}
		at += x + y
	}
	slices.Sort(limits)
	var best []stagePart
	value := math.Inf(1)
	for _, limit := range slices.Compact(limits) {
		var list []stagePart
		for i, c := range cuts {
			x, y := s.region(c.blocks)
			options := f.table(c.node, f.model.maxBoundary()).parts.at(roles[i], x*s.width()+y)
			k := slices.IndexFunc(options, func(o option) bool { return o.x <= limit })
			if k < 0 {
				list = nil
				break
			}
			for _, st := range f.nodeConfigs(c.node, f.model.maxBoundary())[options[k].config].stages(roles[i], x, y, options[k].x) {
				list = append(list, stagePart{st.engine, st.x, st.y})
			}
		}
		if list == nil {
			continue
		}
		if p, misfit := f.price(list); misfit == nil && m.of(p.s, p.x) < value {
			best, value = list, m.of(p.s, p.x)
		}
	}
	return best, nil
}

// cell returns the table index of the blocks in [from, to).
func (s shape) cell(from, to int) int {
	x := min(to, s.n1) - min(from, s.n1)
	return x*s.width() + to - from - x
}

// region converts numbers of blocks per run to x blocks of region 1 and y of region 2.
func (s shape) region(blocks [2]int) (x, y int) {
	if s.n1 == 0 {
		return 0, blocks[0]
	}
	return blocks[0], blocks[1]
}

// misfit returns the stage of c on the engine of its node that lacks the least memory for it.
func (f *searchSpace) misfit(c cut, r role, at int) *Stage {
	x, y := shapeOf(f.model).region(c.blocks)
	var worst *Stage
	for _, w := range f.nodeConfigs(c.node, f.model.maxBoundary()) {
		if len(w.engines) > 1 {
			continue
		}
		p := stagePart{w.engines[0], x, y}
		cost, _ := p.engine.price(x, y, r)
		st := f.stage(p, cost, at, r)
		if worst == nil || st.Peak-st.Available < worst.Peak-worst.Available {
			worst = &st
		}
	}
	return worst
}

// allocated prices one stage on one node with the user's assignment.
func (s *solver) allocated() (*Plan, error) {
	a := s.problem.Constraints.Allocation
	i, err := lookup(s.nodes, "allocation", a.Node)
	if err != nil {
		return nil, err
	}
	if r := s.space.barred[i]; r.Kind != "" && r.Kind != ReasonMemory {
		return nil, &PinError{Pins: []string{a.Node}, Problem: "the node cannot be used: " + r.String(), Unusable: r.Kind}
	}
	if err := a.check(s.nodes[i], s.problem.Model); err != nil {
		return nil, err
	}
	if err := s.space.lenders(a); err != nil {
		return nil, err
	}
	if h := s.space.manualEngine(i, a).manual; h.fault != "" {
		return nil, &ConstraintError{fmt.Sprintf("allocation: nothing can be copied from %s to %s of node %s (no rate is known); name another device, or give its host_to_device or peer rate", h.fault, a.Compute, s.nodes[i].Label())}
	} else if h.full != "" {
		return nil, &ConstraintError{fmt.Sprintf("allocation: %s of node %s would hold %s and has %s; give it fewer blocks", h.full, s.nodes[i].Label(), h.need, h.has)}
	}
	plan, err := s.forced(func(f *searchSpace, _ mode) ([]stagePart, *Stage) {
		shape := shapeOf(f.model)
		return []stagePart{{f.manualEngine(i, a), shape.n1, shape.n2}}, nil
	})
	if err != nil {
		return nil, err
	}
	plan.ManuallyAllocated = true
	return plan, nil
}

// check returns an error if the allocation does not match the node's devices or the model's blocks.
func (a *Allocation) check(n Node, m Model) error {
	known := func(id string) bool {
		return slices.ContainsFunc(n.Devices, func(d Device) bool { return d.ID == id })
	}
	var names []string
	for _, d := range n.Devices {
		names = append(names, d.ID)
	}
	next := 0
	if !known(a.Compute) {
		return &ConstraintError{fmt.Sprintf("allocation: node %s has no device %s (it has %s)", n.Label(), a.Compute, strings.Join(names, ", "))}
	}
	for _, s := range a.Spans {
		if _, remote := s.lender(); s.Device != "cpu" && !remote && !known(s.Device) {
			return &ConstraintError{fmt.Sprintf("allocation: node %s has no device %s (it has %s)", n.Label(), s.Device, strings.Join(names, ", "))}
		}
		if s.First != next || s.Blocks < 1 {
			return &ConstraintError{fmt.Sprintf("allocation: blocks from %d are expected, the next span has %d from %d", next, s.Blocks, s.First)}
		}
		next += s.Blocks
	}
	if next != m.Blocks() {
		return &ConstraintError{fmt.Sprintf("allocation: it places %d blocks and model %s has %d", next, m.Name, m.Blocks())}
	}
	return nil
}

// lender returns the node whose RAM holds the span, or false if the span is stored on its own node.
func (s Span) lender() (node string, ok bool) { return strings.CutSuffix(s.Device, "/cpu") }

// lenders checks that the other nodes that an allocation names can lend their RAM.
func (f *searchSpace) lenders(a *Allocation) error {
	for _, s := range a.Spans {
		name, ok := s.lender()
		if !ok {
			continue
		}
		i, err := lookup(f.nodes, "allocation", name)
		if err != nil {
			return err
		}
		n := &f.nodes[i]
		switch {
		case !f.canLend(i):
			return &PinError{Pins: []string{s.Device}, Problem: "the node cannot be used: " + f.barred[i].String(), Unusable: f.barred[i].Kind}
		case n.Lend == 0:
			return &ConstraintError{fmt.Sprintf("allocation: node %s lends no memory; start its agent with a larger --donate, or name another device", n.Label())}
		}
	}
	return nil
}

// remoteSource returns another node's RAM as an offload tier of a device.
func (f *searchSpace) remoteSource(n *Node, d *Device, name string) (source, bool) {
	i, ok := find(f.nodes, name)
	if !ok || f.nodes[i].ID == n.ID {
		return source{}, false
	}
	o := &f.nodes[i]
	rate := min(o.Link.BytesPerSecond, n.Link.BytesPerSecond)
	if d.Kind == KindGPU {
		rate = min(rate, d.HostToDevice)
	}
	return source{kind: TierRemote, where: o.Label(), capacity: o.Lend, rate: rate}, rate > 0
}

// manualEngine returns the compute device with the user's allocation instead of the solver's.
func (f *searchSpace) manualEngine(i int, a *Allocation) *engine {
	n := &f.nodes[i]
	var d *Device
	for k := range n.Devices {
		if n.Devices[k].ID == a.Compute {
			d = &n.Devices[k]
		}
	}
	e := f.singleDevice(i, d)
	h, used := &manualAllocation{}, map[string]Bytes{}
	for _, s := range a.Spans {
		blocks := f.model.split(s.First, s.Blocks)
		x, y := shapeOf(f.model).region(blocks)
		if s.Device == a.Compute || s.Device == "cpu" && d.UnifiedMemory {
			continue
		}
		h.streamed[0] += x
		h.streamed[1] += y
		bytes, largest := Bytes(x)*e.runs[0].weights+Bytes(y)*e.runs[1].weights, e.ringBytes(1, x, y)
		if e.fold != nil {
			bytes, largest = e.bytes(e.fold.within(s.First, s.Blocks))
		}
		h.bytes, h.largest = h.bytes+bytes, max(h.largest, largest)
		var src source
		name, ok := s.lender()
		if ok {
			src, ok = f.remoteSource(n, d, name)
		} else if at := slices.IndexFunc(e.sources, func(q source) bool { return q.where == s.Device }); at >= 0 {
			src, ok = e.sources[at], true
		}
		if !ok {
			h.fault = s.Device
			continue
		}
		if used[src.where] += bytes; used[src.where] > src.capacity {
			h.full, h.need, h.has = s.Device, used[src.where], src.capacity
		}
		seconds := src.seconds(used[src.where]-bytes, bytes)
		h.stream += seconds
		h.rest = joined(h.rest, OffloadedRange{First: s.First, Blocks: s.Blocks, Kind: src.kind, Where: src.where})
		h.tiers = append(h.tiers, Tier{Kind: src.kind, Where: src.where, Blocks: s.Blocks, Bytes: bytes, Seconds: seconds})
	}
	e.manual = h
	return e
}

// manualAllocation is an assignment of blocks to devices that the user wrote.
type manualAllocation struct {
	streamed  [2]int
	bytes     Bytes // weights of the offloaded blocks
	largest   Bytes // weights of the largest such block
	stream    float64
	tiers     []Tier
	rest      []OffloadedRange
	fault     string // a device from which nothing can be streamed
	full      string // a device that is too small
	need, has Bytes
}

// priceManual is [engine.price] for a manual allocation.
func (e *engine) priceManual(c stageCost) (stageCost, bool) {
	h := e.manual
	best, ok := c, false
	for ring := 2; ring >= 1; ring-- {
		t := c
		t.ring, t.streamed, t.bytes, t.stream = ring, h.streamed, h.bytes, h.stream
		if h.streamed == [2]int{} {
			t.ring = 0
		}
		t.weights -= h.bytes
		t.peak += Bytes(t.ring)*h.largest - h.bytes
		if t.stall = h.stream; ring == 2 {
			t.stall = max(0, h.stream-(c.compute+c.expansion))
		}
		if t.peak > e.available || h.fault != "" || h.full != "" {
			if ring == 1 && !ok {
				best = t
			}
			continue
		}
		if !ok || t.total() < best.total() {
			best, ok = t, true
		}
	}
	return best, ok
}
