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

// A sharded member stores only its own rows of each value, and all rows of the head groups that it attends. Its
// window has one block, and a layout of its own: the rows of the tail's result, one signal for each member, and then
// the exchanged values. It computes row-wise steps in chunks, so that its scratch memory is small too.

const (
	// maxShardChunk limits the tokens of a chunk. Matrix products of this size are still efficient.
	maxShardChunk = 4096
	// chunkUnit is a multiple of the rows that kernels compute together.
	chunkUnit = 128
	// chunksPerSequence is the number of chunks into which a short sequence is divided.
	chunksPerSequence = 32
	// boundarySlack limits the tokens by which a leader moves the boundary between two members, to align it.
	boundarySlack = 256
	// minShardWindow lets every window receive a bundle of small messages.
	minShardWindow = 64 << 10
)

// Split partitions n tokens or head groups in proportion to weights.
func Split(n int64, weights ...float64) []Span {
	sum, before := 0.0, 0.0
	for _, w := range weights {
		sum += w
	}
	out := make([]Span, len(weights))
	at := int64(0)
	for i, w := range weights {
		before += w
		end := int64(before/sum*float64(n) + 0.5)
		if i == len(weights)-1 {
			end = n
		}
		out[i] = Span{First: at, End: end}
		at = end
	}
	return out
}

// Partition divides a forward among the members of a group that exchanges heads.
type Partition struct {
	Tokens []Span    // by member
	Heads  []float64 // each member's relative share of the attention
}

// Groups returns the head groups, of n, that each member attends. Members without tokens attend none. The first member
// attends all if no member with tokens has a share.
func (p Partition) Groups(n int) []Span {
	weights := slices.Clone(p.Heads)
	for k, s := range p.Tokens {
		if s.Len() == 0 {
			weights[k] = 0
		}
	}
	if !slices.ContainsFunc(weights, func(w float64) bool { return w > 0 }) {
		weights[0] = 1
	}
	return Split(int64(n), weights...)
}

// shard is one member's part of a Partition.
type shard struct {
	Partition
	member int
}

// storage says which rows of a block's values are stored. The zero value stores all.
type storage struct {
	shard         *shard
	streams       map[string]rows // the block's input state
	hasAllOutputs bool            // the outputs are stored for all members' rows
}

// stateBytes returns the stored size of a state value.
func (s storage) stateBytes(v graph.Tensor) tensor.Bytes {
	r := s.streams[v.Name]
	if s.shard == nil || r.count() == 0 {
		return v.Bytes
	}
	return v.Bytes / tensor.Bytes(r.count()) * tensor.Bytes(rows(r.indicesIn(s.shard.Tokens[s.shard.member])).count())
}

var errNoShards = errors.New("members cannot hold only their own tokens of this request")

// NewSharded is like NewByHeads, for members that allocate only for their own share. See DividedModel.AtShard.
func NewSharded(p *graph.Program, groups int) (*DividedModel, error) {
	c, err := NewByHeads(p, groups)
	if err != nil {
		return nil, err
	}
	if p, err = Single(p); err != nil {
		return nil, err
	}
	c.isSharded = true
	if c.head, err = newHead(p, withoutDeadNodes(&p.Model.Head)); err != nil {
		return nil, err
	}
	err = eachGraph(p, func(run int, _ string, _ *graph.Graph, entry bool, streams map[string]rows) (*block, error) {
		if entry {
			return traceRows(c.runs[run].entry.graph, p.Dims, true, streams)
		}
		divided := c.runs[run].block
		b, err := traceRows(divided.graph, p.Dims, true, streams)
		if err == nil {
			divided.schedule.recomputed = b.findRecomputed(divided.schedule)
		}
		return b, err
	})
	return c, err
}

// withoutDeadNodes returns a graph without the nodes that no output needs, such as those of taps. Such a node reads all
// rows of its input, so every member would compute and store that input for all tokens.
func withoutDeadNodes(g *graph.Graph) *graph.Graph {
	out, isNeeded := *g, make([]bool, len(g.Values))
	for _, id := range g.Outputs {
		isNeeded[id] = true
	}
	out.Nodes, out.Taps = nil, nil
	for _, n := range slices.Backward(g.Nodes) {
		if !slices.ContainsFunc(n.Out, func(id graph.ValueID) bool { return isNeeded[id] }) {
			continue
		}
		for _, id := range n.In {
			isNeeded[id] = true
		}
		out.Nodes = append(out.Nodes, n)
	}
	slices.Reverse(out.Nodes)
	return &out
}

// AtShard is like At, but lays out the buffers of one member of a partition. Its pieces exist only for that member's
// tokens and head groups. The members must share the tail, and wait for each other after every block. The cut must
// come from NewSharded.
func (c *DividedModel) AtShard(p *graph.Program, of Partition, member int) (*Sized, error) {
	s, err := c.at(p, &shard{of, member})
	switch {
	case err != nil:
		return nil, err
	case s.Program != p:
		return nil, fmt.Errorf("%w, because it is a batch; send one video at a time", errNoShards)
	case s.tail == nil:
		return nil, fmt.Errorf("%w: %w", errNoShards, errTailNotShared)
	}
	s.signals = s.tail.sizes[Next]
	first := s.Signal(len(of.Tokens)).At
	for _, r := range s.runs {
		r.block.shiftWindow(first)
		s.Sizes[Window] = max(s.Sizes[Window], first+r.block.sizes[Window], minShardWindow)
	}
	return s, nil
}

// Signal returns the range of a sharded window with which a member announces the end of a block.
func (s *Sized) Signal(member int) ByteRange {
	return ByteRange{At: s.signals + tensor.Bytes(member)*graph.Align, Bytes: graph.Align}
}

// Reserve returns the layout for which a sharded member allocates its buffers. tokens and heads hold all members'
// relative shares. The layout has spare tokens at both ends, because the leader aligns the boundaries between members.
// s must come from c.At.
func (c *DividedModel) Reserve(s *Sized, tokens, heads []float64, member int) (*Sized, error) {
	of := Partition{Split(s.Tokens, tokens...), heads}
	own := &of.Tokens[member]
	*own = Span{max(own.First-boundarySlack, 0), min(own.End+boundarySlack, s.Tokens)}
	return c.AtShard(s.Program, of, member)
}

// ChunkTokens returns the number of tokens in a sharded member's chunk. s must have the workload's dimensions.
func (s *Sized) ChunkTokens() int64 {
	return min(max(s.Tokens/chunksPerSequence/chunkUnit, 1)*chunkUnit, maxShardChunk)
}

// Chunks divides s into spans of n tokens. The last one also takes a remainder of less than a quarter of that.
func (s Span) Chunks(n int64) (chunks []Span) {
	for first := s.First; first < s.End; first = chunks[len(chunks)-1].End {
		chunk := Span{first, first + n}
		if s.End-chunk.End < n/4 {
			chunk.End = s.End
		}
		chunks = append(chunks, chunk)
	}
	return chunks
}

// IsRowWise reports whether a sharded member computes a step in chunks. isHead says that it is a step of the head.
func (at Step) IsRowWise(isHead bool) bool {
	return at.Kind == Keys || at.Kind == Rest || at.Kind == Invariant && isHead
}

// LargestChunk returns a piece that needs at least as much scratch memory as the piece of any chunk, or nil if the
// step has no work. It builds pieces of two chunks at both ends of the sequence, because the ends may belong to
// different streams.
func (s *Sized) LargestChunk(piece func(Span) (*Piece, error)) (largest *Piece, err error) {
	n := min(2*s.ChunkTokens(), s.Tokens)
	for _, span := range []Span{{0, n}, {s.Tokens - n, s.Tokens}} {
		p, err := piece(span)
		if err != nil {
			return nil, err
		}
		if p != nil && (largest == nil || p.Segment.Arena > largest.Segment.Arena) {
			largest = p
		}
	}
	if largest == nil { // It may have work for a stream in between.
		return piece(Span{End: s.Tokens})
	}
	return largest, nil
}

// ShardScratch returns the scratch memory of a sharded member's largest piece: its arena and the engine's temporaries.
// s must come from DividedModel.At.
func (s *Sized) ShardScratch(temporaries func(*graph.Segment) tensor.Bytes) (maximum tensor.Bytes, err error) {
	tail, err := s.Tail()
	if err != nil {
		return 0, err
	}
	add := func(isRowWise bool, piece func(Span) (*Piece, error)) {
		var p *Piece
		var failure error
		if isRowWise {
			p, failure = s.LargestChunk(piece)
		} else {
			p, failure = piece(Span{End: s.Tokens})
		}
		if err = errors.Join(err, failure); p == nil {
			return
		}
		maximum = max(maximum, p.Segment.Arena+temporaries(p.Segment))
	}
	add(false, func(Span) (*Piece, error) { return tail.Rest, nil })
	add(true, tail.Piece)
	for _, at := range s.HeadSteps() {
		add(at.IsRowWise(true), func(own Span) (*Piece, error) { return s.Head(at, own) })
	}
	for run := range s.runs {
		add(true, func(own Span) (*Piece, error) { return s.Entry(run, own) })
		steps, _ := s.Steps(run)
		for _, at := range steps {
			add(at.IsRowWise(false), func(own Span) (*Piece, error) { return s.Piece(run, at, 0, own) })
		}
	}
	return maximum, err
}
