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
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// owner is the goroutine of one deployment. It feeds the core events one by one and
// does its actions in their order; what blocks runs beside it and comes back as a
// function.
type owner struct {
	server *Server
	name   string
	id     string // of the deployment: one that is made again has another owner
	inbox  chan func()
	over   chan struct{} // closed when nothing is taken any more

	// Of the goroutine alone.
	core    runcore.Core
	events  []runcore.Event
	busy    bool      // the core's actions are being done
	newest  []*placed // the pipelines of the newest plan that runs
	unready bool      // the core was told that the deployment does not run
	plans   map[pipeline]*placed
	calls   map[uint64]*call
	counted uint64
	holds   map[string]*hold
	retired bool // the deployment is gone, or has another owner
	looking bool
	changed <-chan struct{} // closed when the deployment may have another plan
}

// pipeline names one of a plan.
type pipeline struct {
	epoch  uint64
	number int
}

func pipelineOf(l runcore.Link) pipeline { return pipeline{l.Epoch, l.Pipeline} }

// call is a caller who waits for a forward.
type call struct {
	id           uint64
	forward      *Forward
	key          runcore.Forward
	conditioning []*pb.Tensor
	inputs       encodedInputs
	asked        time.Time
	last         error  // what kept it from its answer
	placed       string // what placement said meanwhile
	flown        bool   // an attempt has begun
	done         chan outcome
}

// encodedInputs are a forward's inputs in the layout of a plan's first stage.
type encodedInputs struct {
	epoch   uint64
	lengths *lengths
	data    [][]byte
}

// outcome ends a call.
type outcome struct {
	answer *Answer
	err    error
}

func (s *Server) newOwner(d Deployment) *owner {
	o := &owner{
		server: s, name: d.Plan.Deployment, id: d.Plan.DeploymentId, inbox: make(chan func(), 64), over: make(chan struct{}),
		plans: map[pipeline]*placed{}, calls: map[uint64]*call{}, holds: map[string]*hold{},
	}
	s.group.Go(o.run)
	return o
}

// owner finds or makes a deployment's.
func (s *Server) owner(d Deployment) (*owner, error) {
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
		s.group.Go(func() { old.do(old.retire) })
	}
	o := s.newOwner(d)
	s.owners[o.name] = o
	return o, nil
}

// ownerOf is who takes a forward. A run without a name stays where it began: the
// deployment may have been made again since.
func (s *Server) ownerOf(f *Forward, d Deployment) (*owner, error) {
	if !f.failsFast() {
		return s.owner(d)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.runs[f.run()]; r != nil && r.owner != nil {
		return r.owner, nil
	}
	return nil, errEnded
}

// do has the owner run a function; false when it takes none any more.
func (o *owner) do(fn func()) bool {
	select {
	case <-o.over:
		return false
	default:
	}
	select {
	case o.inbox <- fn:
		return true
	case <-o.over:
		return false
	}
}

func (o *owner) run() {
	defer o.close()
	clock := time.NewTicker(o.server.tick)
	defer clock.Stop()
	ticks := true
	for !o.finished() {
		if idle := o.core.Idle(); idle == ticks {
			if ticks = !idle; ticks {
				clock.Reset(o.server.tick)
			} else {
				clock.Stop()
			}
		}
		changed := o.changed
		if o.core.Idle() || o.looking {
			changed = nil
		}
		select {
		case fn := <-o.inbox:
			fn()
		case <-clock.C:
			o.drainInbox()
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

// finished says that nobody needs the owner any more.
func (o *owner) finished() bool {
	if !o.retired || len(o.calls) > 0 {
		return false
	}
	for _, h := range o.holds {
		if h.failed == nil {
			return false
		}
	}
	return true
}

// close ends all that is left.
func (o *owner) close() {
	close(o.over)
	why := errMoved
	if o.server.ctx.Err() != nil {
		why = errStopped
	}
	for _, h := range o.holds {
		h.fail(why)
	}
	for _, c := range o.calls {
		c.done <- outcome{err: why}
	}
	for _, p := range o.plans {
		for _, s := range p.sessions {
			if s != nil {
				s.end()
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

// retire has callers look for the deployment that has the name.
func (o *owner) retire() {
	o.retired = true
	o.finish(func(c *call) bool { return !c.forward.failsFast() }, errMoved)
}

// step feeds the core, also from within its actions.
func (o *owner) step(e runcore.Event) {
	o.events = append(o.events, e)
	if o.busy {
		return
	}
	o.busy = true
	for len(o.events) > 0 {
		next := o.events[0]
		o.events = o.events[1:]
		for _, a := range o.core.Step(next) {
			o.act(a)
		}
	}
	o.busy = false
	o.launchStarved()
}

func (o *owner) act(a runcore.Action) {
	switch a := a.(type) {
	case runcore.Attach:
		o.attach(a.Link)
	case runcore.Detach:
		o.detach(a.Link)
	case runcore.Ping:
		if s := o.session(a.Link); s != nil && a.Apart {
			o.server.group.Go(func() { s.probe(o, a.Number) })
		} else if s != nil {
			s.ping = a.Number // the next heartbeat answers it
		}
	case runcore.Write:
		o.write(a)
	case runcore.Drop:
		o.drop(a)
	case runcore.Answer:
		o.answer(a)
	case runcore.Refuse:
		o.refuse(a)
	case runcore.Blame:
		o.reportFailure(a)
	}
}

// session is the one that a link still means.
func (o *owner) session(l runcore.Link) *session {
	if p := o.plans[pipelineOf(l)]; p != nil && p.sessions[l.Stage] != nil && p.sessions[l.Stage].link == l {
		return p.sessions[l.Stage]
	}
	return nil
}

func (o *owner) attach(l runcore.Link) {
	p := o.plans[pipelineOf(l)]
	if old := p.sessions[l.Stage]; old != nil {
		o.replace(old)
	}
	s := newSession(p, l)
	p.sessions[l.Stage] = s
	if p.outputs == nil {
		if err := p.register(); err != nil {
			o.ended(s, status.Error(codes.ResourceExhausted, err.Error()))
			return
		}
	}
	request := s.request(o) // of the owner's state, which the session's goroutine may not read
	o.server.group.Go(func() { s.run(request) })
}

// replace ends a session that is of no use any more. One whose stage said nothing for
// too long is at fault.
func (o *owner) replace(s *session) {
	if s.up && !s.gone && !s.excused {
		f := s.placed.fault(s.link.Stage, pb.StageFault_PEER_UNREACHABLE, s.silence())
		o.lost(s, f)
		o.handlePlanFailure(s.placed, f, slowAttach)
	}
	s.end()
}

func (o *owner) detach(l runcore.Link) {
	s := o.session(l)
	if s == nil {
		return
	}
	s.end()
	p := s.placed
	if p.sessions[l.Stage] = nil; p.attached() {
		return
	}
	p.release()
	if p.Plan.Epoch != o.epoch() {
		delete(o.plans, pipelineOf(l))
	}
}

func (o *owner) attached(s *session, at *pb.AttachResponse) {
	if o.session(s.link) != s {
		return
	}
	if want := len(s.placed.flights); s.link.Stage == 0 && len(at.Slots) != want {
		o.ended(s, status.Errorf(codes.FailedPrecondition, "it offers %d slots, the plan has %d", len(at.Slots), want))
		return
	}
	for _, k := range at.Slots {
		key, err := transport.KeyFromProto(k)
		if err != nil {
			o.ended(s, err)
			return
		}
		s.slots = append(s.slots, key)
	}
	s.up, s.heard = true, time.Now()
	o.step(runcore.Attached{Link: s.link, Incarnation: at.Hello.GetIncarnation()})
	o.launch(s.placed)
}

// ended takes the end of a session's stream.
func (o *owner) ended(s *session, err error) {
	if s.gone || o.session(s.link) != s {
		return
	}
	f, down := s.explainEnd(err)
	freed := f.Kind == pb.StageFault_STALE_EPOCH // for another plan: the stage is well
	if down.Peer != "" {
		o.suspect(s, down.Peer)
	}
	if silent := o.unresponsiveStage(s.placed); silent != nil && freed {
		f = silent // for which this stage was freed
	}
	s.gone = true
	s.end()
	id := driver(f)
	if id != "" && o.server.cfg.Driven != nil && !o.serves(s.link.Epoch) {
		o.finish(func(c *call) bool { return !c.forward.failsFast() && !c.forward.HandedOn }, &DrivenError{id, f})
	}
	if s.up && !freed {
		o.lost(s, f)
	}
	grace := time.Duration(0)
	if id != "" {
		grace = drivenAttach
	}
	o.handlePlanFailure(s.placed, f, grace)
	s.up = false
	o.step(down)
}

// serves says whether all stages of a pipeline of a plan are attached.
func (o *owner) serves(epoch uint64) bool {
	for at, p := range o.plans {
		if at.epoch == epoch && !slices.ContainsFunc(p.sessions, func(s *session) bool { return s == nil || !s.up }) {
			return true
		}
	}
	return false
}

// heartbeatTimeout is the time in which a stage misses several heartbeats.
const heartbeatTimeout = time.Second

// unresponsiveStage names a stage of a plan that has missed several heartbeats, if there is one.
func (o *owner) unresponsiveStage(p *placed) *Fault {
	for i, s := range p.sessions {
		if s != nil && s.up && !s.gone && time.Since(s.heard) > heartbeatTimeout {
			return p.fault(i, pb.StageFault_PEER_UNREACHABLE, s.silence())
		}
	}
	return nil
}

// lost tells once that a stage was lost while it was driven.
func (o *owner) lost(s *session, f *Fault) {
	if s.told {
		return
	}
	s.told = true
	o.server.cfg.Events.Emit(event.StageLost{Deployment: o.name, Epoch: s.link.Epoch, Stage: s.placed.first + s.link.Stage, On: nodename.Of(s.stage.NodeName, s.stage.Node), Why: f.Reason})
}

// finish ends calls with an error of the endpoint's own.
func (o *owner) finish(which func(*call) bool, why error) {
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
	if o.session(s.link) != s {
		return
	}
	s.heard = time.Now()
	p := s.placed
	switch e := ev.Event.(type) {
	case *pb.StageEvent_Heartbeat:
		o.step(runcore.Pong{Link: s.link, Number: s.ping})
	case *pb.StageEvent_Done:
		o.computed(s, e.Done)
	case *pb.StageEvent_Fault:
		o.fault(s, e.Fault)
	case *pb.StageEvent_RunReady:
		s.answered("run "+e.RunReady.Run, e.RunReady.Error)
		o.launch(p)
	case *pb.StageEvent_ConditioningReady:
		s.answered("conditioning "+e.ConditioningReady.Run+" "+e.ConditioningReady.Digest, e.ConditioningReady.Error)
		o.launch(p)
	}
}

// computed notes what a stage did for a forward.
func (o *owner) computed(s *session, d *pb.StageDone) {
	f := s.placed.flight(d.Forward.GetSlot(), d.Forward.GetSequence())
	if f == nil {
		return
	}
	f.timing[s.link.Stage] = &pb.StageTiming{Node: s.stage.NodeName, NodeId: s.stage.Node, Compute: d.Compute, Waiting: d.Waiting, Blocks: d.Blocks, Without: d.Without}
	for _, l := range d.Lost {
		f.lost[l.Node] = l.Why
	}
	o.reportAbsentMembers(s, d)
	o.step(runcore.Done{Link: s.link, Attempt: f.Attempt, Class: s.placed.other(f.timing)})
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
		o.server.cfg.Events.Emit(event.MemberLost{Deployment: o.name, Epoch: s.link.Epoch, Stage: s.placed.first + s.link.Stage, On: nodename.Of(name, l.Node), Why: l.Why, Class: class})
		o.suspect(s, l.Node)
		if o.server.cfg.Blame != nil {
			o.server.cfg.Blame(Blame{Node: l.Node})
		}
	}
}

// arrived takes an output that is whole.
func (o *owner) arrived(out *output, sequence uint64) {
	p := out.placed
	if f := p.flight(uint32(out.slot), sequence); f != nil {
		p.parted = nil
		o.step(runcore.Arrived{Node: p.stages[len(p.stages)-1].Node, Attempt: f.Attempt})
	}
}

// fault takes what a stage says of an attempt, and finds who is at fault: the peer that
// it did not reach, or itself.
func (o *owner) fault(s *session, e *pb.StageFault) {
	p := s.placed
	f := p.flight(e.Forward.GetSlot(), e.Forward.GetSequence())
	if f == nil {
		return
	}
	at := slices.IndexFunc(p.stages, func(st *pb.Stage) bool { return st.Node == e.Culprit })
	why := errors.New("deployment " + o.name + ": " + e.Message)
	if at >= 0 {
		why = p.fault(at, e.Kind, e.Message)
	}
	if e.Kind == pb.StageFault_CONDITIONING_MISSING {
		f.staged.failed = true
	}
	o.failed(f, why)
	if i := slices.IndexFunc(s.stage.Members, func(m *pb.Member) bool { return m.Node == e.Witness }); i >= 0 && e.Kind == pb.StageFault_PEER_UNREACHABLE {
		s.excused = true
		o.handleRankPartition(p, s.stage.Members[i], e)
		o.step(runcore.Unreached{Link: s.link, Attempt: f.Attempt})
		return
	}
	rank := slices.ContainsFunc(s.stage.Members, func(m *pb.Member) bool { return m.Node == e.Culprit }) // others are done without
	if (at >= 0 || rank) && e.Kind == pb.StageFault_PEER_UNREACHABLE && e.Culprit != s.stage.Node {
		s.excused = true
		o.suspect(s, e.Culprit)
		if rank && o.server.cfg.Blame != nil { // the core has no link with it
			o.server.cfg.Blame(Blame{Node: e.Culprit})
		}
		o.step(runcore.Unreached{Link: s.link, Attempt: f.Attempt})
		return
	}
	o.retry(s.link, f, e.Message)
}

// handleRankPartition handles a rank that could not write to another. The first time, the other may
// just have failed, which the first rank knows by the next attempt. The second time, their link is
// reported for quarantine.
func (o *owner) handleRankPartition(p *placed, from *pb.Member, e *pb.StageFault) {
	b := Blame{Node: from.Node, Peer: e.Culprit}
	if way := [2]string{b.Node, b.Peer}; slices.Contains(p.parted, way) {
		b.Incarnation, b.Why = from.Incarnation, e.Message
	} else {
		p.parted = append(p.parted, way)
	}
	if o.server.cfg.Blame != nil {
		o.server.cfg.Blame(b)
	}
}

// suspect has somebody else look into it that a stage did not reach a peer, while the core
// finds out by itself.
func (o *owner) suspect(s *session, peer string) {
	if o.server.cfg.Blame != nil {
		o.server.cfg.Blame(Blame{Node: s.stage.Node, Peer: peer})
	}
}

// failed tells the callers of a forward who want no second attempt.
func (o *owner) failed(f *flight, why error) {
	o.finish(func(c *call) bool { return c.key == f.forward && c.forward.failsFast() }, why)
	for _, c := range o.calls {
		if c.key == f.forward {
			c.last = why
		}
	}
}

// retryDelay is the delay before a failed forward is repeated. The stage of a lost device is freed
// by then.
const retryDelay = 100 * time.Millisecond

// retry has the core repeat a failed forward or give it up.
func (o *owner) retry(l runcore.Link, f *flight, why string) {
	time.AfterFunc(retryDelay, func() {
		o.do(func() { o.step(runcore.Failed{Link: l, Attempt: f.Attempt, Why: why}) })
	})
}

// reportFailure reports the node or link at fault to the failure detector.
func (o *owner) reportFailure(a runcore.Blame) {
	p := o.plans[pipeline{a.Epoch, a.Pipeline}]
	for i, s := range p.sessions {
		if s == nil || s.stage.Node != a.Node || a.Peer != "" || s.gone {
			continue
		}
		if s.up {
			f := p.fault(i, pb.StageFault_PEER_UNREACHABLE, a.Why)
			if a.Silent {
				f.Reason = s.silence()
			} else {
				s.underSuspicion = a.Why
			}
			o.lost(s, f)
			for _, c := range o.calls {
				c.last = f
			}
		} else {
			o.handlePlanFailure(p, p.fault(i, pb.StageFault_PEER_UNREACHABLE, "did not answer at "+s.stage.Address+"; it is frozen or its link is cut"), slowAttach)
		}
	}
	if a.Alone && o.server.cfg.CutOff != nil && o.server.cfg.CutOff() {
		o.finish(func(c *call) bool { return c.forward.Moves }, errCutOff)
	}
	if o.server.cfg.Blame != nil {
		o.server.cfg.Blame(Blame{Node: a.Node, Incarnation: a.Incarnation, Peer: a.Peer, Why: a.Why, Silent: a.Silent, Alone: a.Alone})
	}
	o.refresh()
}

// refresh requests the current state of the deployment.
func (o *owner) refresh() {
	c, ok := o.server.cfg.Plans.(changing)
	if !ok || o.looking {
		return
	}
	o.looking = true
	o.server.group.Go(func() {
		changed := c.Changed()
		ctx, cancel := context.WithTimeout(o.server.ctx, refreshTimeout)
		defer cancel()
		d, err := o.server.Deployment(ctx, o.name)
		o.do(func() {
			o.looking, o.changed = false, changed
			o.observe(d, err)
		})
	})
}

// refreshTimeout bounds one read of the cluster's state.
const refreshTimeout = 5 * time.Second

// observe takes in the current state of the deployment.
func (o *owner) observe(d Deployment, err error) {
	switch {
	case status.Code(err) == codes.NotFound:
		o.finish(func(c *call) bool { return !c.forward.failsFast() }, err)
		o.retired = true
	case err != nil: // the cluster's state cannot be read; what runs goes on
	case d.Plan.GetDeploymentId() != o.id && d.Plan.GetDeploymentId() != "":
		o.retire()
	case !d.Ready:
		o.unready = true
		for _, c := range o.calls {
			c.placed = d.Message
		}
		o.step(runcore.NoPlan{Why: d.Message, Never: d.fitsNowhere()})
	case d.Plan.Epoch > o.epoch():
		all, err := newPlaced(o, d)
		if err != nil {
			o.step(runcore.NoPlan{Why: err.Error(), Never: true})
			return
		}
		o.newest = all
		for _, p := range all {
			o.plans[pipeline{d.Plan.Epoch, p.pipeline}] = p
		}
		o.serve(d, false)
		maps.DeleteFunc(o.plans, func(at pipeline, p *placed) bool { return at.epoch != d.Plan.Epoch && !p.attached() })
	case d.Plan.Epoch == o.epoch():
		o.serve(d, o.unready) // it runs after all, or another pipeline does
	}
}

// epoch is that of the newest plan that runs; 0 without any.
func (o *owner) epoch() uint64 {
	if len(o.newest) == 0 {
		return 0
	}
	return o.newest[0].Plan.Epoch
}

// serve tells the core which pipelines of the newest plan are loaded; those that it knows
// only where it has to hear of them again.
func (o *owner) serve(d Deployment, again bool) {
	o.unready = false
	for _, p := range o.newest {
		if slices.Contains(d.Loading, p.pipeline) || p.loaded && !again {
			continue
		}
		p.loaded = true
		o.step(p.event())
	}
}
