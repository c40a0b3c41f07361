// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// ask takes a forward from a caller.
func (o *owner) ask(c *call) {
	f := c.forward
	if h := o.holds[c.key.Run]; f.failsFast() {
		switch {
		case h == nil:
			c.done <- outcome{err: errEnded}
			return
		case h.failed != nil:
			c.done <- outcome{err: h.failed}
			return
		}
	}
	o.counted++
	c.id = o.counted
	o.calls[c.id] = c
	needs := runcore.Needs{}
	for _, id := range f.LoRAs {
		needs[loraNeed(id)] = 1
	}
	ask := runcore.Ask{Call: c.id, Ticks: int(2 * maxForwardTime / o.server.tick), Forward: c.key, Needs: needs, Class: f.Class}
	ask.Epoch = o.epoch()
	o.step(ask)
	if o.changed == nil {
		o.refresh()
	}
}

// leave ends a call whose caller has gone, and says what it waited for.
func (o *owner) leave(c *call) (waited string) {
	if o.calls[c.id] != c {
		return ""
	}
	waited = o.core.Waits(c.id)
	if c.last != nil {
		waited += "; last: " + c.last.Error()
	}
	delete(o.calls, c.id)
	o.step(runcore.Cancel{Call: c.id})
	return waited
}

// waiting is a call that waits for a forward.
func (o *owner) waiting(f runcore.Forward) *call {
	for _, c := range o.calls {
		if c.key == f {
			return c
		}
	}
	return nil
}

// write begins an attempt.
func (o *owner) write(a runcore.Write) {
	p, slot := o.plans[pipelineOf(a.Link)], a.Attempt.Slot
	c := o.waiting(a.Forward)
	if c == nil { // it has ended since
		return
	}
	if c.flown {
		o.server.cfg.Events.Emit(event.ForwardRepeated{Deployment: o.name, Run: c.forward.Run, Step: c.forward.Step, Why: c.delayed()})
	}
	c.flown = true
	p.clear(slot)
	f := &flight{Attempt: a.Attempt, forward: a.Forward, call: c, began: time.Now(), timing: make([]*pb.StageTiming, len(p.stages)), lost: map[string]string{}}
	err := c.forward.fits(p.Plan)
	if err == nil && c.inputs.epoch != p.Plan.Epoch {
		c.inputs, err = o.server.inputs(p.Deployment, c.forward)
	}
	if err == nil {
		f.staged, err = p.stage(c.key.Run, c.forward.Dims, c.forward.Conditioning)
	}
	if err != nil {
		o.finish(func(c *call) bool { return c.key == a.Forward }, err)
		return
	}
	l := c.inputs.lengths
	f.shape, f.bytes = l.outputShape, l.outputBytes
	f.conditioning = padConcat(p.Plan, l.conditioning, c.conditioning)
	f.ctx, f.end = context.WithCancel(o.server.ctx)
	f.staged.flying++
	p.flights[slot] = f
	p.outputs[slot].expect(a.Attempt.Sequence, l.output)
	o.launch(p)
}

// delayed is why a forward begins again.
func (c *call) delayed() string {
	switch {
	case c.placed != "":
		return c.placed
	case c.last != nil:
		return c.last.Error()
	}
	return "its plan was lost"
}

// launch sends what the stages are ready for.
func (o *owner) launch(p *placed) {
	for _, f := range p.flights {
		if f == nil || f.sent || o.waiting(f.forward) == nil { // nobody wants it any more
			continue
		}
		if first := o.starved(p); first != nil && first != f {
			continue
		}
		ready, fault := p.prepared(f.staged, f.call.forward.Conditioning, f.conditioning)
		switch {
		case fault != nil && isOutOfMemory(fault) && o.evictFor(p, f):
		case fault != nil:
			f.sent = true // it ends
			o.failed(f, fault)
			o.retry(p.sessions[fault.Stage].link, f, fault.Reason)
		case ready:
			f.sent = true
			o.send(p, f)
		}
		if f.starved && f.sent { // the attempts before it in the list have waited too
			f.starved = false
			o.launch(p)
		}
	}
	for _, h := range o.holds {
		if h.placed != p || h.ready == nil {
			continue
		}
		if ready, fault := p.prepared(h.staged, "", nil); fault != nil {
			h.fail(fault)
		} else if ready {
			h.tell(nil)
		}
	}
}

// send writes the inputs to the first stage.
func (o *owner) send(p *placed, f *flight) {
	s := p.sessions[0]
	imm := transport.Immediate{
		DeploymentID: p.depID, Epoch: p.Plan.Epoch, Stage: uint32(p.first), Slot: uint32(f.Slot), Sequence: f.Sequence,
		Run: f.staged.raw, Step: f.forward.Step, Branch: f.forward.Branch, SenderIncarnation: o.server.incarnation,
	}
	slot, inputs := s.slots[f.Slot], f.call.inputs.data // the next plan replaces them
	o.server.group.Go(func() {
		err := o.server.wire.write(f.ctx, s.stage, slot, inputs, imm)
		if err != nil && f.ctx.Err() == nil {
			o.do(func() { o.handleWriteError(s, f, err) })
		}
	})
}

// handleWriteError handles a failed write.
func (o *owner) handleWriteError(s *session, f *flight, err error) {
	if s.placed.flight(uint32(f.Slot), f.Sequence) != f {
		return
	}
	why := "the inputs could not be sent: " + err.Error()
	o.failed(f, s.placed.fault(0, pb.StageFault_PEER_UNREACHABLE, why))
	if _, refused := errors.AsType[*transport.RefusedError](err); refused {
		o.retry(s.link, f, why)
		return
	}
	s.excused = true
	o.step(runcore.Unreached{Link: s.link, Attempt: f.Attempt})
}

// drop has a stage forget an attempt.
func (o *owner) drop(a runcore.Drop) {
	p := o.plans[pipelineOf(a.Link)]
	f := p.flight(uint32(a.Attempt.Slot), a.Attempt.Sequence)
	if f == nil {
		return
	}
	f.end()
	if s := o.session(a.Link); s != nil {
		s.send(&pb.StageCommand{Command: &pb.StageCommand_Cancel{Cancel: &pb.ForwardID{
			Run: f.staged.id, Step: f.forward.Step, Branch: f.forward.Branch, Slot: uint32(f.Slot), Sequence: f.Sequence}}})
	}
}

// answer gives a caller the output, which is copied: the slot may be used again.
func (o *owner) answer(a runcore.Answer) {
	c := o.calls[a.Call]
	p := o.plans[pipeline{a.Attempt.Epoch, a.Attempt.Pipeline}]
	f := p.flight(uint32(a.Attempt.Slot), a.Attempt.Sequence)
	if c == nil || f == nil {
		return
	}
	delete(o.calls, a.Call)
	why := c.placed
	if why == "" && a.Tries > 1 && c.last != nil {
		why = c.last.Error()
	}
	for i, t := range f.timing {
		if t == nil { // lost with its session, after the output had come
			f.timing[i] = &pb.StageTiming{Node: p.stages[i].NodeName, NodeId: p.stages[i].Node}
		}
	}
	c.done <- outcome{answer: &Answer{
		Out: bytes.Clone(p.outputs[f.Slot].buf[:f.bytes]), Shape: f.shape, Plan: p.Plan, Pipeline: p.pipeline, Stages: f.timing,
		Queued: f.began.Sub(c.asked), Attempts: a.Tries, Class: a.Class, Delay: why, lost: f.lost, weights: p.Weights,
	}}
}

// refuse ends a call with the core's error. What a stage said of it says more.
func (o *owner) refuse(a runcore.Refuse) {
	c := o.calls[a.Call]
	if c == nil {
		return
	}
	delete(o.calls, a.Call)
	err := a.Err
	if _, ok := errors.AsType[*runcore.FailedError](err); ok {
		if c.last != nil {
			err = c.last
		}
		err = &FinalError{err}
	}
	if _, ok := errors.AsType[*runcore.RejoinedError](err); ok {
		err = &FinalError{err}
	}
	if errors.Is(err, runcore.ErrEnded) {
		err = errEnded
	}
	if no, ok := errors.AsType[*runcore.NoRoomError](err); ok {
		err = &NotReadyError{o.name, no.Why}
	}
	c.done <- outcome{err: err}
}
