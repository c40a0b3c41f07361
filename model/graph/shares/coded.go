// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// MaxCodedMembers is the largest group that can exchange a coded state.
const MaxCodedMembers = 64

// errCodedWithout is the reason why every member of a coded model needs all weights.
var errCodedWithout = errors.New("a member cannot omit streams of a model with a coded state, because it computes K and V for all tokens")

func isCoded(p *graph.Program) bool { return p.Model.StateBits() > 0 }

func isEncode(n graph.Node) bool { return n.Op == graph.OpStateEncode }

// newCodedCut divides the blocks of a model with a coded state. The graphs are used as they are,
// because the rewrite has already separated the K and V projections.
func newCodedCut(p *graph.Program, byHeads bool) (_ *DividedModel, err error) {
	if byHeads {
		return nil, &UnsupportedError{Arch: p.Model.Arch, Part: p.Model.Runs[0].Name, Why: "a coded state cannot be exchanged by heads"}
	}
	c := &DividedModel{runs: make([]cutRun, len(p.Model.Runs))}
	if c.head, err = newHead(p, &p.Model.Head); err != nil {
		return nil, err
	}
	travels, err := p.StepInvariants(false, 0)
	if err != nil {
		return nil, err
	}
	err = eachGraph(p, func(run int, name string, g *graph.Graph, entry bool, streams map[string]rows) (*block, error) {
		made, state := &dividedGraph{name: name, graph: g, groups: 1}, p.Model.Runs[run].State
		b, err := traceRows(g, p.Dims, false, streams)
		if err == nil && entry {
			c.runs[run].entry = made
			made.schedule, err = b.scheduleCodedEntry(state)
		} else if err == nil {
			c.runs[run].block = made
			made.schedule, err = b.scheduleCodedBlock(state, withoutState(travels, state))
		}
		if err != nil {
			return nil, &UnsupportedError{Arch: p.Model.Arch, Part: name, Why: err.Error()}
		}
		return b, nil
	})
	if err != nil {
		return nil, err
	}
	return c, nil
}

// propagateEncode gives codes one row for each tile, which belongs to the tile's first token. It
// also gives the copy the rows of the state, if they are not known yet.
func (b *block) propagateEncode(n *graph.Node) {
	x, first := &b.values[n.In[0]], rows{}
	for _, tile := range x.tiles() {
		first = append(first, Span{tile[0].First, tile[0].First + 1})
	}
	b.values[n.Out[0]].rows = first
	for id := n.In[1]; b.values[id].rows == nil; id = b.Nodes[b.producer[id]].In[0] {
		if b.values[id].rows = x.rows; b.producer[id] < 0 {
			return
		}
	}
}

// isCodes reports whether a value is the result of an encode.
func (b *block) isCodes(id graph.ValueID) bool {
	return b.producer[id] >= 0 && isEncode(b.Nodes[b.producer[id]])
}

// addCopies adds the rows of each copy to the streams of the first run. The first encode that reads
// a copy determines them, and it may be in a later run.
func addCopies(p *graph.Program, streams map[string]rows) error {
	return traceRuns(p, streams, func(b *block) {
		for _, id := range b.Inputs {
			if v := &b.values[id]; graph.IsStateCopy(v.name) && v.rows != nil {
				streams[v.name] = v.rows
			}
		}
	})
}

// copyOutputs returns the outputs that are copies. state names the outputs.
func (b *block) copyOutputs(state []graph.Value) (copies []graph.ValueID) {
	for k, id := range b.Outputs {
		if graph.IsStateCopy(state[k].Name) {
			copies = append(copies, id)
		}
	}
	return copies
}

// scheduleCodedEntry puts the nodes that pass on the copies into a step of their own, because they
// run for all rows.
func (b *block) scheduleCodedEntry(state []graph.Value) (schedule, error) {
	d := b.newSchedule()
	if b.isCoded || slices.Contains(b.isExchanged, true) {
		return d, errors.New("it computes attention between two runs of blocks")
	}
	for _, id := range b.copyOutputs(state) {
		i := b.producer[id]
		if n := &b.Nodes[i]; n.Op != graph.OpReshape || !graph.IsStateCopy(b.values[n.In[0]].name) {
			return d, errors.New("it changes a copy of the state between two runs of blocks")
		}
		d.stepOf[i].Kind = Project
	}
	return d, nil
}

// scheduleCodedBlock assigns each node of a block with a coded state to a step.
func (b *block) scheduleCodedBlock(state []graph.Value, steady graph.StepInvariants) (schedule, error) {
	d, level := b.newSchedule(), b.decodeLevels()
	projected, err := b.projectedNodes(state)
	if err != nil {
		return d, err
	}
	early := b.withProducers(func(i int) bool { return isEncode(b.Nodes[i]) && level[i] == 0 })
	waits := slices.Clone(projected) // by node: it depends on a Project step
	for i := range b.Nodes {
		waits[i] = waits[i] || slices.ContainsFunc(b.Nodes[i].In, func(id graph.ValueID) bool { return b.producer[id] >= 0 && waits[b.producer[id]] })
	}
	// Rest ends at matrix products. A norm must stay with its reader, because a kernel may fuse the two.
	ahead := b.withProducers(func(i int) bool {
		return !waits[i] && (b.Nodes[i].Op == graph.OpLinear || b.Nodes[i].Op == graph.OpLowRankAdd)
	})
	still, latest := steady.WorthCaching(b.Graph), b.latestExchanges(level)
	for i, n := range b.Nodes {
		switch whole := b.values[n.Out[0]].rows == nil; {
		case whole && waits[i]:
			return d, fmt.Errorf("%s depends on the tokens, but has no row for each", b.values[n.Out[0]].name)
		case early[i] && (whole || projected[i]):
			d.stepOf[i].Kind = Once
		case early[i] || isEncode(n):
			d.stepOf[i] = Step{level[i], Keys}
		case whole && still[i]:
			d.stepOf[i].Kind = Invariant
		case whole:
			d.stepOf[i].Kind = Replicated
		case projected[i]:
			d.stepOf[i] = Step{max(level[i]-1, 0), Project}
		case ahead[i]:
			d.stepOf[i].Kind = Rest
		default:
			d.stepOf[i] = Step{latest[i], Heads}
		}
	}
	return d, nil
}

// withProducers marks the selected nodes and all nodes on which they depend.
func (b *block) withProducers(isSelected func(node int) bool) []bool {
	marked := make([]bool, len(b.Nodes))
	for i := range b.Nodes {
		if isSelected(i) {
			b.markProducers(b.Nodes[i].Out, marked, func(int, graph.ValueID) bool { return true })
		}
	}
	return marked
}

// decodeLevels returns for each node the number of consecutive exchanges that it depends on.
func (b *block) decodeLevels() []int {
	level := make([]int, len(b.Nodes))
	for i, n := range b.Nodes {
		for _, id := range n.In {
			if by := b.producer[id]; by >= 0 {
				level[i] = max(level[i], level[by])
			}
		}
		if n.Op == graph.OpStateDecode {
			level[i]++
		}
	}
	return level
}

// latestExchanges returns for each node the last exchange whose Heads step may compute it. Work is
// scheduled as late as possible, so that it overlaps the transfer of the codes that it leads to.
func (b *block) latestExchanges(level []int) []int {
	latest := slices.Repeat([]int{max(slices.Max(level)-1, 0)}, len(b.Nodes))
	for i, n := range slices.Backward(b.Nodes) {
		if isEncode(n) {
			latest[i] = level[i] - 1
		}
		for _, id := range n.In {
			if by := b.producer[id]; by >= 0 {
				latest[by] = min(latest[by], latest[i])
			}
		}
	}
	return latest
}

// projectedNodes marks the row-wise nodes that every member computes for all rows. They lead from
// the codes to the new copies and to K and V. It returns an error if one needs an uncoded state.
func (b *block) projectedNodes(state []graph.Value) (marked []bool, err error) {
	results := b.copyOutputs(state)
	for id, isKeyOrValue := range b.isExchanged {
		if isKeyOrValue {
			results = append(results, graph.ValueID(id))
		}
	}
	marked = make([]bool, len(b.Nodes))
	b.markProducers(results, marked, func(_ int, id graph.ValueID) bool { return b.values[id].rows != nil && !b.isCodes(id) })
	for i, n := range b.Nodes {
		for _, id := range n.In {
			if v := &b.values[id]; marked[i] && b.producer[id] < 0 && v.rows != nil && !graph.IsStateCopy(v.name) {
				return nil, fmt.Errorf("its keys or values depend on the uncoded state %s", v.name)
			}
		}
	}
	return marked, nil
}

// layOutCodedWindow lets all runs share one range of the window, because every member waits for all
// others in each block. The checksums follow that range.
func (s *Sized) layOutCodedWindow() {
	exchanges := 1
	for _, r := range s.runs {
		s.checksums = max(s.checksums, r.block.sizes[Window])
		for i := range r.block.items {
			exchanges = max(exchanges, r.block.items[i].ProducedAt+1)
		}
	}
	s.Sizes[Window] = graph.Aligned(s.Checksum(exchanges, 0, 0).At) + graph.Align // for writes that only signal progress
}

// Checksum returns the range of the window for the checksum of a member's chunk of codes.
func (s *Sized) Checksum(exchange, member, chunk int) ByteRange {
	const size = 4
	return ByteRange{s.checksums + tensor.Bytes((exchange*MaxCodedMembers+member)*StateChunks+chunk)*size, size}
}

// EntryCopies returns the piece that passes all rows of the copies through a run's entry. It is nil
// if there are no copies.
func (s *Sized) EntryCopies(run int) (*Piece, error) {
	b, err := s.part(run, true)
	if err != nil {
		return nil, err
	}
	return b.piece(s.Program.Model.Runs[run].Name+".entry.copies", Step{Kind: Project}, 0, Span{End: s.Tokens})
}

// Repeated returns the cost of a block's Project steps, which every member computes for all rows.
// It is zero without a coded state.
func (s *Sized) Repeated(run int) (sum graph.Cost, err error) {
	steps, _ := s.Steps(run)
	for _, at := range steps {
		if at.Kind != Project {
			continue
		}
		p, err := s.Piece(run, at, 0, Span{End: s.Tokens})
		if err != nil {
			return sum, err
		}
		if p != nil {
			sum.LinearFLOPs += p.Segment.Cost.LinearFLOPs
			sum.MovedBytes += p.Segment.Cost.MovedBytes
			sum.WeightElements += p.Segment.Cost.WeightElements
		}
	}
	return sum, nil
}
