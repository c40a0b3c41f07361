// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"cmp"
	"slices"
)

// Core is an endpoint's state for one deployment. Its zero value is ready to use.
type Core struct {
	now          int        // current time, in ticks
	lastID       uint64     // last number given to a session or a ping
	plans        []*plan    // pipelines in order of epoch, newest last
	candidates   []*plan    // pipelines that choosePipeline considers; set by startQueued
	runs         []*run     // least recently used first
	forwards     []*forward // queued or in flight, oldest first
	lastUsed     int        // last tick at which the stages were needed
	lastHeard    int        // last tick with a heartbeat from any node
	isolatedAt   int        // last tick at which all nodes had been silent for isolationTimeout
	beats        int        // number of heartbeats, counting at most one per heartbeatSpacing
	lastCounted  int        // tick of the last counted heartbeat
	noPlanReason string     // last known reason why no plan serves; a Plan event clears it
	infeasible   bool       // no plan will come unless the cluster changes
	loading      []string   // see Loading
	measurements int        // number of Measured events
	actions      []Action
}

// plan is the state of one pipeline of a plan.
type plan struct {
	Plan
	replicaState
	links          []*link
	active         bool       // its links are attached or are being attached
	inFlight       []*forward // by slot; nil if the slot is free
	queued         int        // number of forwards that wait for a slot here
	seq            []uint64   // by slot: sequence number of the last attempt
	abandoned      []bool     // by slot: the last attempt was cancelled, and stages may still read its inputs
	degradedClass  string     // numerics class of the last answer if an absent member changed it, else empty
	retryPlannedAt int        // tick from which a degraded pipeline is tried for its planned class again
	caches         []cacheUse // whose latest forward came here, least recently used first
}

// freeSlot returns a free slot, or -1. It prefers a slot whose last attempt was not abandoned.
func (p *plan) freeSlot() (slot int) {
	slot = -1
	for i, f := range p.inFlight {
		switch {
		case f != nil:
		case !p.abandoned[i]:
			return i
		case slot < 0:
			slot = i
		}
	}
	return slot
}

// idleTimeout is the number of ticks without a forward after which the endpoint detaches from the
// stages, so that another coordinator can drive them.
const idleTimeout = 200

// Step applies one event and returns the actions to perform, in order. They are valid until the
// next call.
func (c *Core) Step(e Event) []Action {
	clear(c.actions)
	c.actions = c.actions[:0]
	switch e := e.(type) {
	case Tick:
		c.tick()
	case Plan:
		c.addPlan(e)
	case NoPlan:
		c.noPlanReason, c.infeasible = e.Why, e.Never
	case Retire:
		c.retire(e)
	case Loading:
		c.loading = e.Nodes
	case Measured:
		c.measure(e)
	case Ask:
		c.enqueue(e)
	case Cancel:
		c.refuse(nil, func(_ *forward, k call) bool { return k.id == e.Call })
	case End:
		c.refuse(ErrEnded, func(f *forward, _ call) bool { return f.Run == e.Run })
		c.runs = slices.DeleteFunc(c.runs, func(r *run) bool { return r.id == e.Run })
		if len(c.runs) == 0 {
			c.detachAll()
		}
	case Hold:
		c.touchRun(e.Run).held = true
	default:
		c.handleStageEvent(e)
	}
	c.dispatch()
	return c.actions
}

// Idle reports whether ticks have no effect until an event of another kind arrives.
func (c *Core) Idle() bool {
	return len(c.forwards) == 0 && !c.hasActivePlan()
}

func (c *Core) hasActivePlan() bool {
	return slices.ContainsFunc(c.plans, func(p *plan) bool { return p.active })
}

// needsStages reports whether a forward or a held run needs the stages.
func (c *Core) needsStages() bool {
	return len(c.forwards) > 0 || slices.ContainsFunc(c.runs, func(r *run) bool { return r.held })
}

func (c *Core) emit(a Action) { c.actions = append(c.actions, a) }

func (c *Core) nextID() uint64 { c.lastID++; return c.lastID }

// handleStageEvent handles an event of a link or an attempt. It ignores stale events.
func (c *Core) handleStageEvent(e Event) {
	switch e := e.(type) {
	case Attached:
		if _, l := c.findLink(e.Link); l != nil {
			c.handleAttached(l, e)
		}
	case Pong:
		if _, l := c.findLink(e.Link); l != nil {
			c.handlePong(l, e.Number)
		}
	case Progress:
		if p, l := c.findLink(e.Link); l != nil {
			c.handleProgress(p, l, e)
		}
	case Down:
		if p, l := c.findLink(e.Link); l != nil {
			c.handleDown(p, l, e)
		}
	case Arrived:
		c.handleArrived(e)
	case Receiving:
		c.handleReceiving(e)
	case Done:
		if f := c.forwardOnLink(e.Link, e.Attempt); f != nil {
			f.unfinished = slices.DeleteFunc(f.unfinished, func(l *link) bool { return l.Link == e.Link })
			f.class = cmp.Or(e.Class, f.class)
			c.recordProgress(f)
			c.answerIfComplete(f)
		}
	case Unreached: // the next attach shows which node failed
		if f := c.forwardOnLink(e.Link, e.Attempt); f != nil {
			_, l := c.findLink(e.Link)
			c.reconnect(f.plan, l)
		}
	case Failed:
		if f := c.forwardOnLink(e.Link, e.Attempt); f != nil {
			c.retryOrFail(f, e)
		}
	}
}

// tick advances the clock and checks all deadlines and timeouts.
func (c *Core) tick() {
	if c.now++; c.now-c.lastHeard > isolationTimeout {
		c.isolatedAt = c.now
	}
	c.spendLeads()
	c.refuse(nil, func(f *forward, k call) bool {
		if k.deadline > c.now {
			return false
		}
		c.emit(Refuse{k.id, &DeadlineError{c.waitReason(f)}})
		return true
	})
	if c.needsStages() {
		c.lastUsed = c.now
	} else if c.now-c.lastUsed >= idleTimeout {
		c.detachAll()
	}
	for _, p := range c.plans {
		if !p.active {
			continue
		}
		c.checkStalls(p)
		for _, l := range p.links {
			c.checkLink(p, l)
		}
	}
}

// addPlan adds a pipeline. It removes those of other epochs, unless they serve or have forwards in
// flight.
func (c *Core) addPlan(n Plan) {
	if n.Epoch < c.newestEpoch() {
		return
	}
	c.noPlanReason, c.infeasible = "", false
	if c.findPipeline(n.Epoch, n.Pipeline) != nil {
		return // the pipeline is already known
	}
	p := &plan{Plan: n, inFlight: make([]*forward, n.Slots), seq: make([]uint64, n.Slots), abandoned: make([]bool, n.Slots)}
	for i, s := range n.Stages {
		for _, m := range s {
			p.links = append(p.links, &link{Link: Link{Epoch: n.Epoch, Pipeline: n.Pipeline, Stage: i, Node: m.Node}, member: m})
		}
	}
	serves := uint64(0)
	if p := c.servingPlan(); p != nil {
		serves = p.Epoch
	}
	busy := !c.Idle()
	c.resetSilence()
	c.removePlans(func(o *plan) bool { return o.Epoch != serves && o.Epoch != n.Epoch && !o.hasInFlight() })
	c.plans = append(c.plans, p)
	if busy {
		c.activate(p)
	}
}

// resetSilence restarts the isolation timer if no plan is active, because no heartbeats were
// expected until now. Call it before activate.
func (c *Core) resetSilence() {
	if !c.hasActivePlan() {
		c.lastHeard = c.now
	}
}

// activate attaches all links of a pipeline.
func (c *Core) activate(p *plan) {
	p.active = true
	for _, l := range p.links {
		c.attach(l)
	}
}

// newestEpoch returns the epoch of the newest plan, or 0 if there is none.
func (c *Core) newestEpoch() uint64 {
	if len(c.plans) == 0 {
		return 0
	}
	return c.plans[len(c.plans)-1].Epoch
}

// detachAll detaches from all stages and keeps only the newest plan.
func (c *Core) detachAll() {
	newest := c.newestEpoch()
	c.removePlans(func(p *plan) bool { return p.Epoch != newest })
	for _, p := range c.plans {
		c.detach(p)
	}
}

// removePlans detaches and removes the matching pipelines.
func (c *Core) removePlans(which func(*plan) bool) {
	for _, p := range c.plans {
		if which(p) {
			c.detach(p)
		}
	}
	c.plans = slices.DeleteFunc(c.plans, which)
}

func (c *Core) detach(p *plan) {
	if !p.active {
		return
	}
	p.active = false
	for _, l := range p.links {
		// The next run waits for this link to attach, unless it has failed or exceeded attachGrace.
		l.tried = l.state != up && (l.tried || c.now-l.since > attachGrace)
		l.state = detached
		c.emit(Detach{l.Link})
	}
}

func (p *plan) hasInFlight() bool {
	return slices.ContainsFunc(p.inFlight, func(f *forward) bool { return f != nil })
}

// servingPlan returns the first fully attached pipeline of the newest epoch that has one, or nil.
func (c *Core) servingPlan() (first *plan) {
	for _, p := range slices.Backward(c.plans) {
		if first != nil && first.Epoch != p.Epoch {
			break
		}
		if p.isUp() {
			first = p
		}
	}
	return first
}

// dispatch runs after every event and starts the queued forwards, including requeued ones. It
// removes pipelines older than the serving one once they have no forward in flight.
func (c *Core) dispatch() {
	if newest := c.newestEpoch(); c.needsStages() {
		for _, p := range c.plans {
			if p.Epoch == newest && !p.active {
				c.resetSilence()
				c.activate(p)
			}
		}
	}
	first := c.servingPlan()
	if first == nil {
		if c.infeasible {
			c.refuse(&NoRoomError{c.noPlanReason}, func(f *forward, _ call) bool { return f.run.class == "" })
		}
		return
	}
	c.removePlans(func(o *plan) bool { return o.Epoch < first.Epoch && !o.hasInFlight() })
	c.startQueued(first.Epoch)
	c.startBackups()
	if first.Epoch == c.newestEpoch() {
		c.refuseUnsupported(first)
		c.refuseUnbindable()
	}
}

// startQueued starts queued forwards on the pipelines of an epoch, oldest first.
func (c *Core) startQueued(epoch uint64) {
	c.candidates = c.candidates[:0]
	for _, p := range c.plans {
		if p.queued = 0; p.Epoch == epoch && (p.isUp() || c.isAlmostUp(p)) {
			c.candidates = append(c.candidates, p)
		}
	}
	for _, f := range c.forwards {
		if f.plan != nil {
			continue
		}
		if p, slot := c.choosePipeline(f); p != nil {
			c.startAttempt(f, p, slot)
		}
	}
}

// refuseUnsupported refuses the queued forwards whose needs the newest plan does not meet. Waiting
// would not bring another plan.
func (c *Core) refuseUnsupported(p *plan) {
	for i := 0; i < len(c.forwards); i++ {
		f := c.forwards[i]
		if need := p.unmetNeed(f.needs); need != "" && f.plan == nil && f.epoch <= p.Epoch {
			c.refuse(&LacksError{p.Epoch, need}, func(o *forward, _ call) bool { return o == f })
			i--
		}
	}
}
