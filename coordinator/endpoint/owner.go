// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// owner is the event loop of one deployment. It feeds events to the core (package runcore) and
// performs the resulting actions in order. Blocking work runs in other goroutines, which post their
// results to the inbox as functions.
type owner struct {
	server *Server
	name   string
	id     string // deployment id; a deployment that is created again gets another owner
	inbox  chan func()
	closed chan struct{} // closed when the inbox is no longer read

	// Only the owner's goroutine uses the remaining fields.
	core       runcore.Core
	events     []runcore.Event
	stepping   bool        // step is performing the core's actions
	newest     []*pipeline // the pipelines of the newest plan that was ready
	amendment  uint64      // of that plan's on-demand replicas
	loading    []string    // the last runcore.Loading
	sizes      []uint64    // output bytes of the latest answers, oldest first
	unready    bool        // the core was told that the deployment is not ready
	loaded     uint64      // the latest Deployment.LoadProgress
	plans      map[pipelineID]*pipeline
	calls      map[uint64]*call
	lastCallID uint64
	pinned     map[string]*pinnedRun // by run key
	retired    bool                  // the deployment was deleted, or has another owner
	refreshing bool
	changed    <-chan struct{} // closed when the deployment may have another plan
}

// pipelineID identifies one pipeline of one plan.
type pipelineID struct {
	epoch  uint64
	number int
}

func pipelineOf(l runcore.Link) pipelineID { return pipelineID{l.Epoch, l.Pipeline} }

// call is a request that waits for the output of a forward.
type call struct {
	id           uint64
	forward      *Forward
	key          runcore.Forward
	conditioning []*pb.Tensor
	inputs       encodedInputs
	queuedAt     time.Time
	lastErr      error    // the latest error that delayed it
	planMessage  string   // the latest reason why the deployment was not ready
	attempted    bool     // an attempt has started
	failedEpochs []uint64 // of the plans on which a stage has failed while it computed the forward
	done         chan outcome
}

// encodedInputs are a forward's inputs in the layout of a plan's first stage.
type encodedInputs struct {
	epoch   uint64
	layouts *layouts
	data    [][]byte
	cache   string // see runcore.Ask
}

// outcome is the result of a call.
type outcome struct {
	answer *Answer
	err    error
}

func (s *Server) newOwner(d Deployment) *owner {
	o := &owner{
		server: s, name: d.Plan.Deployment, id: d.Plan.DeploymentId, inbox: make(chan func(), 64), closed: make(chan struct{}),
		plans: map[pipelineID]*pipeline{}, calls: map[uint64]*call{}, pinned: map[string]*pinnedRun{},
	}
	s.group.Go(o.run)
	return o
}

// ownerFor returns a deployment's owner, and starts one if needed. It retires the owner of an
// earlier deployment with the same name.
func (s *Server) ownerFor(d Deployment) (*owner, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return nil, errStopped
	}
	old := s.owners[d.Plan.GetDeployment()]
	if old != nil && old.id == d.Plan.GetDeploymentId() {
		return old, nil
	}
	if old != nil {
		s.group.Go(func() { old.post(old.retire) })
	}
	o := s.newOwner(d)
	s.owners[o.name] = o
	return o, nil
}

// ownerForForward returns the owner that runs a forward. A pinned run stays with its first owner,
// even if the deployment was created again.
func (s *Server) ownerForForward(f *Forward, d Deployment) (*owner, error) {
	if !f.failsFast() {
		return s.ownerFor(d)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.runs[f.serverKey()]; r != nil && r.owner != nil {
		return r.owner, nil
	}
	return nil, errEnded
}

// post queues a function for the owner's goroutine. It returns false if the owner has stopped. The
// owner may also stop before it runs a queued function.
func (o *owner) post(fn func()) bool {
	select {
	case <-o.closed:
		return false
	default:
	}
	select {
	case o.inbox <- fn:
		return true
	case <-o.closed:
		return false
	}
}

func (o *owner) run() {
	defer o.close()
	clock := time.NewTicker(o.server.tick)
	defer clock.Stop()
	ticks := true
	for !o.isFinished() {
		if idle := o.core.Idle(); idle == ticks {
			if ticks = !idle; ticks {
				clock.Reset(o.server.tick)
			} else {
				clock.Stop()
			}
		}
		changed := o.changed
		if o.core.Idle() || o.refreshing {
			changed = nil
		}
		select {
		case fn := <-o.inbox:
			fn()
		case <-clock.C:
			o.drainInbox()
			o.reportTransfers()
			o.step(runcore.Tick{})
		case <-changed:
			o.refresh()
		case <-o.server.ctx.Done():
			return
		}
	}
}

// drainInbox handles everything that arrived before a tick, so that a pause of this process does
// not look like a timeout.
func (o *owner) drainInbox() {
	for range len(o.inbox) {
		(<-o.inbox)()
	}
}

// isFinished reports whether the owner is retired and has no calls and no working pinned runs.
func (o *owner) isFinished() bool {
	if !o.retired || len(o.calls) > 0 {
		return false
	}
	for _, h := range o.pinned {
		if h.failed == nil {
			return false
		}
	}
	return true
}

// close fails the remaining calls and pinned runs, and ends all sessions.
func (o *owner) close() {
	close(o.closed)
	why := errMoved
	if o.server.ctx.Err() != nil {
		why = errStopped
	}
	for _, h := range o.pinned {
		h.fail(why)
	}
	for _, c := range o.calls {
		c.done <- outcome{err: why}
	}
	for _, p := range o.plans {
		for _, s := range p.sessions {
			if s != nil {
				s.cancel()
			}
		}
		p.release()
	}
	o.server.mu.Lock()
	defer o.server.mu.Unlock()
	if o.server.owners[o.name] == o {
		delete(o.server.owners, o.name)
	}
}

// retire ends all calls except those of pinned runs with errMoved, so that their callers look up
// the deployment again.
func (o *owner) retire() {
	o.retired = true
	o.failCalls(func(c *call) bool { return !c.forward.failsFast() }, errMoved)
}

// step feeds an event to the core and performs the actions. If an action calls step, that event is
// queued until the current actions are done.
func (o *owner) step(e runcore.Event) {
	o.events = append(o.events, e)
	if o.stepping {
		return
	}
	o.stepping = true
	for len(o.events) > 0 {
		next := o.events[0]
		o.events = o.events[1:]
		for _, a := range o.core.Step(next) {
			o.perform(a)
		}
	}
	o.stepping = false
	o.retryStarved()
}

func (o *owner) perform(a runcore.Action) {
	switch a := a.(type) {
	case runcore.Attach:
		o.attach(a.Link)
	case runcore.Detach:
		o.detach(a.Link)
	case runcore.Ping:
		if s := o.findSession(a.Link); s != nil && a.Apart {
			o.server.group.Go(func() { s.probe(o, a.Number) })
		} else if s != nil {
			s.ping = a.Number // the next heartbeat answers it
		}
	case runcore.Write:
		o.startAttempt(a)
	case runcore.Drop:
		o.cancelAttempt(a)
	case runcore.Answer:
		o.answer(a)
	case runcore.Refuse:
		o.refuse(a)
	case runcore.Blame:
		o.reportFailure(a)
	}
}

// findSession returns a link's session, or nil if it was replaced or detached.
func (o *owner) findSession(l runcore.Link) *session {
	if p := o.plans[pipelineOf(l)]; p != nil && p.sessions[l.Stage] != nil && p.sessions[l.Stage].link == l {
		return p.sessions[l.Stage]
	}
	return nil
}

func (o *owner) attach(l runcore.Link) {
	p := o.plans[pipelineOf(l)]
	if old := p.sessions[l.Stage]; old != nil {
		o.replaceSession(old)
	}
	s := newSession(p, l)
	p.sessions[l.Stage] = s
	if p.outputs == nil {
		if err := p.registerOutputs(); err != nil {
			o.handleSessionEnd(s, status.Error(codes.ResourceExhausted, err.Error()))
			return
		}
	}
	request := s.attachRequest(o) // built here, because the session's goroutine must not read the owner's state
	o.server.group.Go(func() { s.run(request) })
}

// replaceSession ends a session before a new one takes its place. If it was still up and no other
// failure explains the replacement, its stage is reported as lost.
func (o *owner) replaceSession(s *session) {
	if s.up && !s.closed && !s.excused {
		f := s.pipeline.newFault(s.link.Stage, pb.StageFault_PEER_UNREACHABLE, s.timeoutReason())
		o.emitStageLost(s, f)
		o.handlePlanFailure(s.pipeline, f, slowAttach)
	}
	s.cancel()
}

func (o *owner) detach(l runcore.Link) {
	s := o.findSession(l)
	if s == nil {
		return
	}
	s.cancel()
	p := s.pipeline
	if p.sessions[l.Stage] = nil; p.hasSession() {
		return
	}
	p.release()
	if p.Plan.Epoch != o.epoch() {
		delete(o.plans, pipelineOf(l))
	}
}

func (o *owner) handleAttached(s *session, at *pb.AttachResponse) {
	if o.findSession(s.link) != s {
		return
	}
	if want := len(s.pipeline.attempts); s.link.Stage == 0 && len(at.Slots) != want {
		o.handleSessionEnd(s, status.Errorf(codes.FailedPrecondition, "it offers %d slots, the plan has %d", len(at.Slots), want))
		return
	}
	for _, k := range at.Slots {
		key, err := transport.KeyFromProto(k)
		if err != nil {
			o.handleSessionEnd(s, err)
			return
		}
		s.slots = append(s.slots, key)
	}
	s.up, s.lastHeard = true, time.Now()
	o.step(runcore.Attached{Link: s.link, Incarnation: at.Hello.GetIncarnation()})
	o.sendReady(s.pipeline)
}

// handleSessionEnd handles the end of a session's stream, or a failed attach.
func (o *owner) handleSessionEnd(s *session, err error) {
	if s.closed || o.findSession(s.link) != s {
		return
	}
	f, down := s.explainEnd(err)
	freed := f.Kind == pb.StageFault_STALE_EPOCH // the stage is healthy, but was unloaded for another plan
	if down.Peer != "" {
		o.reportUnreachablePeer(s, down.Peer)
	}
	if silent := o.unresponsiveStage(s.pipeline); silent != nil && freed {
		f = silent // the likely reason for the new plan
	}
	s.closed = true
	s.cancel()
	id := f.driver()
	if id != "" && o.server.cfg.Driven != nil && !o.isServing(s.link.Epoch) {
		o.failCalls(func(c *call) bool { return !c.forward.failsFast() && !c.forward.HandedOn }, &DrivenError{id, f})
	}
	if s.up && !freed {
		o.emitStageLost(s, f)
	}
	grace := time.Duration(0)
	if id != "" {
		grace = drivenAttach
	}
	o.handlePlanFailure(s.pipeline, f, grace)
	s.up = false
	o.step(down)
}

// isServing reports whether some pipeline of an epoch has all its stages attached.
func (o *owner) isServing(epoch uint64) bool {
	for at, p := range o.plans {
		if at.epoch == epoch && !slices.ContainsFunc(p.sessions, func(s *session) bool { return s == nil || !s.up }) {
			return true
		}
	}
	return false
}

// heartbeatTimeout is the time in which a stage misses several heartbeats.
const heartbeatTimeout = time.Second

// unresponsiveStage returns a fault for the first stage of a pipeline that has missed several
// heartbeats, or nil.
func (o *owner) unresponsiveStage(p *pipeline) *Fault {
	for i, s := range p.sessions {
		if s != nil && s.up && !s.closed && time.Since(s.lastHeard) > heartbeatTimeout {
			return p.newFault(i, pb.StageFault_PEER_UNREACHABLE, s.timeoutReason())
		}
	}
	return nil
}

// emitStageLost emits a StageLost event, at most once per session.
func (o *owner) emitStageLost(s *session, f *Fault) {
	if s.lossEmitted {
		return
	}
	s.lossEmitted = true
	o.server.cfg.Events.Emit(event.StageLost{Deployment: o.name, Epoch: s.link.Epoch, Stage: s.pipeline.first + s.link.Stage, On: nodename.Of(s.stage.NodeName, s.stage.Node), Why: f.Reason})
}

// failCalls ends the matching calls with an error and cancels them in the core.
func (o *owner) failCalls(which func(*call) bool, why error) {
	for _, id := range slices.Sorted(maps.Keys(o.calls)) {
		if c := o.calls[id]; which(c) {
			delete(o.calls, id)
			c.done <- outcome{err: why}
			o.step(runcore.Cancel{Call: id})
		}
	}
}

// handleEvent handles a stage's event.
func (o *owner) handleEvent(s *session, ev *pb.StageEvent) {
	if o.findSession(s.link) != s {
		return
	}
	s.lastHeard = time.Now()
	p := s.pipeline
	switch e := ev.Event.(type) {
	case *pb.StageEvent_Heartbeat:
		s.clock.Observe(e.Heartbeat.AsDuration(), s.lastHeard)
		o.step(runcore.Pong{Link: s.link, Number: s.ping})
		o.handleProgress(s, ev.GetProgress())
	case *pb.StageEvent_Done:
		o.handleDone(s, e.Done)
	case *pb.StageEvent_Fault:
		o.handleFault(s, e.Fault)
	case *pb.StageEvent_RunReady:
		s.recordReply("run "+e.RunReady.Run, e.RunReady.Error, e.RunReady.Cause, e.RunReady.Refused)
		o.sendReady(p)
	case *pb.StageEvent_ConditioningReady:
		s.recordReply("conditioning "+e.ConditioningReady.Run+" "+e.ConditioningReady.Digest, e.ConditioningReady.Error, e.ConditioningReady.Cause, false)
		o.sendReady(p)
	}
}

// handleDone records a stage's timing for an attempt and tells the core that the stage is done.
func (o *owner) handleDone(s *session, d *pb.StageDone) {
	f := s.pipeline.findAttempt(d.Forward.GetSlot(), d.Forward.GetSequence())
	if f == nil {
		return
	}
	f.timing[s.link.Stage] = &pb.StageTiming{Node: s.stage.NodeName, NodeId: s.stage.Node, Compute: d.Compute, Waiting: d.Waiting, Blocks: d.Blocks, Without: d.Without, Spans: s.convertSpans(f, d)}
	for _, l := range d.Lost {
		f.lost[l.Node] = l.Why
	}
	o.reportAbsentMembers(s, d)
	o.step(runcore.Done{Link: s.link, Attempt: f.Attempt, Class: s.pipeline.degradedClass(f.timing)})
}

// reportAbsentMembers reports the members that a stage was computed without. The stage continues,
// and the deployment may get a better plan.
func (o *owner) reportAbsentMembers(s *session, d *pb.StageDone) {
	class := numerics.Shared(s.stage, d.Without)
	if class == s.stage.NumericsClass {
		class = ""
	}
	for _, l := range d.Lost {
		name := l.Node
		for _, m := range s.stage.Members {
			if m.Node == l.Node {
				name = m.NodeName
			}
		}
		o.server.cfg.Events.Emit(event.MemberLost{Deployment: o.name, Epoch: s.link.Epoch, Stage: s.pipeline.first + s.link.Stage, On: nodename.Of(name, l.Node), Why: l.Why, Class: class})
		o.reportUnreachablePeer(s, l.Node)
		if o.server.cfg.Blame != nil {
			o.server.cfg.Blame(Blame{Node: l.Node})
		}
	}
}

// handleOutput tells the core that an attempt's output has arrived completely.
func (o *owner) handleOutput(out *output, sequence uint64) {
	p := out.pipeline
	if f := p.findAttempt(uint32(out.slot), sequence); f != nil {
		p.unreachableRanks = nil
		o.step(runcore.Arrived{Node: p.stages[len(p.stages)-1].Node, Attempt: f.Attempt})
	}
}

// handleFault handles a stage's error for an attempt. An unreachable peer is reported as a suspect
// and makes the core attach again. A refused graph or a missing state ends the forward.
// Any other error is retried.
func (o *owner) handleFault(s *session, e *pb.StageFault) {
	p := s.pipeline
	f := p.findAttempt(e.Forward.GetSlot(), e.Forward.GetSequence())
	if f == nil {
		return
	}
	at := slices.IndexFunc(p.stages, func(st *pb.Stage) bool { return st.Node == e.Culprit })
	why := errors.New("deployment " + o.name + ": " + e.Message)
	if at >= 0 {
		fault := p.newFault(at, e.Kind, e.Message)
		fault.cause, why = e.Cause, fault
	}
	if e.GetCause().GetCode() == pb.ErrorCause_MISSING_STATE {
		o.failCalls(func(c *call) bool { return c.key == f.forward }, missingStateError(why.Error()))
		return
	}
	if e.Kind == pb.StageFault_REFUSED {
		o.failRefused(f, why)
		return
	}
	if e.Kind == pb.StageFault_CONDITIONING_MISSING {
		f.run.failed = true
	}
	o.recordAttemptError(f, why)
	if i := slices.IndexFunc(s.stage.Members, func(m *pb.Member) bool { return m.Node == e.Witness }); i >= 0 && e.Kind == pb.StageFault_PEER_UNREACHABLE {
		s.excused = true
		o.handleRankPartition(p, s.stage.Members[i], e)
		o.step(runcore.Unreached{Link: s.link, Attempt: f.Attempt})
		return
	}
	rank := slices.ContainsFunc(s.stage.Members, func(m *pb.Member) bool { return m.Node == e.Culprit }) // only ranks: other members can be left out
	if (at >= 0 || rank) && e.Kind == pb.StageFault_PEER_UNREACHABLE && e.Culprit != s.stage.Node {
		s.excused = true
		o.reportUnreachablePeer(s, e.Culprit)
		if rank && o.server.cfg.Blame != nil { // the core has no link to a rank, so it cannot report it
			o.server.cfg.Blame(Blame{Node: e.Culprit})
		}
		o.step(runcore.Unreached{Link: s.link, Attempt: f.Attempt})
		return
	}
	if fault, ok := errors.AsType[*Fault](why); ok && e.Kind == pb.StageFault_ENGINE {
		o.failRepeated(f, fault)
	}
	o.scheduleRetry(s.link, f, e.Message)
}

// handleRankPartition handles a rank that could not write to another. The first time, the other may
// just have failed, which the first rank knows by the next attempt. The second time, their link is
// reported for quarantine.
func (o *owner) handleRankPartition(p *pipeline, from *pb.Member, e *pb.StageFault) {
	b := Blame{Node: from.Node, Peer: e.Culprit}
	if way := [2]string{b.Node, b.Peer}; slices.Contains(p.unreachableRanks, way) {
		b.Incarnation, b.Why = from.Incarnation, e.Message
	} else {
		p.unreachableRanks = append(p.unreachableRanks, way)
	}
	if o.server.cfg.Blame != nil {
		o.server.cfg.Blame(b)
	}
}

// reportUnreachablePeer asks the failure detector to investigate that a stage could not reach a
// peer. The core checks its own links independently.
func (o *owner) reportUnreachablePeer(s *session, peer string) {
	if o.server.cfg.Blame != nil {
		o.server.cfg.Blame(Blame{Node: s.stage.Node, Peer: peer})
	}
}

// recordAttemptError fails the forward's calls that belong to a pinned run. The other calls
// remember the error and keep waiting.
func (o *owner) recordAttemptError(f *attempt, why error) {
	o.failCalls(func(c *call) bool { return c.key == f.forward && c.forward.failsFast() }, why)
	for _, c := range o.calls {
		if c.key == f.forward {
			c.lastErr = why
		}
	}
}

// retryDelay is the delay before a failed forward is repeated. The stage of a lost device is freed
// by then.
const retryDelay = 100 * time.Millisecond

// scheduleRetry reports a failed attempt to the core after retryDelay. The core retries the forward
// or gives up.
func (o *owner) scheduleRetry(l runcore.Link, f *attempt, why string) {
	time.AfterFunc(retryDelay, func() {
		o.post(func() { o.step(runcore.Failed{Link: l, Attempt: f.Attempt, Why: why}) })
	})
}

// reportFailure reports the node or link at fault to the failure detector.
func (o *owner) reportFailure(a runcore.Blame) {
	p := o.plans[pipelineID{a.Epoch, a.Pipeline}]
	for i, s := range p.sessions {
		if s == nil || s.stage.Node != a.Node || a.Peer != "" || a.Continues || s.closed {
			continue
		}
		if s.up {
			f := p.newFault(i, pb.StageFault_PEER_UNREACHABLE, a.Why)
			if a.Silent {
				f.Reason = s.timeoutReason()
			} else {
				s.stallReason = a.Why
			}
			o.emitStageLost(s, f)
			for _, c := range o.calls {
				c.lastErr = f
			}
		} else {
			o.handlePlanFailure(p, p.newFault(i, pb.StageFault_PEER_UNREACHABLE, "did not answer at "+s.stage.Address+"; it is frozen or its link is cut"), slowAttach)
		}
	}
	if a.Alone && o.server.cfg.CutOff != nil && o.server.cfg.CutOff() {
		o.failCalls(func(c *call) bool { return c.forward.Moves }, errCutOff)
	}
	if o.server.cfg.Blame != nil {
		o.server.cfg.Blame(Blame{Node: a.Node, Incarnation: a.Incarnation, Peer: a.Peer, Why: a.Why, Silent: a.Silent, Alone: a.Alone})
	}
	o.refresh()
}

// refresh reads the deployment's current state in the background and passes it to applyDeployment.
func (o *owner) refresh() {
	if o.refreshing {
		return
	}
	o.refreshing = true
	o.server.group.Go(func() {
		changed := o.server.cfg.Plans.Changed()
		ctx, cancel := context.WithTimeout(o.server.ctx, refreshTimeout)
		defer cancel()
		d, err := o.server.Deployment(ctx, o.name)
		o.post(func() {
			o.refreshing, o.changed = false, changed
			o.applyDeployment(d, err)
		})
	})
}

// refreshTimeout bounds one read of the cluster's state.
const refreshTimeout = 5 * time.Second

// applyDeployment passes a deployment's current state to the core, or retires the owner if the
// deployment was deleted or created again.
func (o *owner) applyDeployment(d Deployment, err error) {
	switch {
	case status.Code(err) == codes.NotFound:
		o.failCalls(func(c *call) bool { return !c.forward.failsFast() }, err)
		o.retired = true
	case err != nil: // the cluster's state cannot be read, so keep the current plan
	case d.Plan.GetDeploymentId() != o.id && d.Plan.GetDeploymentId() != "":
		o.retire()
	case !d.Ready:
		o.unready = true
		o.handleLoadProgress(d.LoadProgress)
		for _, c := range o.calls {
			c.planMessage = d.Message
		}
		o.step(runcore.NoPlan{Why: d.Message, Never: d.fitsNowhere()})
	case d.Plan.Epoch > o.epoch():
		all, err := newPipelines(o, d)
		if err != nil {
			o.step(runcore.NoPlan{Why: err.Error(), Never: true})
			return
		}
		o.newest, o.amendment = all, d.Plan.Amendment
		for _, p := range all {
			o.plans[pipelineID{d.Plan.Epoch, p.number}] = p
		}
		o.announcePipelines(d, false)
		maps.DeleteFunc(o.plans, func(at pipelineID, p *pipeline) bool { return at.epoch != d.Plan.Epoch && !p.hasSession() })
	case d.Plan.Epoch == o.epoch() && d.Plan.Amendment >= o.amendment:
		if d.Plan.Amendment > o.amendment {
			o.amend(d)
		}
		o.announcePipelines(d, o.unready) // the plan is ready again, or another pipeline has loaded
	}
}

// epoch returns the epoch of the newest plan that was ready, or 0.
func (o *owner) epoch() uint64 {
	if len(o.newest) == 0 {
		return 0
	}
	return o.newest[0].Plan.Epoch
}

// announcePipelines tells the core which pipelines of the newest plan have loaded. It repeats those
// that it has already announced only if again is set.
func (o *owner) announcePipelines(d Deployment, again bool) {
	o.unready = false
	o.announceLoading()
	defer o.announceLoading()
	for _, p := range o.newest {
		if slices.Contains(d.Loading, p.number) || p.loaded && !again {
			continue
		}
		p.loaded = true
		o.step(p.planEvent())
	}
}
