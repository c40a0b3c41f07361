// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/cut"
)

// The node pack's classes that transfer values between workers. Clients do not see them.
const (
	sendClass    = "DistorchSend"
	receiveClass = "DistorchReceive"
)

// maxSuspected bounds the number of remembered live objects.
const maxSuspected = 10_000

// cutState is the pool's state for prompts that are split among workers. The pool's lock guards it.
type cutState struct {
	waiting []*waitingPart // oldest first
	// stateful counts the running prompts that may have state, by pack. Their home is free between two parts, but a
	// later prompt of that pack must not overtake them there.
	stateful  map[string]int
	suspected map[cut.Signature]bool // values that workers have reported as live objects
}

// planner reads one prompt for the partitioner. Its methods need the pool's lock.
type planner struct {
	pool    *Pool
	demand  *demand
	graph   graph
	choices map[string][]comfy.Choice // by node
}

// newPlanner returns nil for a prompt that has no graph or no outputs.
func (p *Pool) newPlanner(pr *comfy.Prompt) *planner {
	g, err := parseGraph(pr.Graph)
	if err != nil || len(pr.Outputs) == 0 {
		return nil
	}
	pl := &planner{pool: p, graph: g, choices: map[string][]comfy.Choice{}}
	pl.demand = &demand{Prompt: pr, graph: &pl.graph}
	for _, c := range pr.Choices {
		pl.choices[c.Node] = append(pl.choices[c.Node], c)
	}
	pl.forgetWorkers()
	p.findStatefulNodes(pl.demand) // for the copies of the demand
	return pl
}

// forgetWorkers drops the cached views of the graph, which depend on the workers' classes.
func (pl *planner) forgetWorkers() { pl.demand.views = map[*worker]*promptView{} }

// missing returns the class or the files that a worker lacks for one node.
func (pl *planner) missing(w *worker, id string) []string {
	d := *pl.demand
	d.node = id
	d.Prompt = &comfy.Prompt{Classes: []string{pl.graph.nodes[id].class}, Choices: pl.choices[id], Handled: d.Handled}
	return pl.pool.missing(w, &d)
}

// demandOf returns the prompt with only the choices of a part, which are the models that its worker loads.
func (pl *planner) demandOf(part *cut.Part) *comfy.Prompt {
	pr := *pl.demand.Prompt
	pr.Choices = nil
	for _, id := range part.Nodes {
		pr.Choices = append(pr.Choices, pl.choices[id]...)
	}
	return &pr
}

// assigned returns the worker that the user chose for a node, or "".
func (pl *planner) assigned(id string) string { return pl.pool.findAssignment(pl.demand, id) }

// findAssignment is planner.assigned for any demand. The lock is held.
func (p *Pool) findAssignment(d *demand, id string) string {
	if len(d.Assigned) == 0 {
		return ""
	}
	meta, _ := d.parsed().nodes[id].original.Get("_meta")
	a := cut.ReadAssignment(meta)
	if a.InTitle && p.workers[a.Worker] == nil { // an ordinary title, such as "Style by @artist"
		return ""
	}
	return a.Worker
}

// hasAssignment reports whether any node is assigned.
func (pl *planner) hasAssignment() bool {
	return slices.ContainsFunc(pl.graph.ids, func(id string) bool { return pl.assigned(id) != "" })
}

// canTransfer reports whether a worker has the classes that send and receive values. The lock is held.
func (w *worker) canTransfer() bool {
	_, canSend := w.classes[sendClass]
	_, canReceive := w.classes[receiveClass]
	return canSend && canReceive
}

// canRun reports whether a worker can run a part, preferred or not.
func (pl *planner) canRun(w *worker, part *cut.Part) bool {
	if len(part.Sends)+len(part.Receives) > 0 && !w.canTransfer() {
		return false
	}
	return !slices.ContainsFunc(part.Nodes, func(id string) bool {
		name := pl.assigned(id)
		return name != "" && name != w.registration.Name || len(pl.missing(w, id)) > 0
	})
}

// outputType returns the type of a node's output, or "" if no worker describes it.
func (pl *planner) outputType(workers []*worker, v cut.Value) string {
	class := pl.graph.nodes[v.Node].class
	if l, ok := partLoaderOf(class); ok && l.output != "" {
		return l.output
	}
	for _, w := range workers {
		if name := w.outputType(class, v.Slot); name != "" {
			return name
		}
	}
	return ""
}

// problem describes the prompt and the workers to the partitioner.
func (pl *planner) problem(workers []*worker) *cut.Problem {
	pl.forgetWorkers()
	out := &cut.Problem{Outputs: pl.demand.Outputs, CanTransfer: map[string]bool{}, Suspected: pl.pool.cuts.suspected}
	for _, w := range workers {
		out.CanTransfer[w.registration.Name] = w.canTransfer()
	}
	out.Workers = slices.Sorted(maps.Keys(out.CanTransfer))
	isInLoop := pl.graph.findLoopNodes(pl.demand.Outputs)
	for _, id := range pl.graph.ids {
		n := cut.Node{ID: id, Class: pl.graph.nodes[id].class, Assigned: pl.assigned(id)}
		for _, m := range pl.graph.nodes[id].inputs.Members() {
			if from, slot, ok := parseLink(m.Value); ok {
				v := cut.Value{Node: from, Slot: slot}
				n.Links = append(n.Links, cut.Link{Input: m.Name, From: v, Type: pl.outputType(workers, v), IsInLoop: isInLoop[from]})
			}
		}
		for _, w := range workers {
			if len(pl.missing(w, id)) == 0 && !slices.Contains(n.Able, w.registration.Name) {
				n.Able = append(n.Able, w.registration.Name)
			}
		}
		out.Nodes = append(out.Nodes, n)
	}
	return out
}

// explain returns the text of a partitioner's error for the user.
func (pl *planner) explain(err error) string {
	failed, ok := errors.AsType[*cut.NodeError](err)
	if !ok {
		return err.Error()
	}
	p, n := pl.pool, failed.Node
	w := p.workers[n.Assigned]
	switch {
	case n.Assigned == "":
		return err.Error()
	case w == nil:
		names := slices.Sorted(maps.Keys(p.workers))
		return fmt.Sprintf("node %s (%s) is assigned to worker %.80q, which is not registered (the workers are: %s); "+
			"correct its _meta.distorch_worker, or add the worker with `distorch comfy add URL`",
			n.ID, n.Class, n.Assigned, strings.Join(names[:min(len(names), maxMissing)], ", "))
	case !w.live && p.absent.workers[n.Assigned] == nil:
		return fmt.Sprintf("node %s (%s) is assigned to worker %s, which is not connected; start its ComfyUI, or change the assignment", n.ID, n.Class, n.Assigned)
	}
	if !w.live {
		w = p.absent.workers[n.Assigned]
	}
	return fmt.Sprintf("node %s (%s) is assigned to worker %s, which lacks %s; install that there, or change the assignment",
		n.ID, n.Class, n.Assigned, strings.Join(pl.missing(w, n.ID), ", "))
}

// cutPlan is a prompt with its parts.
type cutPlan struct {
	*planner
	parts []cut.Part
	// isWhole is set if there is one part, whose workers can run the client's graph unchanged.
	isWhole bool
}

// planCut partitions a prompt that has assignments or that no single worker can run. unsplit is
// the error of running it whole, or nil. The plan is nil if the prompt is not to be split, and
// the error is then unsplit or a *comfy.NoWorkerError. The lock is held.
func (p *Pool) planCut(pr *comfy.Prompt, workers []*worker, unsplit error) (*cutPlan, error) {
	if len(pr.Assigned) == 0 && (unsplit == nil || len(workers) < 2) {
		return nil, unsplit
	}
	pl := p.newPlanner(pr)
	if pl == nil || unsplit == nil && !pl.hasAssignment() {
		return nil, unsplit
	}
	parts, err := cut.Partition(pl.problem(workers))
	if err == nil && len(parts) > 1 {
		err = pl.checkHandlers(workers)
	}
	if err == nil {
		return &cutPlan{planner: pl, parts: parts}, nil
	}
	if failed, ok := errors.AsType[*cut.NodeError](err); ok && failed.Node.Assigned == "" && unsplit != nil {
		return nil, unsplit
	}
	refusal := &comfy.NoWorkerError{Reason: pl.explain(err)}
	if none, ok := errors.AsType[*comfy.NoWorkerError](unsplit); ok && !pl.hasAssignment() {
		refusal.Classes = none.Classes
	}
	return nil, refusal
}

// partitionPrompt returns those of the workers on which a prompt can start, and its plan if it was partitioned.
// The lock is held.
func (p *Pool) partitionPrompt(pr *comfy.Prompt, workers []*worker) ([]*worker, *cutPlan, error) {
	able, err := p.findWhole(pr, workers)
	plan, err := p.planCut(pr, workers, err)
	if err == nil {
		err = p.checkModels(pr, able, plan)
	}
	if err != nil {
		return nil, nil, err
	}
	if plan == nil {
		return able, nil, nil
	}
	first := slices.DeleteFunc(slices.Clone(workers), func(w *worker) bool { return !slices.Contains(plan.parts[0].Workers, w.registration.Name) })
	plan.isWhole = len(plan.parts) == 1 && !slices.ContainsFunc(first, func(w *worker) bool { return !slices.Contains(able, w) })
	return first, plan, nil
}
