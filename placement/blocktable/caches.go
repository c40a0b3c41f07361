// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"fmt"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement"
)

// ApplyCaches adds a program's caches to its block table, and rules out sequence and tensor parallelism. It also
// subtracts the work that the step cache saves, because a prompt can be longer than a chunk. It does not change
// the table of a model without caches.
func ApplyCaches(m *placement.Model, p *graph.Program) error {
	if !p.Model.HasCaches() {
		return nil
	}
	empty, err := p.WithPast(0)
	if err != nil {
		return err
	}
	count := footprint.CacheCount(p)
	m.Heads, m.Caches = 0, placement.Caches{Size: fmt.Sprintf("caches=%d", count), Advice: "use a smaller size"}
	if window, ok := p.Dims["window"]; ok {
		m.Caches.Size = fmt.Sprintf("window=%d, sink=%d and %s", window, p.Dims["sink"], m.Caches.Size)
		m.Caches.Advice = "use a smaller window or size"
	}
	first := 0
	for i, r := range p.Runs {
		c := &m.Runs[i].Block
		c.Cache, c.Query, c.KeyValue = placement.Bytes(footprint.RetainedBytes(p, first)), 0, 0
		if c.Cache == 0 { // all blocks share one buffer
			c.Scratch += placement.Bytes(p.CacheBytes(first))
		}
		addWork(&m.Caches.Reading, r.Block.Cost, float64(r.Count))
		addWork(&m.Caches.Reading, empty.Runs[i].Block.Cost, -float64(r.Count))
		first += r.Count
	}
	return subtractInvariantWork(m, p)
}

// subtractInvariantWork moves the step-invariant work of the head and the blocks to m.Caches.Prompt.
func subtractInvariantWork(m *placement.Model, p *graph.Program) error {
	launches, err := p.Stage(0, p.Model.Blocks(), true, true)
	if err != nil {
		return err
	}
	invariant, err := p.StepInvariants(true, 0)
	if err != nil {
		return err
	}
	for i, parted := range invariant.AnalyseLaunches(launches, true).Split(func(int) bool { return true }) {
		switch l := launches[i]; {
		case parted == nil:
		case l.Segment == p.Head:
			addWork(&m.Head, parted.Once.Cost, -1)
			addWork(&m.Caches.Prompt, parted.Once.Cost, 1)
		case l.Block >= 0 && l.Index == 0:
			addWork(&m.Runs[l.Run].Block, parted.Once.Cost, -1)
			addWork(&m.Caches.Prompt, parted.Once.Cost, float64(m.Runs[l.Run].Count))
		}
	}
	return nil
}

// addWork adds a multiple of a segment's work to c. The result is never negative.
func addWork(c *placement.Cost, work graph.Cost, times float64) {
	c.Linear = max(0, c.Linear+float64(times*float64(work.LinearFLOPs)))
	c.Attention = max(0, c.Attention+float64(times*float64(work.AttentionFLOPs)))
	c.Elementwise = max(0, c.Elementwise+placement.Bytes(times*float64(work.MovedBytes)))
}
