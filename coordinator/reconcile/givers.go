// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// stepsToPay is within how many steps it has to pay that a node without a model's file
// copies weights from others: about fifty pictures.
const stepsToPay = 1000

// copies is how fast a node without a file can read it from other nodes, in bytes per
// second; 0 where it cannot. content is what it must hold; empty: any.
func (w *world) copies(file, content string, n *Node) float64 {
	if !n.Copies || n.Link == nil || w.deprived(file, n) != nil {
		return 0
	}
	return min(w.gives(file, content), n.Link.BytesPerSecond)
}

// gives is how fast all nodes with a file give it to others together, in bytes per second.
func (w *world) gives(file, content string) (rate float64) {
	for i := range w.nodes {
		n := &w.nodes[i]
		h := w.holder(file, n.ID)
		if n.Link != nil && h != nil && h.Sums != "" && (content == "" || h.Content == content) {
			rate += n.Link.BytesPerSecond
		}
	}
	return rate
}

// giving is how long the nodes with a plan's model take to give the others what they copy, all
// at a time.
func (w *world) giving(p *Plan, content string) float64 {
	bytes := uint64(0)
	for _, s := range p.seats() {
		if w.holder(p.Model, s.Node) == nil {
			bytes += s.Forecast.LoadBytes
		}
	}
	if bytes == 0 {
		return 0
	}
	return float64(bytes) / w.gives(p.Model, content)
}

// deprived says why other nodes are not asked to give a node a model or LoRA for a while;
// nil where they may be.
func (w *world) deprived(file string, n *Node) *Blame { return w.blamedFor(n, file) }

// deprive counts what nodes of the plans were not given as blamed already: the record of it
// is there when the next plan is.
func (w *world) deprive() {
	for _, p := range w.stored {
		for _, s := range p.seats() {
			if o := w.failure(p, &s); o != nil && o.Ungiven != "" && !o.Lifted {
				w.blames[[2]string{s.Node, o.Ungiven}] = &Blame{Node: s.Node, Incarnation: s.Incarnation, Peer: o.Ungiven, Why: o.Message}
			}
		}
	}
}

// reads is how fast a node reads a deployment's model, from its own file or from other
// nodes; copied says which. ok is false where it has neither.
func (w *world) reads(in *inputs, n *Node) (rate float64, copied, ok bool) {
	if w.holder(in.model.ID, n.ID) != nil {
		return n.Load, false, true
	}
	rate = w.copies(in.model.ID, in.files[0].content, n)
	return rate, true, rate > 0 && !in.near
}

// rate is how fast a node reads a model, from its own file or from other nodes.
func (w *world) rate(model string, n *Node) float64 {
	if w.holder(model, n.ID) != nil {
		return n.Load
	}
	return w.copies(model, "", n)
}

// find is fit. Nodes without the model's file have a part only where copying it to them
// pays.
func (w *world) find(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	best, problem, err := w.fit(out, in)
	if err != nil || in.keep != nil || !w.copied(out) {
		return best, problem, err
	}
	p, near := *out, *in
	near.cuts, near.near = newCuts(), true
	plan, own, nearErr := w.fit(&p, &near)
	if saved := (p.Forecast.Step - out.Forecast.Step) * stepsToPay; nearErr != nil || saved > out.Forecast.Load-p.Forecast.Load {
		return best, problem, nil
	}
	*out, *in = p, near
	return plan, own, nil
}

// copied says whether a node of a plan has no file of its model.
func (w *world) copied(p *Plan) bool {
	for _, s := range p.seats() {
		if w.holder(p.Model, s.Node) == nil {
			return true
		}
	}
	return false
}

// given is the content of a model that nodes without a file copy; the least where there
// are several.
func (w *world) given(file string) (content string) {
	for i := range w.nodes {
		if h := w.holder(file, w.nodes[i].ID); h != nil && h.Sums != "" && (content == "" || h.Content < content) {
			content = h.Content
		}
	}
	return content
}

// noCopy says why a node without the model's file is not used where others have it;
// empty where copying is not the matter.
func (w *world) noCopy(in *inputs, n *Node) (r placement.Reason) {
	if w.holder(in.model.ID, n.ID) != nil || !n.Copies || n.Link == nil {
		return r
	}
	if w.copies(in.model.ID, in.files[0].content, n) > 0 {
		if in.near {
			r = placement.Reason{Kind: placement.ReasonNoFile, Detail: "it has no file of " + in.model.Name + ", and copying it there takes longer than it would save"}
		}
		return r
	}
	if b := w.deprived(in.model.ID, n); b != nil {
		detail := fmt.Sprintf("it has no file of %s, and could not copy it: %s; that is tried again in a while, or now by `distorch models fetch %s`", in.model.Name, b.Why, n.Name)
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: detail}
	}
	held := false
	for i := range w.nodes {
		h := w.holder(in.model.ID, w.nodes[i].ID)
		held = held || h != nil
		if h != nil && h.Sums == "" && w.nodes[i].Copies {
			detail := fmt.Sprintf("it has no file of %s, and copies that of %s once it has been read whole there; `distorch models verify` does it now", in.model.Name, w.nodes[i].Name)
			return placement.Reason{Kind: placement.ReasonNoFile, Detail: detail}
		}
	}
	if !held {
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: "it has no file of " + in.model.Name + ", and no node is there that has one; start one that does"}
	}
	return r
}

// copying says which nodes of a plan read the model from others.
func (w *world) copying(p *Plan) []string {
	var names []string
	for _, s := range p.seats() {
		if w.holder(p.Model, s.Node) == nil && !slices.Contains(names, s.Name) {
			names = append(names, s.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("%s: no file of %s there; the blocks are copied from nodes that have it, which loading counts", strings.Join(names, ", "), p.ModelName)}
}

// lastFile corrects what is said of the loss of the only node with the model's file:
// others cannot copy it then.
func (w *world) lastFile(in *inputs, losses []placement.Loss) {
	for i := range losses {
		l := &losses[i]
		others := slices.ContainsFunc(w.nodes, func(n Node) bool { return n.ID != string(l.Node) && w.holder(in.model.ID, n.ID) != nil })
		if l.Continues && !others {
			l.Continues, l.StepSeconds = false, 0
			l.Why = "no other node has a file of " + in.model.Name + "; `distorch models fetch` copies it to one"
		}
	}
}
