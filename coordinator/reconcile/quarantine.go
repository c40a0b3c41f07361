// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

// ReasonUnreachable rejects a node that is registered, but whose process other nodes cannot reach.
const ReasonUnreachable placement.ReasonKind = "unreachable"

// Blame is a quarantine record. Without a Peer, the node's process is unreachable. If Peer is a node, the
// process cannot reach that peer's. Peer may also be the id of a model or LoRA that the node could not
// download, or of a deployment whose next plan it could not load.
type Blame struct {
	Node, Incarnation     string
	Peer, PeerIncarnation string // empty: the node itself
	Why                   string
	Stalled               bool // the process answers, but a forward makes no progress on it
}

// quarantines indexes quarantine records by node and peer. The peer is "" for the node itself.
type quarantines map[[2]string]*Blame

// nodeQuarantine returns the quarantine of a node's current process, or nil. It does not apply
// after a restart.
func (w *reconciler) nodeQuarantine(n *Node) *Blame { return w.subjectQuarantine(n, "") }

// subjectQuarantine is nodeQuarantine for a model, LoRA or deployment, whose id the record stores as its peer.
func (w *reconciler) subjectQuarantine(n *Node, subject string) *Blame {
	if b := w.quarantined[[2]string{n.ID, subject}]; b != nil && b.Incarnation == n.Incarnation {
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

// between returns the quarantine of the link between two processes in either direction, or nil. Both
// directions are needed: frames travel in one, and the requests for them in the other.
func (all quarantines) between(a, b linkEnd) *Blame {
	for _, direction := range [][2]linkEnd{{a, b}, {b, a}} {
		x := all[[2]string{direction[0].node, direction[1].node}]
		if x != nil && x.Incarnation == direction[0].incarnation && (x.PeerIncarnation == "" || x.PeerIncarnation == direction[1].incarnation) {
			return x
		}
	}
	return nil
}

// requiredLinks returns the pairs of nodes that must reach each other: adjacent stages, the ranks of an
// island, and each stage or member with its donors. Sequence-parallel members are not included, because they
// continue without an unreachable member.
func (p *Plan) requiredLinks() (out [][2]linkEnd) {
	for i := range p.Stages {
		s := &p.Stages[i]
		own := linkEnd{s.Node, s.Incarnation}
		if i > 0 && p.Stages[i-1].Pipeline == s.Pipeline {
			out = append(out, [2]linkEnd{{p.Stages[i-1].Node, p.Stages[i-1].Incarnation}, own})
		}
		for k := 1; s.needsAllMembers() && k < len(s.Members); k++ {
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

// Parted returns the quarantine record of a link that a plan needs, or nil.
func Parted(all []Blame, p *Plan) *Blame {
	known := quarantines{}
	for i := range all {
		known[[2]string{all[i].Node, all[i].Peer}] = &all[i]
	}
	for _, link := range p.requiredLinks() {
		if b := known.between(link[0], link[1]); b != nil {
			return b
		}
	}
	return nil
}

// arePartitioned reports whether two nodes cannot reach each other.
func (w *reconciler) arePartitioned(a, b *Node) bool {
	return a != nil && b != nil && w.quarantined.between(linkEnd{a.ID, a.Incarnation}, linkEnd{b.ID, b.Incarnation}) != nil
}

// partitionedLink returns the two nodes of a quarantined link that a plan needs, or nil and nil.
func (w *reconciler) partitionedLink(p *Plan) (a, b *Node) {
	if len(w.quarantined) == 0 {
		return nil, nil
	}
	for _, link := range p.requiredLinks() {
		if a, b := w.node[link[0].node], w.node[link[1].node]; w.arePartitioned(a, b) {
			return a, b
		}
	}
	return nil, nil
}

// PartedError reports that a deployment fits only if it uses the link between two nodes that cannot reach each other.
type PartedError struct{ Label, From, To string }

func (e *PartedError) Error() string {
	return fmt.Sprintf("%s: it fits only on nodes %s and %s together, which do not reach each other; look at the network between them, or add a node", e.Label, e.From, e.To)
}

// maxPartitionRetries bounds how many nodes are excluded, one after another, to find a plan that
// needs no quarantined link.
const maxPartitionRetries = 3

// fitAroundPartitions is fitWithDownloads for a cluster with quarantined links. The search avoids such a link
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
	if len(in.skippedNodes) == maxPartitionRetries {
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
		f.in.withheld, f.in.skippedNodes = newWithheldByForm(), append(slices.Clone(in.skippedNodes), n.ID)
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

func isPartedError(err error) bool {
	_, ok := errors.AsType[*PartedError](err)
	return ok
}
