// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

// correctGraphs gives models the graphs that this build makes of them. Agents of every
// build run what a model's record has, so that the leader's build decides for the
// whole cluster, and a correction reaches nodes that are not updated yet.
//
// Where leaders of two builds take turns, each writes a graph once: nobody else
// changes it while one leads.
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
	return p.Recorded == nil && m != nil && m.Graph != nil && p.Graph != m.Digest
}
