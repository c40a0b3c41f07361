// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"strings"
)

// explainRefusal names the failures behind a refusal. Placement sees a failed donor as a node
// without free memory, and does not see a failed device at all, so its own reason would be false.
func (w *reconciler) explainRefusal(spec *Spec, p *Proposal) {
	if p == nil || p.Err == nil || p.Plan.isWaiting() || p.Plan.LacksRAM != "" {
		return
	}
	var reasons []string
	for _, b := range p.Plan.Barred {
		switch {
		case b.Donor:
			reasons = append(reasons, fmt.Sprintf("node %s failed as a donor of RAM: %s", b.Name, b.Message))
		case b.Device != "":
			reasons = append(reasons, fmt.Sprintf("device %s of node %s failed: %s", b.Device, b.Name, b.Message))
		}
	}
	for i := range w.nodes {
		for _, l := range w.nodes[i].Lost {
			isNamed := spec.Allocation == "" || strings.Contains(spec.Allocation, l.Name)
			if isNamed && !spec.excludesDevice(&w.nodes[i], l.Name) {
				reasons = append(reasons, fmt.Sprintf("node %s lost device %s: %s", w.nodes[i].Name, l.Name, l.Reason))
			}
		}
	}
	if len(reasons) == 0 {
		return
	}
	text := label(spec) + ": " + strings.Join(reasons, "; ")
	if !spec.isManual() {
		text += "; without that: " + strings.TrimPrefix(p.Plan.Infeasible, label(spec)+": ")
	}
	p.Plan.Infeasible = text
}
