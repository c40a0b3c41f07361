// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package report

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/placement"
)

// Alternative is another plan for the same problem, with its step time.
type Alternative struct {
	What        string   `json:"what"` // "on one host", "without b"
	StepSeconds float64  `json:"step_seconds"`
	Factor      float64  `json:"factor"` // StepSeconds divided by the chosen plan's
	Nodes       []string `json:"nodes"`
	Stages      int      `json:"stages"`
	Pipelines   int      `json:"pipelines"`
	Partition   string   `json:"cut"` // "a 0-20, b 21-39"

	Kind string `json:"kind,omitempty"`      // the machine-readable form of What; docs/schema/plan.schema.json lists the values
	Node string `json:"node_name,omitempty"` // the node that the kind without_node leaves out
}

// String returns the line for the terminal. It names a split by its standard term, whereas What keeps its released text.
func (a Alternative) String() string {
	term := map[string]string{"layers": "pipeline parallelism", "tokens": "sequence parallelism", "tensor": "tensor parallelism"}[a.Kind]
	return fmt.Sprintf("%s: %s, %.2f times as long (%s)", cmp.Or(term, a.What), placement.PerStep(a.StepSeconds), a.Factor, a.Partition)
}

const (
	maxAlternatives = 5
	maxWithout      = 8
)

// alternatives returns the best plan under each of several changed constraints, fastest first. It omits duplicates
// and the chosen plan.
func (s *searcher) alternatives() []Alternative {
	type found struct {
		plan *placement.Plan
		what Alternative // only What, Kind and Node
		kind bool        // uses another kind of parallelism, and is listed however slow it is
	}
	var all []found
	try := func(what Alternative, p placement.Problem) {
		plan := s.place(p)
		if plan == nil || samePlan(plan, s.plan) || slices.ContainsFunc(all, func(f found) bool { return samePlan(f.plan, plan) }) {
			return
		}
		all = append(all, found{plan, what, false})
	}
	with := func(change func(c *placement.Constraints)) placement.Problem {
		p := s.problem
		p.Constraints.Exclude = slices.Clone(p.Constraints.Exclude)
		change(&p.Constraints)
		return p
	}
	if s.plan.Forced {
		try(Alternative{What: "without pins", Kind: "unpinned"}, with(func(c *placement.Constraints) { c.Pins, c.Allocation = nil, nil }))
	}
	free := func(c *placement.Constraints) { c.Pins, c.Allocation = nil, nil }
	nodes := usedNodes(s.plan)
	if len(nodes) > 1 {
		try(Alternative{What: "on one host", Kind: "one_host"}, with(func(c *placement.Constraints) { free(c); c.MaxNodes, c.MaxPipelines = 1, 1 }))
	}
	if s.problem.Constraints.Split == placement.SplitAuto {
		known := len(all)
		for _, k := range splitKinds() {
			try(Alternative{What: k.what, Kind: string(k.split)}, with(func(c *placement.Constraints) { free(c); c.SetSplit(k.split) }))
		}
		for i := range all[known:] {
			all[known+i].kind = true
		}
	}
	if len(s.plan.Pipelines) > 1 {
		try(Alternative{What: "in one pipeline", Kind: "one_pipeline"}, with(func(c *placement.Constraints) { free(c); c.MaxPipelines = 1 }))
	}
	for i, n := range nodes {
		if i < maxWithout {
			try(Alternative{What: "without " + n.name, Kind: "without_node", Node: n.name}, with(func(c *placement.Constraints) { free(c); c.Exclude = append(c.Exclude, string(n.id)) }))
		}
	}
	if n := len(nodes); n > 2 {
		try(Alternative{What: fmt.Sprintf("on at most %d nodes", n-1), Kind: "fewer_nodes"}, with(func(c *placement.Constraints) { free(c); c.MaxNodes = n - 1 }))
	}
	if s.problem.Constraints.MaxNodes > 0 {
		try(Alternative{What: fmt.Sprintf("on at most %d nodes", s.problem.Constraints.MaxNodes+1), Kind: "more_nodes"}, with(func(c *placement.Constraints) { free(c); c.MaxNodes++ }))
	}
	if slices.ContainsFunc(s.plan.Stages, func(g placement.Stage) bool { return g.Degree > 1 }) {
		try(Alternative{What: "without tensor parallelism", Kind: "no_tensor"}, with(func(c *placement.Constraints) { free(c); c.MaxDegree = 1 }))
	}
	if slices.ContainsFunc(s.plan.Stages, isOffloaded) {
		try(Alternative{What: "with all weights resident", Kind: "resident"}, with(func(c *placement.Constraints) { free(c); c.Fit = placement.FitStrict }))
	}
	if strings.HasPrefix(s.plan.Numerics(), "stable") {
		try(Alternative{What: "in one numerics class", Kind: "one_class"}, with(func(c *placement.Constraints) {
			free(c)
			c.Numerics, c.BitIdentical, c.KV = placement.NumericsOne, true, ""
		}))
	}
	for _, o := range s.otherObjectives() {
		p := s.problem
		p.Objective = o
		if other := s.place(p); other != nil {
			if plan, err := placement.Reprice(s.problem, other.Stages); err == nil && plan.Objective == s.plan.Objective && !samePlan(plan, s.plan) && !slices.ContainsFunc(all, func(f found) bool { return samePlan(f.plan, plan) }) {
				all = append(all, found{plan, Alternative{What: "the plan for " + string(o.Kind), Kind: "other_objective"}, false})
			}
		}
	}
	slices.SortStableFunc(all, func(a, b found) int { return cmp.Compare(a.plan.StepSeconds, b.plan.StepSeconds) })
	for i := len(all) - 1; i >= 0 && len(all) > maxAlternatives; i-- {
		if !all[i].kind {
			all = slices.Delete(all, i, i+1)
		}
	}
	out := []Alternative{}
	for _, f := range all {
		out = append(out, newAlternative(f.what, f.plan, s.plan.StepSeconds))
	}
	return out
}

// splitKind is a kind of parallelism, with its released text for Alternative.What.
type splitKind struct {
	split placement.Split
	what  string
}

func splitKinds() []splitKind {
	return []splitKind{{placement.SplitLayers, "cut by layers"}, {placement.SplitTokens, "sharing tokens"}, {placement.SplitTensor, "sharing weights"}}
}

// otherObjectives returns the objectives whose plans may be runners-up under the current one.
func (s *searcher) otherObjectives() []placement.Objective {
	if s.plan.Forced || len(s.plan.Pipelines) > 1 {
		return nil
	}
	var out []placement.Objective
	for _, k := range []placement.ObjectiveKind{placement.ObjectiveLatency, placement.ObjectivePair} {
		if k != s.problem.Objective.Kind && (k != placement.ObjectiveLatency || s.problem.Objective.Kind != "") {
			out = append(out, placement.Objective{Kind: k})
		}
	}
	return out
}

func isOffloaded(g placement.Stage) bool {
	return g.Stream > 0 || slices.ContainsFunc(g.Tiers, func(t placement.Tier) bool { return t.Kind != placement.TierDevice && t.Bytes > 0 })
}

// samePlan reports whether two plans put the same blocks on the same devices.
func samePlan(a, b *placement.Plan) bool {
	return a.SamePartition(b) && slices.EqualFunc(a.Stages, b.Stages, func(x, y placement.Stage) bool {
		return slices.Equal(x.Devices, y.Devices) && x.Pipeline == y.Pipeline && x.Degree == y.Degree
	})
}

func newAlternative(what Alternative, plan *placement.Plan, step float64) Alternative {
	a := Alternative{
		What: what.What, Kind: what.Kind, Node: what.Node, StepSeconds: plan.StepSeconds, Factor: plan.StepSeconds / step,
		Stages: len(plan.Stages), Pipelines: max(1, len(plan.Pipelines)), Nodes: []string{},
	}
	for _, n := range usedNodes(plan) {
		a.Nodes = append(a.Nodes, n.name)
	}
	var parts []string
	for _, g := range plan.Stages {
		parts = append(parts, fmt.Sprintf("%s %d-%d", g.Names(), g.First, g.First+g.Blocks-1))
	}
	a.Partition = plaintext.List(parts, 8)
	if needs := plan.BandwidthText(); needs != "" {
		a.Partition += "; " + needs
	}
	return a
}

// usedNode is a node of a plan.
type usedNode struct {
	id   placement.NodeID
	name string
}

// usedNodes returns a plan's nodes in the order of its stages.
func usedNodes(plan *placement.Plan) []usedNode {
	var out []usedNode
	for _, g := range plan.Stages {
		all := []usedNode{{g.Node, g.Name}}
		for _, m := range g.Members[min(1, len(g.Members)):] {
			all = append(all, usedNode{m.Node, m.Name})
		}
		for _, u := range all {
			if !slices.Contains(out, u) {
				out = append(out, u)
			}
		}
	}
	return out
}

const (
	maxReasons     = 12 // distinct unused nodes that get a forecast
	maxSourceNodes = 8  // used nodes whose blocks are tried on an unused one
)

// explainUnused returns the plan's unused nodes. A node that would only slow the plan gets a forecast: the best step time
// if it took over some blocks of one used node.
func (s *searcher) explainUnused() []placement.Unused {
	out := slices.Clone(s.plan.Unused)
	parts := nodeParts(s.plan)
	if s.plan.Forced || len(s.plan.Pipelines) > 1 || len(parts) != len(usedNodes(s.plan)) {
		return out
	}
	details := map[string]string{} // by hardwareKey
	for i := range out {
		u := &out[i]
		at := slices.IndexFunc(s.problem.Nodes, func(n placement.Node) bool { return n.ID == u.Node })
		if u.Reason.Kind != placement.ReasonSlower || at < 0 {
			continue
		}
		kind := hardwareKey(s.problem.Nodes[at])
		if _, known := details[kind]; !known && len(details) < maxReasons {
			details[kind] = ""
			blocks, plan := s.bestPlanWith(parts, u.Node)
			if plan != nil && plan.StepSeconds > s.plan.StepSeconds {
				details[kind] = fmt.Sprintf("with %s on it %s instead of %s", blocks, placement.PerStep(plan.StepSeconds), placement.PerStep(s.plan.StepSeconds))
			}
		}
		if text := details[kind]; text != "" {
			u.Reason.Detail = text
		}
	}
	return out
}

// nodeParts returns the contiguous blocks that each node runs, in order. It merges adjacent stages of one node.
func nodeParts(plan *placement.Plan) []placement.Stage {
	var out []placement.Stage
	for _, g := range plan.Stages {
		if n := len(out); n > 0 && out[n-1].Node == g.Node && len(g.Island) == 0 {
			out[n-1].Blocks += g.Blocks
			continue
		}
		out = append(out, g)
	}
	return out
}

// bestPlanWith returns the best plan in which a node takes one block, or half of the blocks, from the start or the end
// of one part.
func (s *searcher) bestPlanWith(parts []placement.Stage, node placement.NodeID) (blocks string, best *placement.Plan) {
	p := s.problem
	p.Nodes = slices.DeleteFunc(slices.Clone(p.Nodes), func(n placement.Node) bool {
		return n.ID != node && !slices.ContainsFunc(parts, func(g placement.Stage) bool { return g.Node == n.ID })
	})
	p.Constraints.MaxNodes, p.Constraints.MaxPipelines = 0, 1
	for i, g := range parts {
		if i == maxSourceNodes {
			break
		}
		for _, n := range slices.Compact([]int{1, g.Blocks / 2}) {
			for _, front := range []bool{true, false} {
				if n < 1 || n >= g.Blocks {
					continue
				}
				p.Constraints.Pins = pinsMovingBlocks(parts, i, n, front, node)
				plan := s.place(p)
				if plan != nil && (best == nil || plan.StepSeconds < best.StepSeconds) {
					first := g.First
					if !front {
						first += g.Blocks - n
					}
					blocks, best = formatBlocks(first, n), plan
				}
			}
		}
	}
	return blocks, best
}

// formatBlocks names blocks: "block 4", "blocks 4-7".
func formatBlocks(first, n int) string {
	if n == 1 {
		return fmt.Sprintf("block %d", first)
	}
	return fmt.Sprintf("blocks %d-%d", first, first+n-1)
}

// pinsMovingBlocks returns the pins that move the first or last n blocks of part i to another node.
func pinsMovingBlocks(parts []placement.Stage, i, n int, front bool, node placement.NodeID) []placement.Pin {
	var out []placement.Pin
	for j, g := range parts {
		own := placement.Pin{Node: string(g.Node), Count: g.Blocks}
		if j != i {
			out = append(out, own)
			continue
		}
		own.Count -= n
		gift := placement.Pin{Node: string(node), Count: n}
		if front {
			out = append(out, gift, own)
		} else {
			out = append(out, own, gift)
		}
	}
	return out
}
