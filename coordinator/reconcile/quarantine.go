// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

// ReasonUnreachable is the reason of a node whose process others do not reach, though
// its record is there.
const ReasonUnreachable placement.ReasonKind = "unreachable"

// Blame says that a node's process cannot be reached or, with a peer, that it
// does not reach that one's. In the place of the peer may be the id of a model or LoRA
// whose files no other node gave it, or of a deployment that it could not load a next plan of.
type Blame struct {
	Node, Incarnation     string
	Peer, PeerIncarnation string // empty: the node itself
	Why                   string
}

// quarantines indexes quarantine records by node and peer. The peer is "" for the node itself.
type quarantines map[[2]string]*Blame

// nodeQuarantine returns the quarantine of a node's current process, or nil. It does not apply
// after a restart.
func (w *reconciler) nodeQuarantine(n *Node) *Blame { return w.subjectQuarantine(n, "") }

// subjectQuarantine is nodeQuarantine for a subject, which the record stores in the place of the
// peer.
func (w *reconciler) subjectQuarantine(n *Node, what string) *Blame {
	if b := w.quarantined[[2]string{n.ID, what}]; b != nil && b.Incarnation == n.Incarnation {
		return b
	}
	return nil
}

// withFailedLoaders adds to a deployment's excluded nodes those that failed to load its next plan.
// They are excluded only while the current plan works.
func (w *reconciler) withFailedLoaders(spec *Spec, barred []Barred) []Barred {
	out := slices.Clone(barred)
	for i := range w.nodes {
		known := slices.ContainsFunc(barred, func(b Barred) bool { return b.Node == w.nodes[i].ID }) // perhaps for one device only
		if b := w.subjectQuarantine(&w.nodes[i], spec.ID); b != nil && !known {
			out = append(out, Barred{Node: b.Node, Name: w.nodes[i].Name, Failed: true, Message: b.Why})
		}
	}
	return out
}

// linkEnd is a node's process at one end of a link.
type linkEnd struct{ node, incarnation string }

// between returns the quarantine of the link between two processes in either direction, or nil.
// Frames travel one way, and the requests for them the other.
func (all quarantines) between(a, b linkEnd) *Blame {
	for _, way := range [][2]linkEnd{{a, b}, {b, a}} {
		x := all[[2]string{way[0].node, way[1].node}]
		if x != nil && x.Incarnation == way[0].incarnation && (x.PeerIncarnation == "" || x.PeerIncarnation == way[1].incarnation) {
			return x
		}
	}
	return nil
}

// neighbours are the nodes of a plan that need each other: stages next to each other, ranks of
// an island, and a stage or member and a node that keeps its blocks. Members that share tokens do
// without one that they do not reach.
func (p *Plan) neighbours() (out [][2]linkEnd) {
	for i := range p.Stages {
		s := &p.Stages[i]
		own := linkEnd{s.Node, s.Incarnation}
		if i > 0 && p.Stages[i-1].Pipeline == s.Pipeline {
			out = append(out, [2]linkEnd{{p.Stages[i-1].Node, p.Stages[i-1].Incarnation}, own})
		}
		for k := 1; s.island() && k < len(s.Members); k++ {
			for _, m := range s.Members[:k] {
				out = append(out, [2]linkEnd{{m.Node, m.Incarnation}, {s.Members[k].Node, s.Members[k].Incarnation}})
			}
		}
	}
	for _, s := range p.assignments() {
		for _, t := range s.Tiers {
			if t.Kind == placement.TierRemote {
				out = append(out, [2]linkEnd{{s.Node, s.Incarnation}, {t.Node, t.Incarnation}})
			}
		}
	}
	return out
}

// Parted is the blame of two neighbours of a plan for not reaching each other, or nil.
func Parted(all []Blame, p *Plan) *Blame {
	known := quarantines{}
	for i := range all {
		known[[2]string{all[i].Node, all[i].Peer}] = &all[i]
	}
	for _, two := range p.neighbours() {
		if b := known.between(two[0], two[1]); b != nil {
			return b
		}
	}
	return nil
}

// arePartitioned reports whether two nodes cannot reach each other.
func (w *reconciler) arePartitioned(a, b *Node) bool {
	return a != nil && b != nil && w.quarantined.between(linkEnd{a.ID, a.Incarnation}, linkEnd{b.ID, b.Incarnation}) != nil
}

// partitionedLink returns the quarantine of a link that a plan needs, or nil.
func (w *reconciler) partitionedLink(p *Plan) (a, b *Node) {
	if len(w.quarantined) == 0 {
		return nil, nil
	}
	for _, two := range p.neighbours() {
		if a, b := w.node[two[0].node], w.node[two[1].node]; w.arePartitioned(a, b) {
			return a, b
		}
	}
	return nil, nil
}

// PartedError says that a deployment fits only with two nodes next to each other that do not
// reach each other.
type PartedError struct{ Label, From, To string }

func (e *PartedError) Error() string {
	return fmt.Sprintf("%s: it fits only on nodes %s and %s together, which do not reach each other; look at the network between them, or add a node", e.Label, e.From, e.To)
}

// maxPartitionRetries bounds how many nodes are excluded, one after another, to find a plan that
// needs no quarantined link.
const maxPartitionRetries = 3

// fitAroundPartitions is fit for a cluster with quarantined links. The search avoids such a link
// where it can, and otherwise excludes one of its nodes.
func (w *reconciler) fitAroundPartitions(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	best, problem, err := w.fitWithDownloads(out, in)
	if len(w.quarantined) == 0 || err != nil {
		return best, problem, err
	}
	a, b := w.partitionedLink(out)
	if a == nil {
		return best, problem, nil
	}
	refused := &PartedError{Label: label(in.spec), From: a.Name, To: b.Name}
	if len(in.without) == maxPartitionRetries {
		return nil, problem, refused
	}
	type found struct {
		plan    Plan
		in      inputs
		best    *placement.Plan
		problem placement.Problem
	}
	var chosen *found
	for _, n := range []*Node{a, b} {
		f := found{plan: *out, in: *in}
		f.in.cuts, f.in.without = newWithheldByForm(), append(slices.Clone(in.without), n.ID)
		if f.best, f.problem, err = w.fitAroundPartitions(&f.plan, &f.in); err == nil && (chosen == nil || f.plan.Forecast.Step < chosen.plan.Forecast.Step) {
			chosen = &f
		}
	}
	if chosen == nil {
		return nil, problem, refused
	}
	*out, *in = chosen.plan, chosen.in
	return chosen.best, chosen.problem, nil
}

// partitionLinks returns prohibitively slow links for the pairs of nodes that cannot reach each
// other.
func (w *reconciler) partitionLinks(nodes []placement.Node) (out []placement.PeerLink) {
	if len(w.quarantined) == 0 {
		return nil
	}
	for i := range nodes {
		for k := range nodes {
			a, b := w.node[string(nodes[i].ID)], w.node[string(nodes[k].ID)]
			if i != k && nodes[i].Rejected.Kind == "" && nodes[k].Rejected.Kind == "" && w.arePartitioned(a, b) {
				out = append(out, placement.PeerLink{From: nodes[i].ID, To: nodes[k].ID, BytesPerSecond: 1, Latency: 60})
			}
		}
	}
	return out
}

func isParted(err error) bool {
	_, ok := errors.AsType[*PartedError](err)
	return ok
}
