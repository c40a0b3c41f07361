// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ranks

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/tensor"
)

// Run is a stage at the dimensions of one request.
type Run struct {
	group       *Group
	program     *graph.Program
	parts       []columns.Part
	input       graph.Layout
	output      graph.Layout
	programs    [][]engine.Program    // by part and rank; nil: it does nothing
	constants   []stepcache.Constants // by rank
	steady      graph.StepInvariants  // the step-invariant inputs
	cacheBytes  tensor.Bytes          // size of a step-cache entry on each rank
	share       float64               // fraction of the work that remains with a filled entry
	cache       stepcache.Cache[[]tensor.Bytes]
	cacheLayout []tensor.Bytes // see cacheEntry
	cacheFull   bool           // a rank had no memory for another entry
}

// NewRun specialises the stage for a request that fits its workload.
func (g *Group) NewRun(ctx context.Context, dims graph.Dims) (_ *Run, err error) {
	p, err := g.cfg.Stage.Program.Within(dims)
	if err != nil {
		return nil, err
	}
	r := &Run{group: g, program: p}
	defer func() {
		if err != nil {
			r.Close()
		}
	}()
	sized, err := g.cut.At(p)
	if err != nil {
		return nil, err
	}
	if sized.Between > g.bytes {
		return nil, fmt.Errorf("%v pass between ranks at these dimensions, the stage has %v", sized.Between, g.bytes)
	}
	if g.window != nil && sized.Window() > 2*g.half {
		return nil, fmt.Errorf("%v pass between nodes at these dimensions, the stage has %v", sized.Window(), 2*g.half)
	}
	c := &g.cfg.Stage
	if r.parts, err = sized.Parts(c.FirstBlock, c.Blocks, c.Head, c.Tail); err != nil {
		return nil, err
	}
	shape := footprint.Stage{Program: p, First: c.FirstBlock, Blocks: c.Blocks, Head: c.Head, Tail: c.Tail}
	in, inErr := shape.Input(p)
	out, outErr := shape.Output(p)
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}
	r.input, r.output = in, out
	r.programs = make([][]engine.Program, len(r.parts))
	for rank, st := range g.stages {
		r.constants = append(r.constants, stepcache.Constants{})
		compiled, launch := map[[2]*graph.Segment]engine.Program{}, 0
		for i := range r.parts {
			l := r.parts[i].Of(g.first + rank)
			if l == nil {
				r.programs[i] = append(r.programs[i], nil)
				continue
			}
			key := [2]*graph.Segment{l.Segment, st.Packing(launch)}
			if compiled[key] == nil {
				if compiled[key], err = st.Compile(ctx, launch, l.Segment); err != nil {
					return nil, g.fault(rank, err)
				}
			}
			r.programs[i] = append(r.programs[i], compiled[key])
			launch++
		}
	}
	r.steady, err = p.StepInvariants(c.Head, c.FirstBlock)
	r.planCache()
	return r, err
}

// Program is the specialisation.
func (r *Run) Program() *graph.Program { return r.program }

// InputBytes returns the size of the stage's input.
func (r *Run) InputBytes() tensor.Bytes { return r.input.Bytes }

// OutputBytes returns the size of the stage's output.
func (r *Run) OutputBytes() tensor.Bytes { return r.output.Bytes }

// Close gives the run's memory back. No forward of it may be in progress.
func (r *Run) Close() {
	for rank, constants := range r.constants {
		r.group.stages[rank].Drain()
		constants.Free()
	}
	r.constants = nil
}

// forward is one execution.
type forward struct {
	*Run
	f      stage.Forward
	cached *cacheEntry // nil without the step cache
	ranks  []*rank
	result engine.Buffer // the first rank's buffer for the stage's output
	// copies holds the all-gather copies that may still be running: those after the last part, and
	// those after the part before it.
	copies [2][]stage.Issued
	relay  *relay // nil: all ranks are here
}

// rank holds a rank's buffers during a forward.
type rank struct {
	*stage.Stage
	session engine.Session
	number  int
	named   stepcache.Bindings
	state   [2]engine.Buffer
	travel  engine.Buffer
	turn    int // the state buffer that is written next
	launch  int
	last    stage.Issued
}

// Do runs one forward, from the slot's input to its output, both the first rank's. After
// an error nothing runs any more.
func (r *Run) Do(ctx context.Context, f stage.Forward) (stage.Result, error) {
	if r.group.cfg.Island != nil {
		return stage.Result{}, errors.New("a rank of a multi-node group cannot run a forward alone")
	}
	stalls := r.group.stalls()
	res, err := (&forward{Run: r, f: f, cached: r.cacheFor(&f)}).do(ctx)
	res.Devices = r.group.deviceTimes(res.Compute, stalls)
	return res, err
}

func (x *forward) do(ctx context.Context) (res stage.Result, err error) {
	r, f, began := x.Run, &x.f, stopwatch.Start()
	res.Share = 1
	defer func() {
		if err != nil {
			x.drain()
		}
		res.Compute = began.Elapsed()
	}()
	if err := x.begin(); err != nil {
		return res, err
	}
	part := func(i int) error {
		if f.Stop != nil && f.Stop() {
			return stage.ErrStopped
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if x.isUnneeded(i) {
			return x.skipPart(ctx, i)
		}
		return x.runPart(ctx, i)
	}
	for i := 0; i < len(r.parts); i++ {
		if r.parts[i].Invariant {
			if i, err = x.runInvariant(ctx, i, part); err != nil {
				return res, err
			}
		}
		if err := part(i); err != nil {
			return res, err
		}
		if p := &r.parts[i]; p.Block >= 0 && p.Ends {
			res.Blocks++
		}
	}
	if err := x.end(ctx); err != nil {
		return res, err
	}
	if k := x.cached; k != nil && k.Filled && !k.Broken {
		res.Share = r.share
	}
	x.cached.MarkFilled()
	return res, nil
}

// begin gives every rank the forward's inputs.
func (x *forward) begin() error {
	leader, head := x.group.stages[0], x.group.cfg.Stage.Head
	x.result = leader.Outputs[x.f.Slot]
	conditioning := graph.Layout{}
	if head {
		conditioning = graph.ConditioningLayout(x.program)
	}
	for i, st := range x.group.stages {
		if err := st.Begin(); err != nil {
			return err
		}
		k := &rank{Stage: st, session: x.group.cfg.Ranks[i].Session, number: i, named: stepcache.Bindings{}}
		k.state, k.travel = st.Between()
		input, given := leader.Inputs[x.f.Slot], x.f.Conditioning
		if near, cond, out := st.Near(); near != nil {
			e := k.session.Copy(near, 0, input, 0, x.input.Bytes)
			if head && given != nil {
				e = k.session.Copy(cond, 0, given, 0, conditioning.Bytes, e)
			}
			k.last, input, given = stage.Copied(e), near, cond
			if i == 0 {
				x.result = out
			}
		}
		k.named.Bind(x.input, input)
		k.named.Bind(conditioning, given)
		x.ranks = append(x.ranks, k)
	}
	return nil
}

// drain returns when nothing runs any more.
func (x *forward) drain() {
	for _, k := range x.ranks {
		k.Drain()
		_ = k.session.Wait(context.Background(), k.last.Event()) // its error was the forward's
	}
}

// awaitCopies waits for the copies of the second-last part, because they read memory that a rank
// is about to overwrite.
func (x *forward) awaitCopies(ctx context.Context) error {
	for i, e := range x.copies[1] {
		if err := x.ranks[i].Wait(ctx, e); err != nil {
			return x.group.fault(i, err)
		}
	}
	x.copies[0], x.copies[1] = nil, x.copies[0]
	return nil
}

// runPart runs a part on every rank and all-gathers the results.
func (x *forward) runPart(ctx context.Context, i int) error {
	p := &x.parts[i]
	if err := x.awaitCopies(ctx); err != nil {
		return err
	}
	for _, k := range x.ranks {
		prog := x.programs[i][k.number]
		if prog == nil {
			continue
		}
		next := x.next(p, k)
		bound, err := x.bind(p, k, next)
		if err != nil {
			return x.group.fault(k.number, err)
		}
		if err := k.issue(ctx, prog, bound); err != nil {
			return x.group.fault(k.number, err)
		}
		if p.Ends {
			for _, b := range next {
				k.named[b.Name] = b
			}
			k.turn = 1 - k.turn
		}
	}
	if len(p.Gather) == 0 {
		return nil
	}
	if x.relay != nil {
		return x.allGather(ctx, i)
	}
	if err := x.wait(ctx); err != nil {
		return err
	}
	for _, g := range p.Gather {
		for _, k := range x.ranks {
			if k.number != g.Rank {
				k.last = stage.Copied(k.session.Copy(x.group.between[k.number], g.At, x.group.between[g.Rank], g.At, g.Bytes, k.last.Event()))
			}
		}
	}
	for _, k := range x.ranks {
		x.copies[0] = append(x.copies[0], k.last)
	}
	return nil
}

// skipPart skips a part whose results are not needed or already cached.
func (x *forward) skipPart(ctx context.Context, i int) error {
	for _, k := range x.ranks {
		if x.programs[i][k.number] == nil {
			continue
		}
		if err := k.issue(ctx, nil, nil); err != nil {
			return x.group.fault(k.number, err)
		}
	}
	return nil
}

// issue puts the next launch on the queue. After an error last is still what has to be waited
// for: a copy may be reading another rank's memory.
func (k *rank) issue(ctx context.Context, p engine.Program, bound []engine.Binding) error {
	done, err := k.Issue(ctx, k.launch, p, bound, k.last.Event())
	if err == nil {
		k.last = done
		k.launch++
	}
	return err
}

// wait returns when every rank has done what it was given.
func (x *forward) wait(ctx context.Context) error {
	for _, k := range x.ranks {
		if err := k.Wait(ctx, k.last); err != nil {
			return x.group.fault(k.number, err)
		}
	}
	return nil
}

// next assigns buffers to a part's state. The last part writes to the output. Other parts
// alternate between two buffers, and pass-through values have their own.
func (x *forward) next(p *columns.Part, k *rank) []engine.Binding {
	out, at, travels := make([]engine.Binding, len(p.State)), tensor.Bytes(0), tensor.Bytes(0)
	for i, v := range p.State {
		b := engine.Binding{Name: v.Name, Buffer: k.state[k.turn], Offset: at}
		switch {
		case x.isLast(p):
			if k.number == 0 {
				b.Buffer, b.Offset = x.result, x.output.Values[i].Place.Offset
			}
		case p.Run < 0 && i >= len(x.program.Runs[0].State):
			b.Buffer, b.Offset = k.travel, travels
			travels += graph.Aligned(v.Bytes)
			out[i] = b
			continue
		}
		at += graph.Aligned(v.Bytes)
		out[i] = b
	}
	return out
}

// isLast reports whether a part belongs to the stage's last launch.
func (x *forward) isLast(p *columns.Part) bool {
	last := &x.parts[len(x.parts)-1]
	return p.Block == last.Block && p.Launch.Segment == last.Launch.Segment
}

// bind says where a rank's inputs, constants and outputs lie.
func (x *forward) bind(p *columns.Part, k *rank, next []engine.Binding) (bound []engine.Binding, err error) {
	add := func(name string, b engine.Binding) {
		b.Name = name
		bound = append(bound, b)
	}
	named := func(name, of string) error {
		b, ok := k.named[of]
		if !ok {
			if b.Buffer, err = x.constants[k.number].Get(x.program, of, k.Stage); err != nil {
				return fmt.Errorf("segment %s: input %s: %w", p.Segment.Name, of, err)
			}
		}
		add(name, b)
		return nil
	}
	if p.Pieces == nil {
		s := p.Segment
		for _, ids := range [][]graph.ValueID{s.Inputs, s.Constants} {
			for _, id := range ids {
				if err := named(s.Values[id].Name, s.Values[id].Name); err != nil {
					return nil, err
				}
			}
		}
		for i, id := range s.Outputs {
			add(s.Values[id].Name, next[i])
		}
		return bound, nil
	}
	for _, a := range p.Pieces[x.group.first+k.number].Arguments {
		switch a.Area {
		case columns.Next:
			add(a.Name, next[a.State])
		case columns.Between:
			add(a.Name, engine.Binding{Buffer: x.group.between[k.number], Offset: a.At})
		default:
			if err := named(a.Name, a.Of); err != nil {
				return nil, err
			}
		}
	}
	return bound, nil
}

// end appends the pass-through values to the outgoing state and copies the result to the output
// slot.
func (x *forward) end(ctx context.Context) error {
	if x.group.first > 0 {
		return x.wait(ctx)
	}
	k := x.ranks[0]
	e := k.last.Event()
	if !x.group.cfg.Stage.Tail {
		travel := map[string]bool{}
		for _, v := range x.program.Travel {
			travel[v.Name] = true
		}
		for _, v := range x.output.Values {
			if from := k.named[v.Name]; travel[v.Name] && from.Buffer != x.result {
				e = k.session.Copy(x.result, v.Place.Offset, from.Buffer, from.Offset, v.Bytes, e)
			}
		}
	}
	if out := k.Outputs[x.f.Slot]; out != x.result {
		e = k.session.Copy(out, 0, x.result, 0, x.output.Bytes, e)
	}
	k.last = stage.Copied(e)
	return x.wait(ctx)
}
