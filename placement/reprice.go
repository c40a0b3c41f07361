// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"slices"
	"strconv"
)

// Digest returns the SHA-256 of the inputs, as 64 hexadecimal digits. It does not depend on the order of nodes,
// rates and excludes. It changes with any value that a plan depends on.
func (p Problem) Digest() string {
	d := digester{sha256.New()}
	d.add("placement/2", p.Deployment)
	d.model(p.Model)
	batches := slices.Clone(p.Batches)
	slices.SortStableFunc(batches, func(a, b Batch) int { return cmp.Compare(a.Size, b.Size) })
	d.ints(int64(len(batches)))
	for _, b := range batches {
		d.ints(int64(b.Size))
		d.model(b.Model)
	}
	c := p.Constraints
	d.add(string(p.Objective.kind()), c.numerics(), c.fit())
	d.ints(int64(p.Objective.size()), int64(c.MaxNodes), int64(c.slots()), int64(c.inFlight()), int64(len(c.Pins)))
	d.ints(int64(c.MaxPipelines), int64(c.Reserve), int64(c.MaxDegree))
	if c.allowsSeqParallel() || c.requiresTensorParallel() {
		d.add("split", string(c.Split), string(c.Exchange))
	}
	if c.BitIdentical {
		d.add("same rows")
	}
	if c.KV != "" {
		d.add("K and V", c.KV)
	}
	if a := c.Allocation; a != nil {
		d.add(a.Node, a.Compute)
		for _, s := range a.Spans {
			d.add(s.Device)
			d.ints(int64(s.First), int64(s.Blocks))
		}
	}
	for _, pin := range c.Pins {
		d.add(pin.String())
	}
	exclude := slices.Clone(c.Exclude)
	slices.Sort(exclude)
	d.add(slices.Compact(exclude)...)
	for _, n := range sortedNodes(p.Nodes) {
		d.node(n)
	}
	d.links(p)
	return hex.EncodeToString(d.h.Sum(nil))
}

func (c Constraints) numerics() string { return cmp.Or(string(c.Numerics), string(NumericsAny)) }

func (c Constraints) fit() string { return cmp.Or(string(c.Fit), string(FitFallback)) }

func (d digester) model(m Model) {
	d.add(m.Name, string(m.ComputeDType), string(m.StoredDType))
	d.ints(int64(m.Vec), int64(m.Input), int64(m.Output), int64(len(m.Runs)), int64(m.Heads))
	if m.MinorTokenFraction > 0 {
		d.floats(m.MinorTokenFraction)
	}
	if m.MinStep > 0 {
		d.add("min step")
		d.floats(m.MinStep)
	}
	if m.isCoded() {
		d.add("coded state")
		d.ints(int64(m.Coded.Bits), int64(m.Coded.Tiles), int64(m.Coded.MaxChunks))
	}
	if m.Shards != (ShardCost{}) {
		d.add("shards")
		d.ints(int64(m.Shards.Fixed), int64(m.Shards.Tokens), int64(m.Shards.Window))
	}
	d.floats(m.Tokens)
	d.cost(m.Head)
	d.cost(m.Tail)
	for _, r := range m.Runs {
		d.add(r.Name)
		d.ints(int64(r.Count), int64(r.Boundary))
		d.cost(r.Block)
	}
}

func (d digester) links(p Problem) {
	links := slices.Clone(p.Links)
	slices.SortStableFunc(links, func(a, b PeerLink) int { return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To)) })
	d.ints(int64(len(links)))
	for _, l := range links {
		d.add(string(l.From), string(l.To))
		d.floats(l.BytesPerSecond, l.Latency)
	}
	groups := slices.Clone(p.Groups)
	slices.SortStableFunc(groups, func(a, b Group) int { return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name)) })
	d.ints(int64(len(groups)))
	for _, g := range groups {
		d.add(g.Name, string(g.Kind))
		d.floats(g.BytesPerSecond, g.Latency)
		nodes := slices.Clone(g.Nodes)
		slices.Sort(nodes)
		for _, n := range nodes {
			d.add(string(n))
		}
	}
}

type digester struct{ h hash.Hash }

func (d digester) add(texts ...string) {
	for _, t := range append([]string{strconv.Itoa(len(texts))}, texts...) {
		_, _ = d.h.Write([]byte(strconv.Itoa(len(t)) + ":" + t))
	}
}

func (d digester) ints(values ...int64) {
	for _, v := range values {
		d.add(strconv.FormatInt(v, 10))
	}
}

func (d digester) floats(values ...float64) {
	for _, v := range values {
		d.add(strconv.FormatFloat(v, 'x', -1, 64))
	}
}

func (d digester) cost(c Cost) {
	d.ints(int64(c.Weights), int64(c.Staging), int64(c.DequantiseBytes), int64(c.Elementwise), int64(c.Scratch), int64(c.Collective))
	d.floats(c.Linear, c.Attention)
	if c.KeyValue > 0 {
		d.ints(int64(c.Query), int64(c.KeyValue))
	}
	if c.Coded != (CodedCost{}) {
		d.add("coded")
		d.ints(int64(c.Coded.Codes), int64(c.Coded.State), int64(c.Coded.Elementwise))
		d.floats(c.Coded.Linear)
	}
	if c.Issue > 0 {
		d.add("issue")
		d.floats(c.Issue)
	}
	if c.Repeated > 0 {
		d.add("repeated")
		d.ints(int64(c.Repeated))
	}
	if c.Cache > 0 {
		d.add("cache")
		d.ints(int64(c.Cache))
	}
	if c.MinorWeights > 0 {
		d.add("spare")
		d.ints(int64(c.MinorWeights))
	}
}

func (d digester) node(n Node) {
	d.add(string(n.ID), n.Name, strconv.FormatBool(n.HasModel), string(n.Rejected.Kind), n.Rejected.Detail)
	d.floats(n.Link.BytesPerSecond, n.Link.Latency, n.Load, n.Disk, n.HostBus, n.PeerLatency)
	d.add(string(n.Link.Source))
	d.ints(int64(n.RAM), int64(n.Lend))
	if n.PageableRAM > 0 {
		d.add("pageable")
		d.ints(int64(n.PageableRAM))
		for _, v := range n.Devices {
			d.floats(v.PageableToDevice)
		}
	}
	if n.Member {
		d.add("member")
	}
	if n.HasClient {
		d.add("client")
	}
	if n.AllowsPerDevice {
		d.add("cards")
	}
	if n.ShardRAM > 0 {
		d.add("shard RAM")
		d.ints(int64(n.ShardRAM))
	}
	if n.Ranks != RanksIdentical {
		d.add("ranks", string(n.Ranks))
	}
	d.ints(int64(len(n.Devices)))
	for _, v := range n.Devices {
		d.add(v.ID, string(v.Kind), strconv.FormatBool(v.Overlap), v.Model, v.Class, string(v.Source))
		if v.UnifiedMemory {
			d.add("in RAM")
		}
		if v.MultipliesQuantised {
			d.add("in codes")
		}
		if v.BatchInvariant {
			d.add("any rows")
		}
		d.floats(v.HostToDevice, v.Peer, v.Spread)
		d.ints(int64(v.Allocatable), int64(v.Reserve), int64(len(v.Rates)))
		d.floats(v.DequantiseRate, v.Memory)
		rates := slices.Clone(v.Rates)
		slices.SortStableFunc(rates, func(a, b Rate) int { return cmp.Or(cmp.Compare(a.DType, b.DType), cmp.Compare(a.Tokens, b.Tokens)) })
		for _, r := range rates {
			d.add(string(r.DType))
			d.floats(r.Linear, r.Attention, r.Tokens)
		}
	}
}

// Equal reports whether both problems have the same inputs.
func (p Problem) Equal(o Problem) bool { return p.Digest() == o.Digest() }

// PartitionError reports why given stages are not a valid plan for a problem.
type PartitionError struct{ Problem string }

func (e *PartitionError) Error() string { return "cut: " + e.Problem }

// Reprice forecasts existing stages under new inputs, without searching. It keeps each stage's pipeline, node,
// devices and blocks, and honours the constraints. It returns the errors of [Place], *[PartitionError] and
// *[StageTooLargeError].
func Reprice(p Problem, stages []Stage) (*Plan, error) {
	plan, err := repriceStages(p, stages)
	if err == nil {
		p.applyMinStep(plan)
	}
	return plan, err
}

func repriceStages(p Problem, stages []Stage) (*Plan, error) {
	if err := p.validate(); err != nil {
		return nil, err
	}
	s := newSolver(p)
	if p.Constraints.Allocation != nil {
		plan, err := s.allocated()
		if err == nil {
			plan.InputDigest = p.Digest()
		}
		return plan, err
	}
	pipes := map[int][]Stage{}
	for _, st := range stages {
		pipes[st.Pipeline] = append(pipes[st.Pipeline], st)
	}
	if len(pipes) > 1 {
		return s.repriceMany(pipes)
	}
	if err := s.problem.checkCut(s.nodes, s.space, stages); err != nil {
		return nil, err
	}
	plan, err := s.forced(func(f *searchSpace, _ mode) ([]stagePart, *Stage) { return f.partsOf(stages), nil })
	if err != nil {
		return nil, err
	}
	plan.Forced = len(p.Constraints.Pins) > 0
	plan.InputDigest = p.Digest()
	return plan, nil
}

// repriceMany forecasts replicas, or the two branches of a pair.
func (s *solver) repriceMany(pipes map[int][]Stage) (*Plan, error) {
	var list []*priced
	for i := range len(pipes) {
		stages := pipes[i]
		if err := s.problem.checkCut(s.nodes, s.space, stages); err != nil {
			return nil, err
		}
		p, misfit := s.space.price(s.space.partsOf(stages))
		if misfit != nil {
			return nil, &StageTooLargeError{Label: s.problem.label(), Stage: *misfit}
		}
		list = append(list, p)
	}
	plan := s.space.compose(list, pipelinesValue(s.problem.Objective, list))
	plan.InputDigest = s.problem.Digest()
	return plan, nil
}

// partsOf finds the engines that the stages name. checkCut must have accepted the stages.
func (f *searchSpace) partsOf(stages []Stage) []stagePart {
	var out []stagePart
	for i := 0; i < len(stages); {
		n := i + 1
		for n < len(stages) && stages[n].Node == stages[i].Node && len(stages[i].Island) == 0 {
			n++
		}
		w := f.configOf(stages[i:n])
		for k, e := range w.engines {
			st := stages[i+k]
			x, y := shapeOf(f.model).region(f.model.split(st.First, st.Blocks))
			out = append(out, stagePart{e, x, y})
		}
		i = n
	}
	return out
}

// configOf returns the node configuration that consecutive stages name by their devices, or nil. A stage that
// names no device takes the node's only one.
func (f *searchSpace) configOf(stages []Stage) *nodeConfig {
	if len(stages[0].Island) > 0 {
		for g, list := range f.islandMembers() {
			for _, w := range f.islandConfigs(f.problem.Groups[g], list) {
				if slices.Equal(w.engines[0].devices, stages[0].Devices) {
					return &w
				}
			}
		}
		return nil
	}
	i := indexOf(f.nodes, stages[0].Node)
	for _, w := range f.nodeConfigs(i, f.model.maxBoundary()) {
		if len(w.engines) != len(stages) {
			continue
		}
		same := true
		for k, e := range w.engines {
			named := stages[k].Devices
			if len(named) == 0 && stages[k].Device != "" {
				named = []string{stages[k].Device}
			}
			same = same && (len(named) == 0 || slices.Equal(e.devices, named))
		}
		if same {
			return &w
		}
	}
	return nil
}

// checkCut returns an error if the stages are not a valid pipeline for the problem.
func (p Problem) checkCut(nodes []Node, f *searchSpace, stages []Stage) error {
	m, limit := p.Model, p.Constraints.MaxNodes
	seen := map[NodeID]bool{}
	at := 0
	for k, s := range stages {
		i := indexOf(nodes, s.Node)
		again := k > 0 && stages[k-1].Node == s.Node && len(s.Island) == 0
		switch {
		case i < 0:
			return &PartitionError{fmt.Sprintf("node %q is gone", s.Node)}
		case f.barred[i].Kind != "" && f.barred[i].Kind != ReasonMemory:
			return &PartitionError{fmt.Sprintf("node %q cannot be used: %s", s.Node, f.barred[i])}
		case seen[s.Node] && !again:
			return &PartitionError{fmt.Sprintf("node %q has two stages", s.Node)}
		case s.Blocks < 1 || s.Blocks > m.Blocks()-at:
			return &PartitionError{fmt.Sprintf("the stage on %q has %d blocks at %d of %d", s.Node, s.Blocks, at, m.Blocks())}
		case s.First != at:
			return &PartitionError{fmt.Sprintf("the stage on %q begins at block %d, the one before ends at %d", s.Node, s.First, at)}
		}
		if !again {
			n := k + 1
			for n < len(stages) && stages[n].Node == s.Node && len(s.Island) == 0 {
				n++
			}
			if f.configOf(stages[k:n]) == nil {
				return &PartitionError{fmt.Sprintf("node %q cannot run it: a device is gone or may not work with the others", s.Node)}
			}
		}
		for _, id := range s.nodes() {
			if seen[id] && !again && len(s.Island) > 0 {
				return &PartitionError{fmt.Sprintf("node %q has two stages", id)}
			}
			seen[id] = true
		}
		at += s.Blocks
	}
	if at != m.Blocks() {
		return &PartitionError{fmt.Sprintf("it has %d blocks and model %s has %d", at, m.Name, m.Blocks())}
	}
	if limit > 0 && len(seen) > limit {
		return &PartitionError{fmt.Sprintf("it has %d stages and max nodes is %d", len(seen), limit)}
	}
	if len(p.Constraints.Pins) == 0 {
		return nil
	}
	forced, err := p.resolvePins(nodes)
	if err != nil {
		return err
	}
	if !slices.Equal(forced, cutsOf(nodes, m.folded(true), stages)) {
		return &PartitionError{"the pins force another one"}
	}
	return nil
}

// cutsOf returns each node's blocks, in pipeline order.
func cutsOf(nodes []Node, m Model, stages []Stage) []cut {
	var out []cut
	at := 0
	for k, s := range stages {
		i := indexOf(nodes, s.Node)
		blocks := m.split(at, s.Blocks)
		if k > 0 && stages[k-1].Node == s.Node {
			out[len(out)-1].blocks[0] += blocks[0]
			out[len(out)-1].blocks[1] += blocks[1]
		} else {
			out = append(out, cut{i, blocks})
		}
		at += s.Blocks
	}
	return out
}

// DefaultGain is the predicted gain below which a running plan is kept.
const DefaultGain = 0.10

// Decision is the result of [Decide]: keep a running plan, or replace it.
type Decision struct {
	Plan    *Plan  // the new plan, or the current one with a fresh forecast
	Changed bool   // whether the partition differs from the current one
	Why     string // the reason, for logs and status
}

// Decide keeps the current plan unless it can no longer run, or a new plan is faster by more than gain. A gain of
// 0.10 requires that the current step takes over 1.10 times as long as the new one. A gain of 0 means
// [DefaultGain]. If current is nil, Decide returns a new plan.
//
// The problem must describe memory as if the current plan were not loaded. The errors are those of [Place].
func Decide(p Problem, current *Plan, gain float64, opt Options) (Decision, error) {
	if gain <= 0 {
		gain = DefaultGain
	}
	if current != nil && current.InputDigest == p.Digest() {
		return Decision{Plan: current, Why: "nothing changed"}, nil
	}
	best, err := Place(p, opt)
	if err != nil {
		return Decision{}, err
	}
	if current == nil {
		return Decision{Plan: best, Changed: true, Why: "first plan"}, nil
	}
	if best.SamePartition(current) {
		return Decision{Plan: best, Why: "the same cut is still the best"}, nil
	}
	kept, err := Reprice(p, current.Stages)
	if err != nil {
		return Decision{Plan: best, Changed: true, Why: "the current plan cannot run: " + err.Error()}, nil
	}
	if kept.StepSeconds > (1+gain)*best.StepSeconds {
		why := fmt.Sprintf("%s instead of %s, a gain of more than %.0f%%", PerStep(best.StepSeconds), PerStep(kept.StepSeconds), 100*gain)
		return Decision{Plan: best, Changed: true, Why: why}, nil
	}
	if !kept.SamePartition(current) {
		return Decision{Plan: kept, Changed: true, Why: "the same blocks with another number of staging slots"}, nil
	}
	if err := completeKept(p, kept, best, opt); err != nil {
		return Decision{}, err
	}
	why := fmt.Sprintf("kept at %s: the best, %s, gains less than %.0f%%", PerStep(kept.StepSeconds), PerStep(best.StepSeconds), 100*gain)
	return Decision{Plan: kept, Why: why}, nil
}

// Forecast is like [Reprice], but also finds the unused nodes and the effect of losing each node. best is the plan
// that [Place] found for the same model, or nil if it found none.
func Forecast(p Problem, stages []Stage, best *Plan, opt Options) (*Plan, error) {
	plan, err := Reprice(p, stages)
	if err != nil {
		return nil, err
	}
	if best == nil {
		best = &Plan{}
	}
	return plan, completeKept(p, plan, best, opt)
}

// completeKept adds the results that [Reprice] omits.
func completeKept(p Problem, kept, best *Plan, opt Options) error {
	s := newSolver(p)
	kept.Certificate = certify(kept.StepSeconds, best.Certificate.LowerBound)
	kept.Single, kept.Notes = best.Single, best.Notes
	kept.Unused = s.unused(kept)
	if opt.SkipLosses {
		return nil
	}
	var err error
	kept.IfLost, err = s.losses(kept)
	p.applyMinStep(kept)
	return err
}

// IsInfeasible reports whether an error of [Place] may end when nodes join or change. That is so if the model does
// not fit, or a pinned node is missing or unusable.
func IsInfeasible(err error) bool {
	var nowhere *InfeasibleError
	var misfit *StageTooLargeError
	var unknown *UnknownNodeError
	var pin *PinError
	return errors.As(err, &nowhere) || errors.As(err, &misfit) || errors.As(err, &unknown) || errors.Is(err, ErrNoNodes) ||
		(errors.As(err, &pin) && pin.Unusable != "")
}
