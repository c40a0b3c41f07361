// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"errors"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// begin creates the first state, from the head or from the stage's input.
func (x *forward) begin(ctx context.Context) error {
	m, p := x.member, x.sized.Program
	x.named = stepcache.Bindings{}
	at := tensor.Bytes(0)
	for _, t := range p.Travel {
		x.named[t.Name] = engine.Binding{Buffer: m.memory.travel, Offset: at}
		at += graph.Aligned(t.Bytes)
	}
	state := m.memory.state[x.blocks[0].given]
	switch {
	case !m.cfg.Stage.Head:
		return x.unpackItem(m.stage.Inputs[x.f.Slot], state)
	case x.items == 1:
		return x.head(ctx, p, state)
	case x.item == 0:
		// It may tell the items of a batch apart by other things than their place.
		all, err := graph.BoundaryLayout(x.program, 0)
		if err != nil {
			return err
		}
		own := x.named
		x.named = stepcache.Bindings{}
		x.named.Bind(all, m.memory.batch)
		if err := x.head(ctx, x.program, m.memory.batch); err != nil {
			return err
		}
		x.named = own
	default:
		for _, at := range x.sized.HeadSteps() {
			launch, has := m.launch[launchKey{part: head, step: at}]
			if !has {
				continue
			}
			if err := x.issue(ctx, launch, nil, headBlock, 0, 0); err != nil {
				return err
			}
		}
	}
	return x.unpackItem(m.memory.batch, state)
}

// headBlock stands for the head where a block's number is asked for.
const headBlock = -1

// head runs the head on all items of the batch, or on the rows of the only one that this member
// needs.
func (x *forward) head(ctx context.Context, p *graph.Program, state engine.Buffer) error {
	step, _ := graph.StepLayout(p)
	input, conditioning := x.member.stage.Inputs[x.f.Slot], x.f.Conditioning
	if in, cond, _ := x.member.stage.Near(); in != nil {
		e := x.member.session.Copy(in, 0, input, 0, step.Bytes, x.last.Event())
		e = x.member.session.Copy(cond, 0, conditioning, 0, graph.ConditioningLayout(p).Bytes, e)
		x.last, input, conditioning = stage.Copied(e), in, cond
	}
	x.named.Bind(step, input)
	x.named.Bind(graph.ConditioningLayout(p), conditioning)
	x.made = state
	tokens := hull(x.own, x.redundant)
	for _, at := range x.sized.HeadSteps() {
		launch, has := x.member.launch[launchKey{part: head, step: at}]
		if !has { // the step serves only streams that this member is without
			continue
		}
		key := programKey{part: head, step: at, own: tokens}
		do := func(own shares.Span) (*shares.Piece, error) { return x.sized.Head(at, own) }
		if x.items > 1 {
			key.part, do = "heads", func(shares.Span) (*shares.Piece, error) { return x.sized.BatchHead(at) }
		}
		prog, err := x.rowPiece(ctx, key, launch, at.IsRowWise(true), do)
		if err != nil {
			return err
		}
		if err := x.issueCached(ctx, launch, prog, headBlock, at, 0, 0); err != nil {
			return err
		}
	}
	return nil
}

// whole compiles the head or tail.
func (x *forward) whole(ctx context.Context, name string, launch int, s *graph.Segment) (engine.Program, error) {
	p, err := x.piece(ctx, programKey{part: name}, launch, func() (*shares.Piece, error) { return &shares.Piece{Segment: s}, nil })
	if err != nil {
		return nil, err
	}
	return p.Program, nil
}

// unpackItem copies this batch item from the layout between stages to the buffers that blocks
// read.
func (x *forward) unpackItem(from, state engine.Buffer) error {
	first := x.member.cfg.Stage.FirstBlock
	all, err := graph.BoundaryLayout(x.program, first)
	if err != nil {
		return err
	}
	one, err := graph.BoundaryLayout(x.sized.Program, first)
	if err != nil {
		return err
	}
	e := x.last.Event()
	for k, v := range one.Values {
		to := engine.Binding{Buffer: state, Offset: v.Place.Offset}
		if t, ok := x.named[v.Name]; ok {
			to = t
		}
		for _, part := range x.itemOf(v.Name, &all.Values[k]) {
			e = x.member.session.Copy(to.Buffer, to.Offset, from, all.Values[k].Place.Offset+part.At, part.Bytes, e)
			to.Offset += part.Bytes
		}
	}
	x.last = stage.Copied(e)
	return nil
}

// itemOf are the parts of a value of the whole batch that belong to this item: every
// term of its first extent that counts items has those of one after those of another.
func (x *forward) itemOf(name string, all *graph.Tensor) (parts []shares.ByteRange) {
	whole := []shares.ByteRange{{Bytes: all.Bytes}}
	declared := x.declared(name)
	if x.items == 1 || declared == nil || all.Shape[0] == 0 {
		return whole
	}
	terms := []graph.Expr{declared.Shape[0]}
	if terms[0].Kind == graph.ExprSum {
		terms = terms[0].Args
	}
	row, at := all.Bytes/tensor.Bytes(all.Shape[0]), tensor.Bytes(0)
	for _, t := range terms {
		n, err := t.Eval(x.program.Dims)
		each, errOne := t.Eval(x.sized.Program.Dims)
		if err != nil || errOne != nil {
			return whole // of a model that was specialised this cannot be
		}
		part := shares.ByteRange{At: at, Bytes: tensor.Bytes(each) * row}
		if each != n {
			part.At += tensor.Bytes(x.item) * part.Bytes
		}
		parts = append(parts, part)
		at += tensor.Bytes(n) * row
	}
	return parts
}

// declared is a value between stages as the model has it.
func (x *forward) declared(name string) *graph.Value {
	m := x.program.Model
	for i := range m.Travel {
		if m.Travel[i].Name == name {
			return &m.Travel[i]
		}
	}
	for i := range m.Runs {
		for k := range m.Runs[i].State {
			if m.Runs[i].State[k].Name == name {
				return &m.Runs[i].State[k]
			}
		}
	}
	return nil
}

// errNoStage is a programmer's mistake.
var errNoStage = errors.New("a group's stage has blocks")

// end brings the last block's rows together at the leader, which ends the stage.
func (x *forward) end(ctx context.Context) error {
	if len(x.blocks) == 0 {
		return errNoStage
	}
	m, b := x.member, &x.blocks[len(x.blocks)-1]
	at := 2 * m.memory.block
	left := func(of shares.Span) []shares.ByteRange { return x.sized.OutputRanges(b.run, of) }
	if x.f.SharedTail {
		if err := x.ownTail(ctx); err != nil {
			return err
		}
		left = x.tail.OutputRanges
	}
	gather := x.gather
	if x.isCoded() {
		gather = x.gatherChecked
	}
	if err := gather(ctx, at, left); err != nil || x.f.Rank != Leader {
		return err
	}
	if err := x.output(ctx, at); err != nil || x.item+1 == x.items {
		return err
	}
	for k, s := range x.f.Shares { // the next item may begin
		if k != Leader && s.Len() > 0 {
			x.f.Exchange.Send(k, Message{Item: x.itemNumber(len(x.blocks)+1, 0) - 1, ByteRange: shares.ByteRange{At: m.memory.block - graph.Align, Bytes: graph.Align}})
		}
	}
	return nil
}

// gather sends a follower's last rows to the leader, or waits for them on the leader. left returns
// their ranges, from offset at of the window.
func (x *forward) gather(ctx context.Context, at tensor.Bytes, left func(shares.Span) []shares.ByteRange) error {
	item := x.itemNumber(len(x.blocks), 0)
	if x.f.Rank != Leader {
		parts, ended := x.chunks, x.ended
		if ended == nil {
			parts, ended = []shares.Span{x.own}, []stage.Issued{x.last}
		}
		for j, part := range parts {
			if err := x.ready(ctx, ended[j]); err != nil {
				return err
			}
			x.send(ended[j], item, at, left(part), func(do func(int)) { do(Leader) })
			x.endBatch()
		}
		return nil
	}
	if err := x.member.stage.Wait(ctx, x.last); err != nil {
		return err
	}
	return x.await(ctx, item, at, func(member, _ int) []shares.ByteRange { return left(x.f.Shares[member]) })
}

// output runs the tail, or passes on the last state.
func (x *forward) output(ctx context.Context, at tensor.Bytes) error {
	m, p, c := x.member, x.sized.Program, &x.member.cfg.Stage
	out := m.stage.Outputs[x.f.Slot]
	state := map[string]engine.Binding{}
	for _, v := range p.Runs[x.blocks[len(x.blocks)-1].run].State {
		state[v.Name] = engine.Binding{Buffer: m.memory.window, Offset: at}
		at += graph.Aligned(v.Bytes)
	}
	if !c.Tail {
		all, err := graph.BoundaryLayout(x.program, c.FirstBlock+c.Blocks)
		if err != nil {
			return err
		}
		one, err := graph.BoundaryLayout(p, c.FirstBlock+c.Blocks)
		if err != nil {
			return err
		}
		e := x.last.Event()
		for k, v := range one.Values {
			from, ok := state[v.Name]
			if !ok {
				from = x.named[v.Name]
			}
			for _, part := range x.itemOf(v.Name, &all.Values[k]) {
				e = m.session.Copy(out, all.Values[k].Place.Offset+part.At, from.Buffer, from.Offset, part.Bytes, e)
				from.Offset += part.Bytes
			}
		}
		return m.session.Wait(ctx, e)
	}
	return x.finish(ctx, state)
}

// tailArguments returns the tail, or the part of it that is left, with the memory of its inputs.
func (x *forward) tailArguments(state map[string]engine.Binding) (part string, s *graph.Segment, bound []engine.Binding, err error) {
	var arguments []shares.Argument
	if x.f.SharedTail {
		part, s, arguments = tailRest, x.tail.Rest.Segment, x.tail.Rest.Arguments
	} else {
		part, s = tail, x.sized.Program.Tail
		for _, id := range slices.Concat(s.Inputs, s.Constants) {
			name := s.Values[id].Name
			if b, ok := state[name]; ok {
				b.Name = name
				bound = append(bound, b)
			} else {
				arguments = append(arguments, shares.Argument{Name: name, Area: shares.Model, Of: name})
			}
		}
	}
	for _, a := range arguments {
		b, err := x.bind(a, tailBlock, 0, 0)
		if err != nil {
			return "", nil, nil, err
		}
		bound = append(bound, b)
	}
	return part, s, bound, nil
}

// finish computes the output on the leader, from the gathered rows.
func (x *forward) finish(ctx context.Context, state map[string]engine.Binding) error {
	m := x.member
	out := m.stage.Outputs[x.f.Slot]
	part, segment, bound, err := x.tailArguments(state)
	if err != nil {
		return err
	}
	v := &segment.Values[segment.Outputs[0]]
	made, at := out, tensor.Bytes(x.item)*v.Bytes
	if _, _, near := m.stage.Near(); near != nil {
		made = near
	}
	bound = append(bound, engine.Binding{Name: v.Name, Buffer: made, Offset: at})
	launch := m.launch[launchKey{part: part}]
	prog, err := x.whole(ctx, part, launch, segment)
	if err != nil {
		return err
	}
	if err := x.launch(ctx, launch, prog, bound); err != nil {
		return err
	}
	if err := m.stage.Wait(ctx, x.last); err != nil || made == out {
		return err
	}
	return m.session.Wait(ctx, m.session.Copy(out, at, made, at, v.Bytes, x.last.Event()))
}
