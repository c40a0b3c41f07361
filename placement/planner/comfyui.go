// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/workflow"
	"github.com/distorch/distorch/placement/whatif"
)

// CompareWithComfyUI returns the verdict's comparison with ComfyUI alone, without the verdict's other searches. It
// lists the approximations only if the question asks for a verdict.
func (q *Question) CompareWithComfyUI() (*workflow.Comparison, error) {
	placed, err := q.Source.Place(q.usualTables(), q.stepObjective(), q.Limits, Brief)
	if err != nil || placed.Plan == nil {
		return nil, err
	}
	return q.compareWithComfyUI(placed, q.request()), nil
}

// compareWithComfyUI compares one ComfyUI that uses the cluster with ComfyUI alone. placed is the plan for the
// verdict's request, at any precision and with any numerics. The comparison has those of a loader.
func (q *Question) compareWithComfyUI(placed *Placed, r Request) *workflow.Comparison {
	if placed.ComfyUIAlone == nil || q.ComfyUIHasNoAgent {
		return nil
	}
	return q.compareAfter(placed, q.usualTables(), nil, r)
}

// compareChanges returns the comparison for each row of [whatif.Compare]. An entry is nil if the model does not fit.
func (q *Question) compareChanges(placed *Placed, r Request) (out []*workflow.Comparison) {
	base := whatif.Scenario{Problem: placed.Forms[0], Tables: q.usualTables()}
	opt := editOptions(base.Problem, placed.Setup)
	opt.Place = func(s whatif.Scenario, changes []string) (*placement.Plan, error) {
		var c *workflow.Comparison
		if len(changes) > 0 && placed.Problem.Budget.Err() == nil {
			s.Tables.Workload = q.completeWorkload(s.Tables.Workload)
			c = q.compareAfter(placed, s.Tables, changes, r)
		}
		out = append(out, c)
		return placed.Plan, nil // the rows are not used
	}
	if _, err := whatif.Compare(base, q.Changes, opt); err != nil {
		return nil
	}
	return out
}

// compareAfter is compareWithComfyUI for other tables, and for the cluster after changes. A failure gives nil, because
// the verdict's other fields stay valid.
func (q *Question) compareAfter(placed *Placed, t whatif.Tables, changes []string, r Request) *workflow.Comparison {
	precision := cmp.Or(kernels.Precision(t.Precision), q.loaderPrecision(placed))
	source := q.Source
	if offline, ok := source.(*Offline); ok {
		source = offline.WithLoaderNumerics().asDeployed()
	}
	if source != q.Source || len(changes) > 0 || precision != cmp.Or(placed.Setup.Precision, kernels.Exact) {
		t.Precision, r.Workload = string(precision), t.Workload
		var err error
		if placed, err = source.Place(t, q.stepObjective(), q.Limits, Brief); err != nil {
			return nil
		}
	}
	changed := *placed
	if len(changes) > 0 && q.applyTo(&changed, changes) != nil {
		return nil
	}
	changed.restrictToLoader(q.Usual.IsPair)
	return q.comparePlaced(changed, r, q.Verdict && len(changes) == 0)
}

// applyTo changes the cluster of a result, and places the model again.
func (q *Question) applyTo(p *Placed, changes []string) (err error) {
	if len(p.Forms) == 0 {
		return placement.ErrNoNodes
	}
	for _, nodes := range []*[]placement.Node{&p.Machines, &p.Baseline.Nodes} {
		plain := p.Forms[0]
		plain.Nodes = *nodes
		if plain, err = applyChanges(plain, changes, arithmetic.Setup{}); err != nil {
			return err
		}
		*nodes = plain.Nodes
	}
	if correct, before := p.Baseline.Correction, p.Forms[0]; correct != nil {
		p.Baseline.Correction = func(node placement.NodeID, device string, set kernels.Set) float64 {
			if allocatable(before, node, device) == 0 { // an added device has no history
				return 1
			}
			return correct(node, device, set)
		}
	}
	if p.Forms, err = q.changedForms(p, q.stepObjective(), changes); err != nil {
		return err
	}
	p.Problem = p.Forms[len(p.Forms)-1]
	p.Plan, err = placeForms(p.Forms, func(*placement.Problem) {})
	return err
}

// loaderPrecision returns the precision of the comparison. New loaders have the precision comfyui.
func (q *Question) loaderPrecision(placed *Placed) kernels.Precision {
	if placed.Setup.Precision == kernels.Fastest {
		return cmp.Or(q.LoaderPrecision, kernels.Fastest)
	}
	return cmp.Or(q.LoaderPrecision, kernels.ComfyUI)
}

// comparePlaced is compareWithComfyUI for a plan with the loader's precision and numerics.
func (q *Question) comparePlaced(placed Placed, r Request, withApproximations bool) *workflow.Comparison {
	node, isAssumed, found := q.comfyUINode(&placed)
	if !found || placed.Plan == nil {
		return nil
	}
	if isAssumed {
		placed.setClient(node.ID)
	}
	alone, _ := placed.Baseline.OnNode(node.ID).Compare(q.stepObjective(), placed.Plan.StepSeconds)
	gpus := placed.Baseline.ListGPUs(q.stepObjective())
	compare := func(cluster workflow.Cluster) *workflow.Comparison {
		cluster.IsPair = q.Usual.IsPair
		return workflow.NewComparison(cluster, q.workflowRequest(&placed, r), node.Label(), alone, gpus)
	}
	c := compare(placed.workflowCluster())
	if c == nil {
		return nil
	}
	c.IsNodeAssumed, c.Precision = isAssumed || q.ComfyUINodeAssumed, string(cmp.Or(placed.Setup.Precision, kernels.Exact))
	if bits := placed.Plan.StateBits; bits > 0 {
		c.Text += fmt.Sprintf(" The state is coded in %d bits, which changes the output.", bits)
		if !slices.ContainsFunc(placed.Plan.Stages, func(s placement.Stage) bool { return s.Exchange == placement.ExchangeState }) {
			c.Text += " It gains nothing here, because no GPUs share tokens."
		}
	} else if withApproximations {
		c.Approximations = q.approximations(&placed, r, c, compare)
	}
	return c
}

// comfyUINode returns the node on which ComfyUI runs. If nothing names it, it is assumed to be the first one.
func (q *Question) comfyUINode(placed *Placed) (node placement.Node, isAssumed, found bool) {
	nodes := placed.Problem.Nodes
	if len(placed.Baseline.Nodes) == 0 {
		return node, false, false
	}
	i := slices.IndexFunc(nodes, func(n placement.Node) bool {
		if q.ComfyUINode != "" {
			return string(n.ID) == q.ComfyUINode || n.Label() == q.ComfyUINode
		}
		return n.HasClient
	})
	if isAssumed = i < 0 && q.ComfyUINode == ""; isAssumed {
		i = max(0, slices.IndexFunc(nodes, func(n placement.Node) bool { return n.ID == placed.FirstNode }))
	}
	if i < 0 {
		return node, false, false
	}
	return nodes[i], isAssumed, true
}

// setClient marks a node as the client's in copies of the problems, and places the model again.
func (p *Placed) setClient(id placement.NodeID) {
	mark := func(problem *placement.Problem) {
		problem.Nodes = slices.Clone(problem.Nodes)
		for i := range problem.Nodes {
			problem.Nodes[i].HasClient = problem.Nodes[i].ID == id
		}
	}
	mark(&p.Problem)
	p.Forms = slices.Clone(p.Forms)
	for i := range p.Forms {
		mark(&p.Forms[i])
	}
	if plan, err := placeForms(p.Forms, func(*placement.Problem) {}); err == nil && plan != nil {
		p.Plan = plan
	}
}

// workflowCluster returns the plan as the diffusion model of a workflow.
func (p *Placed) workflowCluster() workflow.Cluster {
	c := workflow.Cluster{Problem: p.Problem, Plan: p.Plan, Stored: p.Problem.Model, Machines: p.Machines, Holders: p.Holders, FileBytes: p.FileBytes}
	if len(p.Forms) > 0 {
		// A deployment without guidance is limited to one pipeline, but gets replicas. The forms have a queue's limit.
		c.Problem.Constraints.MaxPipelines = p.Forms[0].Constraints.MaxPipelines
		c.Stored = p.Forms[len(p.Forms)-1].Model
	}
	if c.Stored.Coded.Bits > 0 { // ComfyUI alone has no coded state
		c.Stored = p.Baseline.Stored
	}
	c.Replan = func(edit func(*placement.Problem)) (*placement.Plan, error) { return placeForms(p.Forms, edit) }
	if len(p.Forms) > 1 {
		c.ReplanStored = func(edit func(*placement.Problem)) (*placement.Plan, error) { return placeForms(p.Forms[1:], edit) }
	}
	return c
}

func (q *Question) workflowRequest(placed *Placed, r Request) workflow.Request {
	words, _, _ := ParseWorkload(r.Workload) // the source has accepted it
	return workflow.Request{Model: q.Usual.Published, Words: words, Steps: r.Steps, Noun: r.noun(), IsQuantised: placed.Setup.Work.Model.Quantised}
}
