// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/placement"
)

// Kind is a way to use the machines of a cluster.
type Kind string

// The kinds of plans.
const (
	KindOneHost  Kind = "one_host" // one node, with all of its devices
	KindLayers   Kind = "layers"   // pipeline parallelism
	KindTokens   Kind = "tokens"   // sequence parallelism
	KindTensor   Kind = "tensor"   // tensor parallelism
	KindReplicas Kind = "replicas" // several copies of the model
	KindMixed    Kind = "mixed"    // a combination of these; only the best plan can have this kind
)

// KindPlan is the best plan of one kind.
type KindPlan struct {
	Kind   Kind   `json:"kind"`
	Fits   bool   `json:"fits"`
	Reason string `json:"reason,omitempty"` // why there is no such plan
	Times
	Nodes []string `json:"nodes,omitempty"`
}

// comparison searches for plans to compare with a base plan.
type comparison struct {
	base      *Placed
	limits    Limits
	objective placement.ObjectiveKind // of a step
	forwards  float64                 // of a step
	machines  []machine
	// isPair is set if the base plan is that of a pair of models, which gets no tensor parallelism.
	isPair bool
}

// restrict returns an edit that sets the objective and the split, and removes pins and manual placements.
func (c *comparison) restrict(kind placement.ObjectiveKind, split placement.Split, maxPipelines int) func(*placement.Problem) {
	return func(p *placement.Problem) {
		p.Objective = placement.Objective{Kind: kind}
		p.Constraints.Pins, p.Constraints.Allocation = nil, nil
		if p.Constraints.SetSplit(split); c.isPair {
			p.Constraints.MaxDegree = 1
		}
		*p = c.limits.Apply(*p)
		Limits{MaxPipelines: maxPipelines}.tighten(&p.Constraints)
		if split == placement.SplitTensor && c.base.TensorGroups != nil {
			p.Groups = c.base.TensorGroups
		}
	}
}

// kinds returns the best plan of each kind. Only the seconds of their times are set.
func (c *comparison) kinds() []KindPlan {
	out := []KindPlan{c.oneHost(), c.split(KindLayers, placement.SplitLayers), c.split(KindTokens, placement.SplitTokens), c.split(KindTensor, placement.SplitTensor), c.replicas()}
	best := c.base.Plan
	for i := range out {
		// The searches above are restricted to one pipeline or to whole machines. The best plan is not.
		if k := &out[i]; k.Kind == KindOf(best) && (!k.Fits || best.StepSeconds < k.StepSeconds) {
			queue := min(best.StepSeconds, cmp.Or(k.QueueStepSeconds, best.StepSeconds))
			*k = KindPlan{Kind: k.Kind, Fits: true, Times: Times{StepSeconds: best.StepSeconds, QueueStepSeconds: queue}, Nodes: Nodes(best)}
		}
	}
	return out
}

// KindOf classifies a plan.
func KindOf(plan *placement.Plan) Kind {
	var kinds []Kind
	if len(plan.Pipelines) > 1 {
		kinds = append(kinds, KindReplicas)
	}
	if len(plan.Stages) > max(1, len(plan.Pipelines)) {
		kinds = append(kinds, KindLayers)
	}
	if slices.ContainsFunc(plan.Stages, func(s placement.Stage) bool { return s.Split == placement.SplitTokens }) {
		kinds = append(kinds, KindTokens)
	}
	if slices.ContainsFunc(plan.Stages, func(s placement.Stage) bool { return s.Degree > 1 }) {
		kinds = append(kinds, KindTensor)
	}
	switch len(kinds) {
	case 0:
		return KindOneHost
	case 1:
		return kinds[0]
	}
	return KindMixed
}

func (c *comparison) oneHost() KindPlan {
	if len(c.machines) == 0 {
		return KindPlan{Kind: KindOneHost, Reason: "no node can be used"}
	}
	m := c.machines[0]
	if usable := usableNodes(c.base.Problem); len(usable) < len(c.machines) { // the machines are the GPUs of one node
		m = c.placeMachine(c.base.Forms)
		m.name = usable[0].Label()
	}
	if m.step == nil {
		return KindPlan{Kind: KindOneHost, Reason: "no single PC has enough memory"}
	}
	return KindPlan{Kind: KindOneHost, Fits: true, Times: Times{StepSeconds: m.step.StepSeconds, QueueStepSeconds: c.forwards * m.queue}, Nodes: []string{m.name}}
}

// split returns the best single pipeline that splits the model in one way.
func (c *comparison) split(kind Kind, split placement.Split) KindPlan {
	if len(c.machines) < 2 {
		return KindPlan{Kind: kind, Reason: needsTwo}
	}
	if c.isPair && kind == KindTensor {
		return KindPlan{Kind: kind, Reason: "a pair of models is split only by layers or tokens"}
	}
	plan, err := placeForms(c.base.Forms, c.restrict(c.objective, split, 1))
	if err == nil && kind == KindLayers && len(plan.Stages) == 1 {
		plan, err = c.forceLayers(plan.Stages[0])
	}
	if err != nil && c.limits.MaxNodes == 1 && len(usableNodes(c.base.Problem)) > 1 {
		return KindPlan{Kind: kind, Reason: "the limits allow one node"}
	}
	if err != nil {
		return KindPlan{Kind: kind, Reason: reasonFor(kind, err)}
	}
	queue := plan.StepSeconds
	if other, err := placeForms(c.base.Forms, c.restrict(placement.ObjectiveThroughput, split, 1)); err == nil {
		queue = min(queue, c.forwards*other.StepSeconds)
	}
	return KindPlan{Kind: kind, Fits: true, Times: Times{StepSeconds: plan.StepSeconds, QueueStepSeconds: queue}, Nodes: Nodes(plan)}
}

const needsTwo = "needs two GPUs"

var errNoLayerSplit = errors.New("no split is faster than one GPU")

// forceLayers returns the best plan that moves blocks from a single stage to a second node. The search has no
// constraint for "at least two nodes", so this pins every block count on each of the fastest other nodes.
func (c *comparison) forceLayers(whole placement.Stage) (*placement.Plan, error) {
	const maxPartners = 3
	var best *placement.Plan
	partners := slices.DeleteFunc(slices.Clone(c.machines), func(m machine) bool { return m.node == whole.Node })
	for _, m := range partners[:min(len(partners), maxPartners)] {
		pinners, err := c.preparePair(whole.Node, m.node)
		if err != nil {
			continue
		}
		for blocks := 1; blocks < whole.Blocks; blocks++ {
			moved, kept := placement.Pin{Node: string(m.node), Count: blocks}, placement.Pin{Node: string(whole.Node), Count: whole.Blocks - blocks}
			for _, pins := range [][]placement.Pin{{kept, moved}, {moved, kept}} {
				plan, _, err := Fastest(len(pinners), func(i int) (*placement.Plan, error) { return pinners[i].Place(pins) })
				if err == nil && (best == nil || plan.StepSeconds < best.StepSeconds) {
					best = plan
				}
			}
		}
	}
	if best == nil {
		return nil, errNoLayerSplit
	}
	return best, nil
}

// preparePair returns a pinner for each weight form. Its problem has only two nodes and those that lend memory.
func (c *comparison) preparePair(a, b placement.NodeID) (pinners []*placement.Pinner, err error) {
	for _, p := range c.base.Forms {
		c.restrict(c.objective, placement.SplitLayers, 1)(&p)
		p.Nodes = slices.DeleteFunc(slices.Clone(p.Nodes), func(n placement.Node) bool { return n.ID != a && n.ID != b && n.Lend == 0 })
		p.Constraints.Exclude = slices.DeleteFunc(slices.Clone(p.Constraints.Exclude), func(ref string) bool {
			node, _ := devicename.Split(ref)
			return !slices.ContainsFunc(p.Nodes, func(n placement.Node) bool { return node == string(n.ID) || node == n.Label() })
		})
		pinner, err := placement.NewPinner(p)
		if err != nil {
			return nil, err
		}
		pinners = append(pinners, pinner)
	}
	return pinners, nil
}

// reasonFor explains in a few words why a kind has no plan.
func reasonFor(kind Kind, err error) string {
	e, ok := errors.AsType[*placement.InfeasibleError](err)
	switch {
	case !ok:
		return err.Error()
	case kind == KindTensor:
		return "needs equal GPUs in one PC or on a fast fabric, with enough memory"
	case e.Working > 0:
		return "not enough working memory for this size"
	case e.Why != "":
		return strings.TrimPrefix(e.Why, "nobody can share it: ")
	}
	return "not enough memory"
}

// replicas returns the plan in which each machine runs a whole copy. With guidance, the two forwards of a step run on
// the two fastest machines.
func (c *comparison) replicas() KindPlan {
	copies := slices.DeleteFunc(slices.Clone(c.machines), func(m machine) bool { return m.step == nil })
	slices.SortStableFunc(copies, func(a, b machine) int { return cmp.Compare(a.forward, b.forward) })
	constraints := c.base.Forms[0].Constraints
	limit := cmp.Or(constraints.MaxPipelines, len(copies))
	if constraints.MaxNodes > 0 && len(usableNodes(c.base.Problem)) > 1 {
		limit = min(limit, constraints.MaxNodes)
	}
	switch {
	case len(c.machines) < 2:
		return KindPlan{Kind: KindReplicas, Reason: needsTwo}
	case len(copies) < 2:
		return KindPlan{Kind: KindReplicas, Reason: "needs two machines that each hold the whole model"}
	case limit < 2:
		return KindPlan{Kind: KindReplicas, Reason: "the limits allow one copy"}
	}
	step := max(copies[int(c.forwards)-1].forward, c.forwards*c.base.Problem.Model.MinStep)
	out := KindPlan{Kind: KindReplicas, Fits: true, Times: Times{StepSeconds: step}}
	rate := 0.0 // forwards per second
	for _, m := range copies[:min(limit, len(copies))] {
		rate += 1 / m.queue
		out.Nodes = append(out.Nodes, m.name)
	}
	out.QueueStepSeconds = c.forwards / rate
	return out
}
