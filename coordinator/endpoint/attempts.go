// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// enqueue registers a call and passes its forward to the core.
func (o *owner) enqueue(c *call) {
	f := c.forward
	if h := o.pinned[c.key.Run]; f.failsFast() {
		switch {
		case h == nil:
			c.done <- outcome{err: errEnded}
			return
		case h.failed != nil:
			c.done <- outcome{err: h.failed}
			return
		}
	}
	o.lastCallID++
	c.id = o.lastCallID
	o.calls[c.id] = c
	needs := runcore.Needs{}
	for _, id := range f.LoRAs {
		needs[loraNeed(id)] = 1
	}
	ask := runcore.Ask{Call: c.id, Ticks: int(2 * maxForwardTime / o.server.tick), Forward: c.key, Needs: needs, Class: f.Class, Binding: f.Binding}
	ask.Epoch, ask.Cache = o.epoch(), c.inputs.cache
	o.step(ask)
	if o.changed == nil {
		o.refresh()
	}
}

// cancelCall cancels a call whose caller has given up, and returns what it was waiting for.
func (o *owner) cancelCall(c *call) (waited string) {
	if o.calls[c.id] != c {
		return ""
	}
	waited = o.core.Waits(c.id)
	if c.lastErr != nil {
		waited += "; last: " + c.lastErr.Error()
	}
	delete(o.calls, c.id)
	o.step(runcore.Cancel{Call: c.id})
	return waited
}

// findCall returns any call that waits for a forward, or nil.
func (o *owner) findCall(f runcore.Forward) *call {
	for _, c := range o.calls {
		if c.key == f {
			return c
		}
	}
	return nil
}

// startAttempt prepares an attempt in its slot. sendReady sends it once the stages have its run and
// conditioning.
func (o *owner) startAttempt(a runcore.Write) {
	p, slot := o.plans[pipelineOf(a.Link)], a.Attempt.Slot
	c := o.findCall(a.Forward)
	if c == nil { // the call has ended in the meantime
		return
	}
	if c.attempted {
		o.server.cfg.Events.Emit(event.ForwardRepeated{Deployment: o.name, Run: c.forward.Run, Step: c.forward.Step, Why: c.retryReason(a)})
	}
	c.attempted = true
	p.clearSlot(slot)
	f := &attempt{Attempt: a.Attempt, forward: a.Forward, call: c, began: time.Now(), timing: make([]*pb.StageTiming, len(p.stages)), lost: map[string]string{}}
	err := c.forward.checkPlan(p.Plan)
	if err == nil && c.inputs.epoch != p.Plan.Epoch {
		c.inputs, err = o.server.encodeInputs(p.Deployment, c.forward)
	}
	if err == nil {
		f.run, err = p.ensureRun(c.forward, c.inputs.layouts.conditioning.Bytes)
	}
	if err != nil {
		o.failCalls(func(c *call) bool { return c.key == a.Forward }, err)
		return
	}
	l := c.inputs.layouts
	f.shape, f.bytes = l.outputShape, l.outputBytes
	f.conditioning = padConcat(p.Plan, l.conditioning, c.conditioning)
	f.ctx, f.cancel = context.WithCancel(o.server.ctx)
	f.run.inFlight++
	p.attempts[slot] = f
	p.outputs[slot].expect(a.Attempt.Sequence, l.output)
	o.sendReady(p)
}

// retryReason returns why a forward is being retried.
func (c *call) retryReason(a runcore.Write) string {
	switch {
	case a.IsBackup:
		return "a replica has not finished it, and another one is idle"
	case c.planMessage != "":
		return c.planMessage
	case c.lastErr != nil:
		return c.lastErr.Error()
	}
	return "its plan was lost"
}

// sendReady sends the attempts whose run and conditioning the stages have accepted, and sends those
// first where they are missing. It also notifies pinned runs that are waiting for the stages.
func (o *owner) sendReady(p *pipeline) {
	for _, f := range p.attempts {
		if f == nil || f.sent || o.findCall(f.forward) == nil { // empty, already sent, or cancelled
			continue
		}
		if first := o.starvedAttempt(p); first != nil && first != f {
			continue
		}
		ready, fault := p.prepare(f.run, f.call.forward.Conditioning, f.conditioning)
		switch {
		case fault != nil && fault.Kind == pb.StageFault_REFUSED:
			f.sent = true
			o.failRefused(f, fault)
		case fault != nil && fault.cause.GetCode() == pb.ErrorCause_OUT_OF_MEMORY && o.evictFor(p, f):
		case fault != nil:
			f.sent = true // do not send it: the attempt has failed
			o.recordAttemptError(f, fault)
			o.scheduleRetry(p.sessions[fault.Stage].link, f, fault.Reason)
		case ready:
			f.sent = true
			o.sendInputs(p, f)
		}
		if f.starved && f.sent { // attempts in earlier slots were skipped for this one
			f.starved = false
			o.sendReady(p)
		}
	}
	for _, h := range o.pinned {
		if h.pipeline != p || h.ready == nil {
			continue
		}
		if ready, fault := p.prepare(h.run, "", nil); fault != nil {
			h.fail(fault)
		} else if ready {
			h.notify(nil)
		}
	}
}

// sendInputs writes an attempt's inputs to the first stage in the background.
func (o *owner) sendInputs(p *pipeline, f *attempt) {
	s := p.sessions[0]
	f.sentAt = time.Now()
	imm := transport.Immediate{
		DeploymentID: p.depID, Epoch: p.Plan.Epoch, Stage: uint32(p.first), Slot: uint32(f.Slot), Sequence: f.Sequence,
		Run: f.run.raw, Step: f.forward.Step, Branch: f.forward.Branch, SenderIncarnation: o.server.incarnation,
	}
	slot, inputs := s.slots[f.Slot], f.call.inputs.data // read now, because a new plan replaces the inputs
	o.server.group.Go(func() {
		err := o.server.wire.write(f.ctx, s.stage, slot, inputs, imm)
		if err != nil && f.ctx.Err() == nil {
			o.post(func() { o.handleWriteError(s, f, err) })
		}
	})
}

// handleWriteError handles a failure of sendInputs. A refused write is retried. Any other error
// makes the core attach to the first stage again.
func (o *owner) handleWriteError(s *session, f *attempt, err error) {
	if s.pipeline.findAttempt(uint32(f.Slot), f.Sequence) != f {
		return
	}
	why := "the inputs could not be sent: " + err.Error()
	o.recordAttemptError(f, s.pipeline.newFault(0, pb.StageFault_PEER_UNREACHABLE, why))
	if _, refused := errors.AsType[*transport.RefusedError](err); refused {
		o.scheduleRetry(s.link, f, why)
		return
	}
	s.excused = true
	o.step(runcore.Unreached{Link: s.link, Attempt: f.Attempt})
}

// cancelAttempt stops an attempt's write and cancels the attempt at one stage.
func (o *owner) cancelAttempt(a runcore.Drop) {
	p := o.plans[pipelineOf(a.Link)]
	f := p.findAttempt(uint32(a.Attempt.Slot), a.Attempt.Sequence)
	if f == nil {
		return
	}
	f.cancel()
	p.outputs[f.Slot].expect(0, 0)
	if s := o.findSession(a.Link); s != nil {
		s.send(&pb.StageCommand{Command: &pb.StageCommand_Cancel{Cancel: &pb.ForwardID{
			Run: f.run.id, Step: f.forward.Step, Branch: f.forward.Branch, Slot: uint32(f.Slot), Sequence: f.Sequence}}})
	}
}

// answer returns the output to a caller. Callers of the same forward share its buffer.
func (o *owner) answer(a runcore.Answer) {
	c := o.calls[a.Call]
	p := o.plans[pipelineID{a.Attempt.Epoch, a.Attempt.Pipeline}]
	f := p.findAttempt(uint32(a.Attempt.Slot), a.Attempt.Sequence)
	if f == nil {
		return
	}
	defer func() {
		if o.findCall(f.forward) == nil { // no other caller needs the output
			p.outputs[f.Slot].expect(0, 0)
		}
	}()
	if c == nil {
		return
	}
	delete(o.calls, a.Call)
	o.measure(p, f)
	o.reportRefusals(c.forward)
	why := c.planMessage
	if why == "" && a.Tries > 1 && c.lastErr != nil {
		why = describeDelay(c.lastErr)
	}
	for i, t := range f.timing {
		if t == nil { // the session was lost after the output had arrived
			f.timing[i] = &pb.StageTiming{Node: p.stages[i].NodeName, NodeId: p.stages[i].Node}
		}
	}
	answer := &Answer{
		Shape: f.shape, Plan: p.Plan, Pipeline: p.number, Stages: f.timing,
		Queued: f.began.Sub(c.queuedAt), Attempts: a.Tries, Class: a.Class, Delay: why, lost: f.lost, weights: p.Weights, attempted: f.began,
	}
	answer.SetOutput(p.outputs[f.Slot].retain(), int64(f.bytes))
	c.done <- outcome{answer: answer}
}

// refuse ends a call with the core's error. After repeated failures, it prefers the stage's last
// error, which has more detail.
func (o *owner) refuse(a runcore.Refuse) {
	c := o.calls[a.Call]
	if c == nil {
		return
	}
	delete(o.calls, a.Call)
	err := a.Err
	if _, ok := errors.AsType[*runcore.FailedError](err); ok {
		if c.lastErr != nil {
			err = c.lastErr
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
