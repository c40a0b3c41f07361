// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// ReasonCordoned rejects a node that an operator has closed to new stages.
const ReasonCordoned placement.ReasonKind = "cordoned"

// cordonReason returns why a node gets no stage of a deployment. A stage that is already loaded
// stays, unless the node is drained.
func (n *Node) cordonReason(in *inputs) placement.Reason {
	if n.hasOtherProtocol() {
		return placement.Reason{Kind: placement.ReasonProtocol, Detail: n.describePause()}
	}
	if n.Pause != nil && (!n.Pause.IsFinishing || !in.pinnedPlan().usesNode(n.ID)) {
		return placement.Reason{Kind: ReasonPaused, Detail: n.describePause()}
	}
	if !n.Cordoned && !n.Drained || !n.Drained && in.pinnedPlan().usesNode(n.ID) {
		return placement.Reason{}
	}
	why := placement.Reason{Kind: ReasonCordoned, Detail: "until `distorch uncordon " + n.Name + "`"}
	if n.Drained {
		why.Kind = placement.ReasonDraining // the word that `distorch nodes` shows
	}
	switch {
	case n.Stopping:
		why.Detail = "it is being stopped"
	case n.Kubernetes:
		why.Detail = "until `kubectl uncordon` with its machine's name"
	}
	return why
}

// pinnedPlan returns the plan whose stages the search must leave in place, or nil.
func (in *inputs) pinnedPlan() *Plan {
	if in.partition != nil {
		return in.before
	}
	return in.keep
}

// usesNode reports whether a plan has stages on a node, or blocks in its RAM. p may be nil.
func (p *Plan) usesNode(node string) bool {
	return p != nil && slices.Contains(p.nodes(), node)
}

// drainReason returns why a working plan must be replaced at once to vacate a node, or the zero cause. It is
// also zero if a successor can be loaded beside the plan, because Faster then swaps the two between steps.
func (w *reconciler) drainReason(spec *Spec, p *Plan) cause {
	if p == nil {
		return cause{}
	}
	for _, id := range p.nodes() {
		n := w.node[id]
		if n == nil || w.leaveReason(n) == "" {
			continue
		}
		if b := w.findFasterPlan(spec, p); b != nil && b.Beside {
			return cause{}
		}
		return cause{class: event.CauseDrained, text: w.leaveReason(n)}
	}
	return cause{}
}

// Staying is a deployment that is still on a node which is being drained.
type Staying struct {
	Deployment string
	Err        error // why it fits nowhere else; nil: it is about to move
}

// Left returns the deployments that remain on a node, sorted by name, each with the reason.
func Left(s Snapshot, node string) []Staying {
	w := newReconciler(s)
	var out []Staying
	for i := range w.specs {
		spec := &w.specs[i]
		now := w.stored[spec.Name]
		if now == nil || !now.usesNode(node) {
			continue
		}
		stay := Staying{Deployment: spec.Name}
		if isIdle := spec.Cache != nil && spec.Cache.ClaimedAt == 0; now.isForSpec(spec) && !isIdle { // an idle entry is unloaded
			if p := w.withoutIdle(spec).propose(spec, now); p != nil {
				stay.Err = p.Err
			}
			if n := w.node[node]; n != nil && slices.ContainsFunc(spec.Pins, func(p Pin) bool { return p.Node == n.ID || p.Node == n.Name }) {
				stay.Err = fmt.Errorf("deployment %s: it is pinned there; deploy it without that --pin", spec.Name)
			}
		}
		out = append(out, stay)
	}
	slices.SortFunc(out, func(a, b Staying) int { return cmp.Compare(a.Deployment, b.Deployment) })
	return out
}
