// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/internal/event"
)

// isUsedByOthers reports whether a program other than the deployment's own ComfyUI uses a GPU. An agent cannot tell
// that ComfyUI from a game, so on its machine the mark counts only for GPUs that are known not to be ComfyUI's.
func (s *Spec) isUsedByOthers(n *Node, device string) bool {
	d := n.device(device)
	if d == nil || d.OtherUse == "" {
		return false
	}
	if !s.ComfyUI.Has(n.Name) {
		return true
	}
	own := devicename.List(s.ComfyUI.Devices)
	return (len(own) > 0 || s.isLimitedOn(n)) && !own.HasDevice(n.ID, n.Name, device)
}

// otherUseCause returns why an idle entry leaves its GPU to another program, or the zero cause. A recently used entry
// stays, because its user has chosen that GPU in spite of the program.
func (w *reconciler) otherUseCause(e *entry) cause {
	if e.use().IsRecent {
		return cause{}
	}
	for i, spec := range e.specs {
		if !e.loadedPlan(i).hasStages() {
			continue
		}
		for _, s := range e.loadedPlan(i).assignments() {
			if n := w.node[s.Node]; n != nil && spec.isUsedByOthers(n, s.Device) {
				return cause{class: event.CauseDrained, text: "another program uses " + devicename.Join(n.label(), s.Device)}
			}
		}
	}
	return cause{}
}

// explainPausedGPU replaces the reason for a refusal if the deployment is limited to GPUs that their agent has left to
// another program. It reports whether it did.
func (w *reconciler) explainPausedGPU(spec *Spec, p *Proposal) bool {
	paused := ""
	for i := range w.nodes {
		n := &w.nodes[i]
		if slices.ContainsFunc(n.Devices, func(d Device) bool { return !spec.excludesDevice(n, d.Name) }) {
			return false
		}
		for _, gpu := range n.PausedGPUs {
			if !spec.excludesDevice(n, gpu) {
				paused = devicename.Join(n.label(), gpu)
			}
		}
	}
	if paused == "" {
		return false
	}
	p.Err = fmt.Errorf("%s: %w: another program uses %s, which resumes automatically", label(spec), errPaused, paused)
	p.Plan.Infeasible = p.Err.Error()
	p.Plan.Paused = true
	return true
}
