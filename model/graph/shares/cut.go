// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// DividedModel is a model whose blocks are divided into pieces. It is valid for every request within the workload
// that it was created for.
type DividedModel struct {
	head      *dividedGraph
	runs      []cutRun
	byHeads   bool
	isSharded bool // see NewSharded
	// omitted names the streams of which this member has no tokens.
	omitted []string
}

type cutRun struct{ entry, block *dividedGraph }

// dividedGraph is the head, an entry or a block, with its nodes assigned to pieces.
type dividedGraph struct {
	name     string
	graph    *graph.Graph
	schedule schedule
	groups   int
	skip     []bool // by node: unused because of omitted streams; nil if none are omitted
}

// New divides the blocks of a program for members that all-gather K and V. It splits the attention heads
// into at most the given number of groups. It returns an *UnsupportedError if the model cannot be partitioned by
// tokens. If the model has a coded state, members all-gather the codes instead, and heads form one group.
func New(p *graph.Program, groups int) (*DividedModel, error) { return newCut(p, groups, false) }

// MaxHeadGroups exceeds the number of heads of any model. Pass it as groups to put each head in its own group.
const MaxHeadGroups = 256

// NewByHeads is like New, but for a Ulysses-style all-to-all: one member computes the attention of each
// group of heads for all tokens.
func NewByHeads(p *graph.Program, groups int) (*DividedModel, error) { return newCut(p, groups, true) }

func newCut(p *graph.Program, groups int, heads bool) (*DividedModel, error) {
	if p.Model.HasCaches() {
		return nil, fmt.Errorf("sequence parallelism does not support the caches of this %s model: split it by layers", p.Model.Arch)
	}
	p, err := Single(p)
	if err != nil {
		return nil, err
	}
	if isCoded(p) {
		return newCodedCut(p, heads)
	}
	c := &DividedModel{runs: make([]cutRun, len(p.Model.Runs)), byHeads: heads}
	if c.head, err = newHead(p, &p.Model.Head); err != nil {
		return nil, err
	}
	travels, err := p.StepInvariants(false, 0)
	if err != nil {
		return nil, err
	}
	err = eachGraph(p, func(run int, name string, g *graph.Graph, entry bool, streams map[string]rows) (*block, error) {
		g = hoistRoPE(g)
		fine := unfuse(g, func(graph.ValueID, graph.ValueID) bool { return false })
		b, err := traceRows(fine, p.Dims, heads, streams)
		if err != nil {
			return nil, &UnsupportedError{Arch: p.Model.Arch, Part: name, Why: err.Error()}
		}
		steady := withoutState(travels, p.Model.Runs[run].State)
		d := b.assignSteps(steady)
		g = unfuse(g, func(x, y graph.ValueID) bool { return d.stepOf[b.producer[x]] == d.stepOf[b.producer[y]] })
		if b, err = traceRows(g, p.Dims, heads, streams); err != nil {
			return nil, err
		}
		made := &dividedGraph{name: name, graph: g, schedule: b.assignSteps(steady), groups: b.headGroups(groups)}
		if entry {
			if slices.ContainsFunc(b.isExchanged, func(isExchanged bool) bool { return isExchanged }) {
				return nil, &UnsupportedError{Arch: p.Model.Arch, Part: name, Why: "it computes attention between two runs of blocks"}
			}
			clear(made.schedule.stepOf) // it is one piece
			c.runs[run].entry = made
		} else {
			c.runs[run].block = made
		}
		return b, nil
	})
	if err != nil {
		return nil, err
	}
	return c, nil
}

// withoutState returns steady without the state, which may be invariant before one block but not the next.
func withoutState(steady graph.StepInvariants, state []graph.Value) graph.StepInvariants {
	steady = maps.Clone(steady)
	for _, v := range state {
		delete(steady, v.Name)
	}
	return steady
}

// Without returns the cut for a member that never has tokens of the given streams, which are named as in
// the first run's state. The member needs no weights that only these streams use. p must be the program
// that c was created for.
func (c *DividedModel) Without(p *graph.Program, streams ...string) (*DividedModel, error) {
	p, err := Single(p)
	if err != nil {
		return nil, err
	}
	if isCoded(p) {
		return nil, errCodedWithout
	}
	out := &DividedModel{runs: slices.Clone(c.runs), byHeads: c.byHeads, omitted: streams}
	omitted, err := tokensOf(p, streams)
	if err != nil {
		return nil, err
	}
	absent := func(r rows) bool {
		return r.count() > 0 && !slices.ContainsFunc(r, func(s Span) bool {
			for _, g := range omitted {
				s.End -= g.intersect(s).Len()
			}
			return s.Len() > 0
		})
	}
	reduce := func(of *dividedGraph, b *block) *dividedGraph {
		reduced, needed := *of, b.neededNodes(absent)
		b.markNeededByOthers(needed, of.schedule.live, absent)
		reduced.skip = make([]bool, len(needed))
		for i := range needed {
			reduced.skip[i] = !needed[i]
		}
		return &reduced
	}
	b, err := c.head.traceHead(p, true)
	if err != nil {
		return nil, err
	}
	out.head = reduce(c.head, b)
	err = eachGraph(p, func(run int, _ string, _ *graph.Graph, entry bool, streams map[string]rows) (*block, error) {
		of := &out.runs[run].block
		if entry {
			of = &out.runs[run].entry
		}
		b, err := traceRows((*of).graph, p.Dims, c.byHeads, streams)
		if err == nil {
			*of = reduce(*of, b)
		}
		return b, err
	})
	return out, err
}

// tokensOf returns the tokens of the named streams.
func tokensOf(p *graph.Program, streams []string) (omitted rows, err error) {
	all, err := streamsOf(p)
	if err != nil {
		return nil, err
	}
	for _, name := range streams {
		if all[name] == nil {
			return nil, fmt.Errorf("%s has no stream of tokens called %q", p.Model.Arch, name)
		}
		for _, s := range all[name] {
			if !slices.Contains(omitted, s) {
				omitted = append(omitted, s)
			}
		}
	}
	return omitted, nil
}

// MaxSpan returns the largest span of tokens that this member can have.
func (s *Sized) MaxSpan() Span {
	own := Span{End: s.Tokens}
	for _, g := range s.omitted {
		if g.First <= own.First {
			own.First = max(own.First, g.End)
		} else {
			own.End = min(own.End, g.First)
		}
	}
	return own
}

// Rows returns the number of tokens of own in each distinct stream that an entry or block receives.
func (s *Sized) Rows(own Span) (counts []int64) {
	for _, r := range s.streams {
		counts = append(counts, rows(r.indicesIn(own)).count())
	}
	return counts
}

// Allows reports whether own contains no tokens of the streams that this member omits.
func (s *Sized) Allows(own Span) bool { return len(s.omitted.indicesIn(own)) == 0 }

// newHead divides the head into pieces. The head exchanges nothing, because each member computes its own
// rows of the first state.
func newHead(p *graph.Program, head *graph.Graph) (*dividedGraph, error) {
	steady, err := p.StepInvariants(true, 0)
	if err != nil {
		return nil, err
	}
	h := &dividedGraph{name: "head", groups: 1}
	h.graph = unfuse(head, func(graph.ValueID, graph.ValueID) bool { return true })
	b, err := h.traceHead(p, true)
	if err != nil {
		return nil, err
	}
	h.schedule = b.assignSteps(steady)
	return h, nil
}

// traceHead traces the head. If cut is set, its state outputs are partitioned by tokens. Otherwise all
// values are replicated. They always are with a coded state, whose first copy needs all rows.
func (h *dividedGraph) traceHead(p *graph.Program, cut bool) (*block, error) {
	streams := map[string]rows{}
	if cut && !isCoded(p) {
		var err error
		if streams, err = streamsOf(p); err != nil {
			return nil, err
		}
	}
	state := p.Model.Runs[0].State
	given, travels := make([]rows, len(h.graph.Outputs)), make([]string, len(h.graph.Outputs))
	for k := range given {
		if k < len(state) {
			given[k] = streams[state[k].Name]
		} else {
			travels[k] = p.Model.Travel[k-len(state)].Name
		}
	}
	b, err := traceRows(h.graph, p.Dims, false, nil, given...)
	if err != nil {
		return nil, err
	}
	b.travelNames = travels
	return b, nil
}

// Single returns the program for a batch size of 1. Members compute the items of a batch one at a time.
func Single(p *graph.Program) (*graph.Program, error) {
	free := graph.Dims{}
	for _, d := range p.Model.Dims {
		if d.Derived == nil {
			free[d.Name] = p.Dims[d.Name]
		}
		if d.Request == "batch" {
			if p.Dims[d.Name] == 1 {
				return p, nil
			}
			free[d.Name] = 1
		}
	}
	return p.Within(free)
}

// eachGraph calls do for each entry and block of a program in order, with the token streams that it
// receives.
func eachGraph(p *graph.Program, do func(run int, name string, g *graph.Graph, entry bool, streams map[string]rows) (*block, error)) error {
	streams, err := streamsOf(p)
	if err != nil {
		return err
	}
	for i := range p.Model.Runs {
		r := &p.Model.Runs[i]
		if r.Entry != nil {
			b, err := do(i, r.Name+".entry", r.Entry, true, streams)
			if err != nil {
				return err
			}
			streams = b.outputStreams(r.State)
		}
		b, err := do(i, r.Name, &r.Block, false, streams)
		if err != nil {
			return err
		}
		for name, now := range b.outputStreams(r.State) {
			if before := streams[name]; (before == nil) != (now == nil) || !slices.Equal(before, now) {
				return &UnsupportedError{Arch: p.Model.Arch, Part: r.Name, Why: "its blocks change the order of the tokens of " + name}
			}
		}
	}
	return nil
}

// outputStreams returns the rows of the graph's outputs, keyed by the names in state.
func (b *block) outputStreams(state []graph.Value) map[string]rows {
	out := map[string]rows{}
	for k, id := range b.Outputs {
		out[state[k].Name] = b.values[id].rows
	}
	return out
}

// streamsOf returns the tokens of each stream in the first run's state. Tokens are numbered in the order
// in which the model concatenates the streams, so that a member's share of the concatenation is
// contiguous.
func streamsOf(p *graph.Program) (map[string]rows, error) {
	const apart = graph.MaxExtent
	state := p.Model.Runs[0].State
	var order []int // of the streams
	of := make([]int, len(state))
	times := make([]int64, len(state))
	for i := range state {
		of[i] = -1
		if s := state[i].Shape; len(s) != 3 || s[0].Kind != graph.ExprDim || s[0].Name != p.Model.Dims[0].Name || graph.IsStateCopy(state[i].Name) {
			continue // not a stream of tokens
		}
		of[i], times[i] = i, 1
		for j := range i {
			if a, b := state[i].Shape[1], state[j].Shape[1]; of[j] == j && a.Kind == graph.ExprProduct && slices.ContainsFunc(a.Args, func(e graph.Expr) bool { return e.String() == b.String() }) {
				of[i] = j // stream i repeats the tokens of stream j
				if n := p.Runs[0].State[j].Shape[1]; n > 0 {
					times[i] = p.Runs[0].State[i].Shape[1] / n
				}
			}
		}
		if of[i] == i {
			order = append(order, i)
		}
	}
	if len(order) == 0 {
		return nil, &UnsupportedError{Arch: p.Model.Arch, Part: p.Model.Runs[0].Name, Why: "it has no stream of tokens"}
	}
	number := func(first func(stream int) int64) map[string]rows {
		out := map[string]rows{}
		for i := range state {
			if of[i] < 0 {
				continue
			}
			r := rows{}
			for range times[i] {
				r = append(r, rows{}.add(Span{first(of[i]), first(of[i]) + p.Runs[0].State[of[i]].Shape[1]})...)
			}
			out[state[i].Name] = r
		}
		return out
	}
	widest, err := widestJoin(p, number(func(s int) int64 { return int64(s) * apart }))
	if err != nil {
		return nil, err
	}
	var joined []int
	for _, s := range widest {
		joined = append(joined, int(s.First/apart))
	}
	for _, stream := range order {
		if !slices.Contains(joined, stream) {
			joined = append(joined, stream)
		}
	}
	first, at := map[int]int64{}, int64(0)
	for _, s := range joined {
		first[s] = at
		at += p.Runs[0].State[s].Shape[1]
	}
	streams := number(func(s int) int64 { return first[s] })
	if isCoded(p) {
		err = addCopies(p, streams)
	}
	return streams, err
}

// widestJoin returns the rows of the value that concatenates the most streams without repeating one.
func widestJoin(p *graph.Program, streams map[string]rows) (widest rows, err error) {
	err = traceRuns(p, streams, func(b *block) {
		for k := range b.values {
			v := b.values[k].rows
			if len(v) <= len(widest) || b.isCodes(graph.ValueID(k)) {
				continue
			}
			again := false // a control stream repeats the tokens of another stream
			for i := range v {
				again = again || slices.ContainsFunc(v[:i], func(s Span) bool { return s.First == v[i].First })
			}
			if !again {
				widest = v
			}
		}
	})
	return widest, err
}

// traceRuns traces each entry and block of the model in order, from the first run's streams.
func traceRuns(p *graph.Program, streams map[string]rows, visit func(*block)) error {
	for i := range p.Model.Runs {
		r := &p.Model.Runs[i]
		for _, g := range []*graph.Graph{r.Entry, &r.Block} {
			if g == nil {
				continue
			}
			b, err := traceRows(g, p.Dims, false, streams)
			if err != nil {
				return &UnsupportedError{Arch: p.Model.Arch, Part: r.Name, Why: err.Error()}
			}
			visit(b)
			streams = b.outputStreams(r.State)
		}
	}
	return nil
}

// Sized is a DividedModel at the dimensions of one request, for one item of its batch.
type Sized struct {
	Program *graph.Program
	Tokens  int64 // of all streams
	// Sizes holds the size of each area. State, Next, Early and Window are sized for one block.
	Sizes   [Areas]tensor.Bytes
	head    *sizedBlock
	batch   *sizedBlock // the head for the whole batch
	tail    *sizedBlock // its first part; nil if the tail cannot be divided
	omitted rows        // tokens that this member never has
	runs    []sizedRun
	// streams holds the tokens of each distinct stream that an entry or block receives.
	streams   []rows
	tiles     Tiles        // nil without a coded state
	checksums tensor.Bytes // their offset in the window, with a coded state

	shard   *shard       // nil unless it comes from DividedModel.AtShard
	signals tensor.Bytes // the offset of the barrier's signals in a shard's window
}

type sizedRun struct{ entry, block *sizedBlock }

// At sizes the cut for a request.
func (c *DividedModel) At(all *graph.Program) (*Sized, error) { return c.at(all, nil) }

// at sizes the cut for the rows of one shard, or for all rows if of is nil. The caller lays out a shard's window.
func (c *DividedModel) at(all *graph.Program, of *shard) (*Sized, error) {
	p, err := Single(all)
	if err != nil {
		return nil, err
	}
	s := &Sized{Program: p, runs: make([]sizedRun, len(c.runs)), shard: of}
	if s.omitted, err = tokensOf(p, c.omitted); err != nil {
		return nil, err
	}
	if s.head, err = s.sizedHead(c.head, p, true); err != nil {
		return nil, err
	}
	if !c.isSharded {
		if s.batch, err = s.sizedHead(c.head, all, false); err != nil {
			return nil, err
		}
	}
	err = eachGraph(p, func(run int, name string, _ *graph.Graph, entry bool, streams map[string]rows) (*block, error) {
		for _, r := range streams {
			for _, t := range r {
				s.Tokens = max(s.Tokens, t.End)
			}
			if !slices.ContainsFunc(s.streams, func(o rows) bool { return slices.Equal(o, r) }) {
				s.streams = append(s.streams, r)
			}
		}
		part, state := c.runs[run].block, p.Runs[run].State
		if entry {
			part, state = c.runs[run].entry, p.Runs[run-1].State
		}
		b, err := traceRows(part.graph, p.Dims, c.byHeads, streams)
		if err != nil {
			return nil, &UnsupportedError{Arch: p.Model.Arch, Part: name, Why: err.Error()}
		}
		b.isExchanged, b.isScheduled = part.schedule.sent, true
		sized := b.layOut(part.schedule, part.groups, p.Compute, state, storage{shard: of, streams: streams})
		sized.skip = part.skip
		for a := range sized.sizes {
			if Area(a) != Window {
				s.Sizes[a] = max(s.Sizes[a], sized.sizes[a])
			}
		}
		if entry {
			s.runs[run].entry = sized
		} else {
			s.runs[run].block = sized
		}
		return b, nil
	})
	if err != nil {
		return nil, err
	}
	if isCoded(p) {
		s.tiles = s.findTiles()
		s.layOutCodedWindow()
	} else if of == nil {
		s.layOutWindow()
	}
	s.sizeTail()
	return s, nil
}

func (s *Sized) sizedHead(h *dividedGraph, p *graph.Program, cut bool) (*sizedBlock, error) {
	g, err := graph.WithOmissions(h.graph, p.Model)
	if err != nil {
		return nil, err
	}
	left := *h
	left.graph = g
	b, err := left.traceHead(p, cut)
	if err != nil {
		return nil, err
	}
	out := b.layOut(h.schedule, h.groups, p.Compute, nil, storage{shard: s.shard})
	out.skip = h.skip
	for _, a := range []Area{Late, Cached} {
		s.Sizes[a] = max(s.Sizes[a], out.sizes[a])
	}
	return out, nil
}

// layOutWindow assigns each run its range of the window. Adjacent runs share a range only if the same
// tokens attend to each other in both. A member without any of these tokens is not synchronised with the
// others, so it may be several blocks ahead or behind.
func (s *Sized) layOutWindow() {
	for first := 0; first < len(s.runs); {
		end, widest := first, tensor.Bytes(0)
		for ; end < len(s.runs) && s.runs[end].block.attentionSets() == s.runs[first].block.attentionSets(); end++ {
			widest = max(widest, s.runs[end].block.sizes[Window])
		}
		for ; first < end; first++ {
			s.runs[first].block.shiftWindow(s.Sizes[Window])
		}
		s.Sizes[Window] += widest
	}
	s.Sizes[Window] += graph.Align // for writes that only signal progress
}

// errNoPart indicates a bug in the caller.
var errNoPart = errors.New("the model has no such part")

func (s *Sized) part(run int, entry bool) (*sizedBlock, error) {
	if run < 0 || run >= len(s.runs) || entry && s.runs[run].entry == nil {
		return nil, errNoPart
	}
	if entry {
		return s.runs[run].entry, nil
	}
	return s.runs[run].block, nil
}

// Steps returns the steps of a run's blocks in order, and the number of head groups. A Heads step is
// executed once per group.
func (s *Sized) Steps(run int) (steps []Step, groups int) {
	return s.runs[run].block.schedule.steps(), s.runs[run].block.groups
}

// HeadSteps returns the steps of the model's head in order.
func (s *Sized) HeadSteps() []Step { return s.head.schedule.steps() }

// Head returns a step of the head for the tokens of own, for one item of a batch.
func (s *Sized) Head(at Step, own Span) (*Piece, error) {
	return s.head.piece("head."+at.Kind.String(), at, 0, own)
}

// BatchHead returns a step of the head for all tokens of the whole batch.
func (s *Sized) BatchHead(at Step) (*Piece, error) {
	return s.batch.piece("head."+at.Kind.String(), at, 0, Span{End: s.Tokens})
}

// steps returns the steps that have live nodes, in execution order.
func (d *schedule) steps() (steps []Step) {
	for i, at := range d.stepOf {
		if d.live[i] && !d.isRecomputed(i) && !slices.Contains(steps, at) {
			steps = append(steps, at)
		}
	}
	slices.SortFunc(steps, Step.compare)
	return steps
}

// CachedBytes returns the size of the values that Invariant computes in each block of a run, or in the head if run is
// -1.
func (s *Sized) CachedBytes(run int) tensor.Bytes {
	if run < 0 {
		return s.head.sizes[Cached]
	}
	return s.runs[run].block.sizes[Cached]
}

// Piece returns a step of a run's blocks for the tokens of own, or nil if the step has no work. group
// selects the head group of a Heads step.
func (s *Sized) Piece(run int, at Step, group int, own Span) (*Piece, error) {
	b, err := s.part(run, false)
	if err != nil {
		return nil, err
	}
	return b.piece(fmt.Sprintf("%s.%v%d", s.Program.Model.Runs[run].Name, at.Kind, at.Exchange), at, group, own)
}

// Entry returns the entry of a run for the tokens of own, or nil if the run has none. An entry exchanges
// no rows.
func (s *Sized) Entry(run int, own Span) (*Piece, error) {
	b := s.runs[run].entry
	if b == nil {
		return nil, nil //nolint:nilnil // most runs have none
	}
	return b.piece(s.Program.Model.Runs[run].Name+".entry", Step{}, 0, own)
}

// Items returns the data that members exchange in each block of a run, in the order in which it is needed.
func (s *Sized) Items(run int) []Item { return s.runs[run].block.items }

// Of returns the byte ranges of the window that hold the item's rows for the tokens of own.
func (i *Item) Of(own Span) []ByteRange { return i.stretches(i.tokens, i.Group, own) }

func (p place) stretches(r rows, group int, own Span) (out []ByteRange) {
	for _, s := range r.indicesIn(own) {
		out = append(out, ByteRange{p.rowOffset(group, s.First), tensor.Bytes(s.Len()) * p.row})
	}
	return out
}

// OutputRanges returns the byte ranges that hold the rows of own in the output of a run's last block. It
// omits the copies of a coded state, which every member has.
func (s *Sized) OutputRanges(run int, own Span) []ByteRange {
	b := s.runs[run].block
	return b.outputRows(own, b.copyOutputs(s.Program.Model.Runs[run].State)...)
}

// outputRows returns the byte ranges that hold the rows of own in the outputs.
func (s *sizedBlock) outputRows(own Span, except ...graph.ValueID) (out []ByteRange) {
	for _, id := range s.Outputs {
		if r := s.values[id].rows; r != nil && !slices.Contains(except, id) {
			out = append(out, s.places[id].stretches(r, 0, own)...)
		}
	}
	return out
}
