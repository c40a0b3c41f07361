// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

// correctGraphs returns the writes that replace outdated graphs in model records with the graphs of this
// build. Agents of every build run the graph in the record. The leader's build therefore decides for the
// whole cluster, and a correction also reaches nodes that have not been updated.
//
// If leaders of two builds alternate, each writes a graph once per term, because only the leader changes it.
func (w *reconciler) correctGraphs() (out []Effect) {
	for id, m := range w.model {
		if m.Corrected != nil {
			out = append(out, Effect{Model: id, Graph: m.Corrected, Why: "this build makes another graph of " + m.Name})
		}
	}
	return out
}

// hasOutdatedGraph reports whether a plan was made for another graph than its model has.
func (w *reconciler) hasOutdatedGraph(p *Plan) bool {
	m := w.model[p.Model]
	if m != nil && p.Causal {
		m = m.AsCausal()
	}
	return p.Recorded == nil && m != nil && m.Graph != nil && p.Graph != m.Digest
}
