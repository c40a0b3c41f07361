// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// ReasonPaused rejects a node that leaves its devices to the PC's owner.
const ReasonPaused placement.ReasonKind = "paused"

// errPaused is in the chain of a refusal that ends when nodes resume.
var errPaused = errors.New("it needs a PC that is paused")

// errOtherProtocol is in the chain of a refusal that ends when nodes are upgraded.
var errOtherProtocol = errors.New("it waits for an upgrade")

// Pause says why a node leaves its devices to the PC's owner, or waits for an upgrade. Unlike a drained node, it
// unloads its stages even if they fit nowhere else.
type Pause struct {
	Detail      string
	IsManual    bool
	IsFinishing bool // its loaded stages still serve
	// IsForUpgrade is set for a node that speaks another protocol. Detail then includes the fix.
	IsForUpgrade bool
}

// hasOtherProtocol reports whether a node gets no work until it or the coordinator is upgraded.
func (n *Node) hasOtherProtocol() bool { return n.Pause != nil && n.Pause.IsForUpgrade }

// describePause returns the reason for a node's pause, and the fix.
func (n *Node) describePause() string {
	if n.Pause.IsForUpgrade {
		return n.Pause.Detail
	}
	if n.Pause.IsManual {
		return "run `distorch resume` on " + n.Name
	}
	return n.Name + " is paused while " + n.Pause.Detail + ", and resumes automatically"
}

// pauseCause returns the cause for leaving the first of the nodes that has unloaded its stages, or the zero cause.
func (w *reconciler) pauseCause(ids ...string) cause {
	for _, id := range ids {
		switch n := w.node[id]; {
		case n == nil || n.Pause == nil || n.Pause.IsFinishing:
		case n.hasOtherProtocol():
			return cause{class: event.CauseDrained, text: n.Pause.Detail}
		default:
			return cause{class: event.CauseDrained, text: "node " + n.Name + " is paused: " + n.Pause.Detail}
		}
	}
	return cause{}
}

// explainPause replaces the reason for a refusal if the deployment would fit without the pauses. p may be nil.
func (w *reconciler) explainPause(spec *Spec, p *Proposal) {
	if p == nil || p.Err == nil || p.Plan.isWaiting() || w.explainPausedGPU(spec, p) {
		return
	}
	resumed := *w.snapshot
	resumed.Nodes = slices.Clone(w.nodes)
	var fixes []string
	kind := errPaused
	for i := range resumed.Nodes {
		if n := &resumed.Nodes[i]; n.Pause != nil {
			fixes = append(fixes, n.describePause())
			if n.hasOtherProtocol() {
				kind = errOtherProtocol
			}
			n.Pause = nil
		}
	}
	if len(fixes) == 0 || Propose(resumed, *spec).Err != nil {
		return
	}
	slices.Sort(fixes)
	p.Err = fmt.Errorf("%s: %w: %s", label(spec), kind, strings.Join(fixes, "; "))
	p.Plan.Infeasible, p.Plan.Paused = p.Err.Error(), true
}
