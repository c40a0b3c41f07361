// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

// groupBlocks clusters the blocks of a recorded model into a few kinds, and rewrites its tables, which have
// one run per block. The memory of each stage is checked afterwards with the exact blocks.
func (t *costTable) groupBlocks() {
	kinds := planner.ClusterBlocks(t.packed.Runs)
	for _, m := range []*placement.Model{&t.packed, &t.stored, &t.discrete[formPacked], &t.discrete[formStored]} {
		addOverheads(m, t.program)
		m.Runs = planner.GroupBlocks(m.Runs, kinds)
	}
}

// addOverheads adds the costs for each operation to a table that still has a run for each block.
func addOverheads(m *placement.Model, p *graph.Program) {
	total := 0
	issue := func(s *graph.Segment) float64 {
		if s.Recorded() == nil {
			return 0
		}
		total += s.Recorded().Operations
		return recording.IssueSeconds(s.Recorded().Operations)
	}
	m.Head.Issue, m.Tail.Issue = issue(p.Head), issue(p.Tail)
	for i := range m.Runs {
		m.Runs[i].Block.Issue = issue(p.Runs[i].Block)
	}
	m.MinStep = recording.ReplaySeconds(total)
}
