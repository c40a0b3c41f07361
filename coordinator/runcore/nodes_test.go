// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"slices"
	"strconv"
)

// network is what is under way, by the tick at which it arrives.
type network struct {
	post    [end + 1][]mail
	order   [everyone][everyone]int // words about a link keep their order
	held    [everyone][everyone][]mail
	waiting int // of held
}

// mail goes from one life to another.
type mail struct {
	from, to         int
	fromLife, toLife int
	what             any
}

// place has placement look at the deployment.
type place struct{}

// loaded is a pipeline that has its weights later than another one of its epoch.
type loaded Plan

// empty keeps the memory of the last conversation.
func (n *network) empty() network {
	for i := range n.post {
		n.post[i] = n.post[i][:0]
	}
	return network{post: n.post}
}

func (w *world) send(from, to int, what any, after int) {
	at := w.now + after
	switch what.(type) {
	case Attach, Detach, Ping, Attached, Pong, Down:
		if from != to {
			at = max(at, w.order[from][to])
			w.order[from][to] = at
		}
	}
	if at <= end {
		w.post[at] = append(w.post[at], mail{from, to, w.life[from], w.life[to], what})
	}
}

// call is what the endpoint sends to a node.
func (w *world) call(node int, a Action, after int) { w.send(coordinator, node, a, after) }

// say is what a node sends to the endpoint.
func (w *world) say(node int, e Event, after int) { w.send(node, coordinator, e, after) }

// deliver hands over what arrives in this tick. What a fault holds up comes later,
// in its order.
func (w *world) deliver() {
	if w.waiting > 0 {
		for from := range w.held {
			for to := range w.held[from] {
				if all := w.held[from][to]; len(all) > 0 && !w.blocked(from, to) {
					w.held[from][to] = nil
					w.waiting -= len(all)
					for _, m := range all {
						w.arrive(m)
					}
				}
			}
		}
	}
	for i := 0; i < len(w.post[w.now]); i++ {
		if m := w.post[w.now][i]; w.blocked(m.from, m.to) {
			w.held[m.from][m.to] = append(w.held[m.from][m.to], m)
			w.waiting++
		} else {
			w.arrive(m)
		}
	}
}

func (w *world) blocked(from, to int) bool {
	off := from != to && (from == coordinator || to == coordinator) && w.off > w.now
	return off || w.frozen[to] > w.now || w.cut[from][to] > w.now
}

func (w *world) arrive(m mail) {
	switch {
	case w.life[m.to] != m.toLife || w.dead[m.to] > w.now:
		if m.from == coordinator && w.life[coordinator] == m.fromLife {
			w.hangUp(m)
		}
	case m.to == coordinator:
		w.hear(m)
	case m.from != coordinator || w.life[coordinator] == m.fromLife: // else its streams are gone
		w.node(m.to, m.what)
	}
}

// hangUp ends a session whose process is gone: there is none, or another one.
func (w *world) hangUp(m mail) {
	cause := Refused
	if w.dead[m.to] <= w.now {
		cause = Restarted
	}
	switch a := m.what.(type) {
	case Attach:
		w.say(m.to, Down{Link: a.Link, Cause: cause, Why: "refused"}, 1)
	case Ping:
		w.say(m.to, Down{Link: a.Link, Why: "gone"}, 1)
	case Write:
		w.say(m.to, Down{Link: a.Link, Why: "gone"}, 1)
	}
}

// output is what is in the endpoint's memory of a slot.
type output struct {
	try     Attempt
	forward Forward
	by      [nodes]string // the incarnations that worked on it
	until   [nodes]int    // and when they had passed it on
	parts   int
}

// part is a member's part of an output.
type part struct {
	Arrived
	output
}

func (w *world) hear(m mail) {
	switch e := m.what.(type) {
	case place:
		w.place()
	case loaded:
		if int(e.Epoch) == len(w.plans)-1 {
			w.step(Plan(e))
		}
	case part:
		for i, by := range e.by {
			if by != "" && by != w.incarnation(i) && w.died[i] < e.until[i] {
				return // it never came so far
			}
		}
		i := slices.IndexFunc(w.outputs, func(o output) bool { return o.try.slot() == e.try.slot() })
		switch {
		case i < 0:
			i = len(w.outputs)
			w.outputs = append(w.outputs, e.output)
		case e.try.Sequence < w.outputs[i].try.Sequence:
			return // its region refuses it
		case e.try != w.outputs[i].try:
			w.outputs[i] = e.output
		}
		w.outputs[i].parts++
		w.step(e.Arrived)
	case Down:
		w.step(e)
	case Event:
		if m.fromLife == w.life[m.from] { // else it was lost on its way
			w.step(e)
		}
	}
}

func (w *world) incarnation(node int) string { return strconv.Itoa(w.life[node]) }

// hosted is the session of a stage that a node has.
type hosted struct {
	link   Link
	ready  bool        // else it still looks for the next stage
	mute   bool        // its connection takes nothing any more
	copies [2]struct { // of inputs, by slot
		try Attempt
		n   int
	}
}

// node is a simple idea of what an agent does.
func (w *world) node(x int, what any) {
	find := func(l Link) int { return slices.IndexFunc(w.stages, func(h hosted) bool { return h.link == l }) }
	switch a := what.(type) {
	case Attach:
		w.attachTo(x, a)
	case Detach:
		if i := find(a.Link); i >= 0 {
			w.stages = slices.Delete(w.stages, i, i+1)
		}
	case Ping:
		if i := find(a.Link); i >= 0 && w.stages[i].mute && !a.Apart {
			return
		} else if i >= 0 {
			w.say(x, Pong{a.Link, a.Number}, 1+w.IntN(4))
		} else { // another process answers
			w.say(x, Down{Link: a.Link, Why: "gone"}, 1)
		}
	case Down: // it has given up
		if i := find(a.Link); i >= 0 {
			w.stages = slices.Delete(w.stages, i, i+1)
			w.say(x, a, 1)
		}
	case Write:
		if find(a.Link) < 0 {
			return
		}
		i := slices.IndexFunc(w.stages, func(h hosted) bool { return h.link.Epoch == a.Link.Epoch && h.link.Pipeline == a.Link.Pipeline })
		h := &w.stages[i].copies[a.Attempt.Slot] // counts for all members of the first stage
		if a.Attempt.Sequence < h.try.Sequence {
			return // a copy that was late
		}
		if h.try != a.Attempt {
			h.try, h.n = a.Attempt, 0
		}
		if h.n++; h.n == len(w.plan(a.Attempt.Epoch, a.Attempt.Pipeline).Stages[0]) {
			w.compute(output{try: a.Attempt, forward: a.Forward})
		}
	}
}

func (w *world) attachTo(x int, a Attach) {
	i := slices.IndexFunc(w.stages, func(h hosted) bool {
		return h.link.Epoch == a.Link.Epoch && h.link.Stage == a.Link.Stage && h.link.Node == a.Link.Node
	})
	if i >= 0 {
		w.say(x, Down{Link: w.stages[i].link, Cause: Unready, Why: "replaced"}, 1)
		w.stages = slices.Delete(w.stages, i, i+1)
	}
	if a.Incarnation != w.incarnation(x) {
		if w.IntN(2) == 0 {
			w.say(x, Down{Link: a.Link, Cause: Restarted, Why: "was restarted"}, 1)
		} else { // it would even compute
			w.stages = append(w.stages, hosted{link: a.Link, ready: true})
			w.say(x, Attached{a.Link, w.incarnation(x)}, 1)
		}
		return
	}
	w.stages = append(w.stages, hosted{link: a.Link})
	if o := w.beyond(x, a.Link); o >= 0 {
		after := 1
		if w.dead[o] <= w.now { // nobody says that it is not there
			after += w.IntN(20)
		}
		w.send(x, x, Down{Link: a.Link, Peer: names[o]}, after)
		return
	}
	if w.IntN(30) == 0 {
		w.send(x, x, Down{Link: a.Link, Cause: Unready, Why: "another coordinator drives the stage"}, 0)
		return
	}
	w.stages[len(w.stages)-1].ready = true
	w.say(x, Attached(a), 1)
}

// beyond is a member of the next stage that a node does not reach; -1 for none.
func (w *world) beyond(x int, l Link) int {
	if p := w.plan(l.Epoch, l.Pipeline); l.Stage+1 < len(p.Stages) {
		for _, m := range p.Stages[l.Stage+1] {
			if o := who(m.Node); w.dead[o] > w.now || w.frozen[o] > w.now+25 || w.cut[x][o] > w.now {
				return o
			}
		}
	}
	return -1
}

// compute sends a forward through all stages, or says what went wrong.
func (w *world) compute(out output) {
	try, took := out.try, 0
	p := w.plan(try.Epoch, try.Pipeline)
	for i, s := range p.Stages {
		took += 1 + w.IntN(6)
		hangs := false
		for _, m := range s {
			x := who(m.Node)
			h := slices.IndexFunc(w.stages, func(h hosted) bool {
				return h.link.Epoch == try.Epoch && h.link.Stage == i && h.link.Node == m.Node && h.ready
			})
			if h < 0 { // it was restarted; its ping will tell
				return
			}
			l := w.stages[h].link
			out.by[x] = w.incarnation(x)
			switch peer := w.beyond(x, l); {
			case w.hung[x] > w.now:
				hangs = true
				w.say(x, Progress{Link: l, IsIdle: true}, took) // it has lost the forward
				continue
			case out.forward.Inputs[0] == 'p', w.broken[x] > w.now:
				w.say(x, Failed{Link: l, Attempt: try, Why: "it cannot be computed"}, took)
			case peer >= 0:
				w.say(x, Unreached{l, try}, took+15)
			default:
				w.say(x, Done{Link: l, Attempt: try}, took)
				out.until[x] = w.now + took
				continue
			}
			return
		}
		if hangs {
			return
		}
	}
	for _, m := range p.Stages[len(p.Stages)-1] {
		w.say(who(m.Node), part{Arrived{m.Node, try}, out}, took+w.IntN(2))
	}
}
