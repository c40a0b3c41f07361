// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Run is a member at the dimensions of one request.
type Run struct {
	member         *Member
	program        *graph.Program // with all items of the batch
	items          int
	sized          *shares.Sized       // for one of them
	unsharded      *shares.Sized       // the layout for all tokens; it equals sized unless the member is sharded
	tail           *shares.Tail        // nil if the leader must compute the tail alone
	others         shares.Span         // the tokens that followers may have
	constants      stepcache.Constants // for one item
	batchConstants stepcache.Constants // for all items, where the head needs them
	programs       map[programKey]*program
	blocks         []block
	output         tensor.Bytes
	invariant      map[string]error // results of Alike, by partition
	isClosed       atomic.Bool

	// On a sharded member, partition is that of the last forward, and layouts holds every member's buffer layout for
	// it. Otherwise both are empty.
	partition shares.Partition
	layouts   []*shares.Sized

	cache       stepcache.Cache[[]tensor.Bytes]
	cacheLayout []tensor.Bytes // see cacheEntry
	input       graph.Layout
	steady      graph.StepInvariants // the step-invariant values of input
}

// programKey names a piece for some rows.
type programKey struct {
	run   int
	part  string
	step  shares.Step
	group int
	own   shares.Span

	packing *graph.Segment // set by piece; see stage.Stage.Packing
}

type program struct {
	engine.Program
	arguments []shares.Argument
	work      float64
	next      *program // for the next chunk of the same step; nil for the last
}

// block is one of the stage's, with the buffers of its state.
type block struct {
	number, run        int
	steps              []shares.Step
	groups             int
	entered            bool // the run's entry is before it
	given, first, next int  // what the entry takes, the block takes, and it makes
}

// NewRun specialises the member for a request that fits its workload.
func (m *Member) NewRun(ctx context.Context, dims graph.Dims) (_ *Run, err error) {
	p, err := m.cfg.Stage.Program.Within(dims)
	if err != nil {
		return nil, err
	}
	r := &Run{member: m, program: p, items: 1, programs: map[programKey]*program{}, invariant: map[string]error{}}
	r.constants, r.batchConstants = stepcache.Constants{}, stepcache.Constants{}
	if r.sized, err = m.cut.At(p); err != nil {
		return nil, err
	}
	r.unsharded = r.sized
	if r.others, err = r.sized.Without(m.cfg.First...); err != nil {
		return nil, err
	}
	for _, d := range p.Model.Dims {
		if d.Request == "batch" {
			r.items = int(p.Dims[d.Name])
		}
	}
	out := graph.OutputLayout(p)
	if c := &m.cfg.Stage; !c.Tail {
		if out, err = graph.BoundaryLayout(p, c.FirstBlock+c.Blocks); err != nil {
			return nil, err
		}
	}
	r.output = out.Bytes
	if _, shared := m.launch[launchKey{part: tailRest}]; shared {
		r.tail, _ = r.sized.Tail() // The leader computes a tail that cannot be divided.
	}
	if !m.IsSharded() { // A shard's layout depends on the forward's partition.
		if err := m.checkAreas(r.sized); err != nil {
			return nil, err
		}
	}
	state := 0
	c := &m.cfg.Stage
	for b := c.FirstBlock; b < c.FirstBlock+c.Blocks; b++ {
		run, index, _ := p.Model.BlockAt(b)
		k := block{number: b, run: run, entered: index == 0 && p.Runs[run].Entry != nil, given: state}
		k.steps, k.groups = r.sized.Steps(run)
		if k.entered {
			state = (state + 1) % len(m.memory.state)
		}
		k.first = state
		state = (state + 1) % len(m.memory.state)
		k.next = state
		r.blocks = append(r.blocks, k)
	}
	if err := r.planCache(); err != nil {
		return nil, err
	}
	if err := m.openRun(); err != nil {
		return nil, err
	}
	return r, nil
}

// Tokens returns the number of tokens to partition, over all streams in the model's order.
func (r *Run) Tokens() int64 { return r.sized.Tokens }

// Without returns the tokens that a member without the given streams can have.
func (r *Run) Without(streams []string) (shares.Span, error) { return r.sized.Without(streams...) }

// Program is the specialisation, with all items of the batch.
func (r *Run) Program() *graph.Program { return r.program }

// OutputBytes returns the size of the stage's output.
func (r *Run) OutputBytes() tensor.Bytes { return r.output }

// maxPrograms limits a run's compiled programs, because the partition may change in every step.
const maxPrograms = 4096

// piece compiles a piece, once for the same rows.
func (r *Run) piece(ctx context.Context, k programKey, launch int, do func() (*shares.Piece, error)) (*program, error) {
	k.packing = r.member.stage.Packing(launch)
	if p, ok := r.programs[k]; ok {
		return p, nil
	}
	made, err := do()
	if err != nil {
		return nil, err
	}
	if len(r.programs) >= maxPrograms {
		clear(r.programs)
	}
	if made == nil {
		r.programs[k] = nil
		return nil, nil //nolint:nilnil // it has nothing to do for these rows
	}
	p := &program{arguments: made.Arguments, work: made.Segment.Work()}
	if p.Program, err = r.member.stage.Compile(ctx, launch, made.Segment); err != nil {
		return nil, err
	}
	r.programs[k] = p
	return p, nil
}

// Close gives the run's memory back. No forward of it may be in progress.
func (r *Run) Close() {
	r.member.stage.Drain()
	r.constants.Free()
	r.batchConstants.Free()
	if !r.isClosed.Swap(true) {
		r.member.openRuns.Add(-1)
	}
}

// Forward is one execution of the stage by a group.
type Forward struct {
	// Slot names the regions of the member's stage: every member has the input, and the
	// leader gets the output.
	Slot int
	// Conditioning is that of a stage with the head, in host memory.
	Conditioning engine.Buffer
	// Digest tells conditionings apart; zero: their bytes do.
	Digest [32]byte
	// Shares is the token partition, in any order. Every member except the leader may have no tokens.
	Shares []shares.Span
	Rank   int // of this member in Shares
	// Heads holds each member's relative share of the attention in the all-to-all.
	Heads []float64
	// Chunks of this member's rows, in place of those of its configuration; 0: as there. With a coded
	// state it must be equal on all members.
	Chunks int
	// RedundantKeys makes each member compute the first block's K and V for other members' tokens,
	// instead of waiting for them. It must be equal on all members.
	RedundantKeys bool
	// SharedTail makes each member compute the tail for its own tokens, and send that result to the
	// leader instead of the last state. It must be equal on all members. See Run.CheckSharedTail.
	SharedTail bool
	// Exchange carries rows; nil where there is one member.
	Exchange Exchange
	// Stop is asked between pieces; true ends the forward with stage.ErrStopped.
	Stop func() bool
}

// Split partitions n tokens in proportion to weights, such as the members' speeds.
func Split(n int64, weights ...float64) []shares.Span { return shares.Split(n, weights...) }

// check rejects an invalid partition.
func (f *Forward) check(tokens int64, heads bool) error {
	at := int64(0)
	for _, s := range slices.SortedFunc(slices.Values(f.Shares), func(a, b shares.Span) int { return cmp.Or(cmp.Compare(a.First, b.First), cmp.Compare(a.End, b.End)) }) {
		if s.Len() == 0 && s.First == s.End {
			continue
		}
		if s.First != at || s.End < s.First {
			return fmt.Errorf("shares %v leave gaps, or meet", f.Shares)
		}
		at = s.End
	}
	switch {
	case at != tokens:
		return fmt.Errorf("shares %v of %d tokens", f.Shares, tokens)
	case f.Rank < 0 || f.Rank >= len(f.Shares):
		return fmt.Errorf("member %d of %d", f.Rank, len(f.Shares))
	case f.Shares[Leader].Len() == 0:
		return fmt.Errorf("the leader has no tokens of %d", tokens)
	case heads && len(f.Heads) != len(f.Shares):
		return fmt.Errorf("heads are assigned to %d members of %d", len(f.Heads), len(f.Shares))
	case f.Exchange == nil && f.Shares[f.Rank].Len() != tokens:
		return fmt.Errorf("no connection to the %d other members", len(f.Shares)-1)
	}
	return nil
}
