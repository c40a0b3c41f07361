// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

var (
	seeds = flag.Int("seeds", 3000, "conversations of the simulation")
	first = flag.Int("first", 1, "the first seed")
	loud  = flag.Bool("loud", false, "print events and actions")
)

// TestSimulation lets clients talk to an endpoint whose nodes and network fail,
// and holds what the endpoint does against a simple idea of them. To see one
// conversation: -first SEED -seeds 1 -loud.
func TestSimulation(t *testing.T) {
	t.Parallel()
	shards := min(*seeds, 8)
	for shard := range shards {
		t.Run(fmt.Sprint(shard), func(t *testing.T) {
			t.Parallel()
			w, calls := &world{}, 0
			for seed := *first + shard; seed < *first+*seeds; seed += shards {
				w.converse(t, seed)
				calls += len(w.calls)
			}
			t.Logf("%d calls", calls)
		})
	}
}

// Nothing breaks after healed, nobody asks after quiet, and whatever was asked has
// ended by over.
const (
	healed = 120
	quiet  = 240
	over   = 500
	end    = over + idleTimeout + 20
)

// Who there is: five nodes, and the coordinator.
const (
	nodes       = 5
	coordinator = nodes
	everyone    = nodes + 1
)

var names = [everyone]string{"a", "b", "c", "d", "e", "C"}

func who(node string) int { return int(node[0] - 'a') }

// world is what is so, and what the endpoint cannot see. All times are ticks.
type world struct {
	rand.PCG
	*rand.Rand
	t    *testing.T
	seed int
	core Core
	now  int

	life, died                 [everyone]int // incarnation, and when the one before ended
	dead, frozen, broken, hung [everyone]int // until when
	cut                        [everyone][everyone]int
	off                        int                  // the coordinator reaches nobody
	firewall                   bool                 // there is one between two nodes
	avoid                      [nodes][everyone]int // by whom it must not be followed; the last: at all

	network
	stages   []hosted
	outputs  []output
	slots    []Write  // what was written last, by slot of a plan
	plans    [][]Plan // pipelines by epoch; one without any was never made
	placed   int      // until when placement does not look again
	loras    bool     // what the next plan has loaded
	calls    []client
	classes  [3]string // of the runs, as their clients know them
	restarts int       // of the coordinator, that its clients know of
}

// client is a call; a call that has ended has no use for its answer.
type client struct {
	Ask
	open  bool
	must  bool // nothing is wrong any more: it must be answered
	until int  // its client's own waitLimit
}

func (w *world) converse(t *testing.T, seed int) {
	w.t = t
	w.reset(seed)
	w.replace(1)
	for ; w.now < end; w.now++ {
		w.deliver()
		if w.dead[coordinator] <= w.now && w.frozen[coordinator] <= w.now {
			if w.restarts != w.life[coordinator] {
				w.restarts = w.life[coordinator]
				w.again()
			}
			if !w.core.Idle() {
				w.step(Tick{})
			}
			if w.now < quiet && w.IntN(8) == 0 {
				w.client()
			}
		}
		if w.now < healed && w.IntN(20) == 0 {
			w.harm()
		}
		if w.now == over {
			for _, c := range w.calls {
				if c.open {
					w.fail("without an end: %+v", c)
				}
			}
			if w.holds() { // the end of the last run lets go of the stages
				for run := range w.classes {
					w.step(End{names[run]})
				}
			}
		}
	}
	if len(w.stages) > 0 || !w.core.Idle() {
		w.fail("the endpoint has not let go of %v", w.stages)
	}
}

func (w *world) reset(seed int) {
	*w = world{t: w.t, seed: seed, network: w.empty(), stages: w.stages[:0], outputs: w.outputs[:0], slots: w.slots[:0], plans: append(w.plans[:0], nil), calls: w.calls[:0], Rand: w.Rand}
	w.Seed(uint64(seed), 0)
	if w.Rand == nil {
		w.Rand = rand.New(&w.PCG)
	}
}

func (w *world) fail(format string, args ...any) {
	w.t.Helper()
	w.t.Fatalf("seed %d tick %d: %s", w.seed, w.now, fmt.Sprintf(format, args...))
}

// client asks, cancels or ends a run.
func (w *world) client() {
	run := w.IntN(3)
	f := Forward{Run: names[run], Step: uint32(w.IntN(4)), Branch: uint32(w.IntN(2)), Inputs: names[w.IntN(2)], Exact: run == 2}
	switch w.IntN(24) {
	case 4:
		if w.holds() {
			w.step(Hold{f.Run})
		}
		return
	case 0, 1:
		if i := slices.IndexFunc(w.calls, func(c client) bool { return c.open }); i >= 0 {
			w.calls[i].open = false
			w.step(Cancel{uint64(i)})
		}
		return
	case 2:
		w.classes[run] = ""
		w.step(End{f.Run})
		return
	case 3:
		f.Inputs = "poison"
	}
	a := Ask{Forward: f, Ticks: 20 + w.IntN(200), Class: w.classes[run]}
	if w.IntN(4) == 0 {
		a.Forward.Inputs += "+lora"
		a.Needs = Needs{"lora": 1}
	}
	w.ask(a)
}

// holds says whether this conversation has runs that hold the stages.
func (w *world) holds() bool { return w.seed%2 == 0 }

func (w *world) ask(a Ask) {
	a.Call = uint64(len(w.calls))
	must := w.now > healed+60 && !a.Forward.Exact && a.Forward.Inputs[0] != 'p'
	if must {
		a.Ticks = max(a.Ticks, 250)
	}
	w.calls = append(w.calls, client{a, true, must, w.now + a.Ticks})
	w.step(a)
}

// again has clients whose coordinator was restarted ask the new one.
func (w *world) again() {
	for i := range w.calls {
		if c := &w.calls[i]; c.open {
			c.open = false
			a := c.Ask
			a.Ticks = max(c.until-w.now, 1)
			a.Class = w.classes[who(a.Forward.Run)]
			w.ask(a)
		}
	}
}

// step gives the core an event, and does what it says.
func (w *world) step(e Event) {
	actions := w.core.Step(e)
	if *loud && (e != Event(Tick{}) || len(actions) > 0) {
		fmt.Printf("%d %T%+v\n", w.now, e, e)
		for _, a := range actions {
			fmt.Printf("    %s\n", show(a))
		}
	}
	if len(actions) == 0 {
		return
	}
	for _, a := range slices.Clone(actions) { // what follows may step again
		w.act(a)
	}
}

func (w *world) act(a Action) {
	switch a := a.(type) {
	case Answer:
		w.answered(w.end(a.Call), a)
	case Refuse:
		w.refused(w.end(a.Call), a.Err)
	case Blame:
		w.underSuspicion(a)
	case Write:
		w.written(a)
		w.call(who(a.Link.Node), a, 1+w.IntN(3))
	case Attach:
		w.call(who(a.Link.Node), a, 1)
	case Detach:
		w.call(who(a.Link.Node), a, 1)
	case Ping:
		w.call(who(a.Link.Node), a, 1)
	case Drop: // a stage computes on; its output is nothing
	}
}

// plan is a pipeline of an epoch.
func (w *world) plan(epoch uint64, pipeline int) *Plan {
	all := w.plans[epoch]
	return &all[slices.IndexFunc(all, func(p Plan) bool { return p.Pipeline == pipeline })]
}

// slot names the memory that an attempt has.
func (a Attempt) slot() Attempt {
	a.Sequence = 0
	return a
}

func (w *world) end(call uint64) *client {
	c := &w.calls[call]
	if !c.open {
		w.fail("call %d has ended before", call)
	}
	c.open = false
	return c
}

// written: a slot has one forward for each sequence, and they rise.
func (w *world) written(a Write) {
	for i := range w.slots {
		if old := &w.slots[i]; old.Attempt.slot() == a.Attempt.slot() {
			if a.Attempt.Sequence < old.Attempt.Sequence || a.Attempt == old.Attempt && a.Forward != old.Forward {
				w.fail("a slot is used twice: %+v, %+v", *old, a)
			}
			*old = a
			return
		}
	}
	w.slots = append(w.slots, a)
}

// answered: the output is that of the call's own forward, from every member of the
// last stage, and every process that the plan names has worked on it.
func (w *world) answered(c *client, a Answer) {
	p := w.plan(a.Attempt.Epoch, a.Attempt.Pipeline)
	i := slices.IndexFunc(w.outputs, func(o output) bool { return o.try == a.Attempt })
	if i < 0 || w.outputs[i].forward != c.Forward || w.outputs[i].parts != len(p.Stages[len(p.Stages)-1]) {
		w.fail("%+v got another output: %+v", c, w.outputs)
	}
	for _, s := range p.Stages {
		for _, m := range s {
			if w.outputs[i].by[who(m.Node)] != m.Incarnation {
				w.fail("%+v was computed by %v, the plan is %+v", c, w.outputs[i].by, p)
			}
		}
	}
	if c.Needs["lora"] > p.Room["lora"] {
		w.fail("%+v was computed without its LoRA", c)
	}
	was := &w.classes[who(c.Forward.Run)]
	if *was == "" {
		*was = p.Class
	}
	if a.Class != *was || c.Forward.Exact && p.Class != *was {
		w.fail("%+v: numerics %s became %s, and it is told %s", c, *was, p.Class, a.Class)
	}
}

func (w *world) refused(c *client, why error) {
	lacks, is := errors.AsType[*LacksError](why)
	if is && c.Needs["lora"] <= w.plans[lacks.Epoch][0].Room["lora"] {
		w.fail("%+v: %v, which it has", c, why)
	}
	if is { // its edge has the LoRA loaded and asks again
		a := c.Ask
		a.Ticks = max(c.until-w.now, 1)
		if !w.loras {
			w.loras = true
			w.replace(5 + w.IntN(30))
		}
		a.Epoch = uint64(len(w.plans) - 1)
		w.ask(a)
		return
	}
	if c.must && !errors.Is(why, ErrEnded) {
		w.fail("%+v was refused when all was well: %v", c, why)
	}
}

// harm breaks something, or a better plan comes.
func (w *world) harm() {
	x, y, until := w.IntN(everyone), w.IntN(everyone), min(w.now+3+w.IntN(120), healed)
	var what string
	set := func(name string, at *int) { what, *at = name, max(*at, until) }
	switch k := w.IntN(10); {
	case k == 0:
		w.replace(1)
	case w.dead[x] > w.now:
	case k <= 2:
		w.kill(x, until)
		set("dead", &w.dead[x])
	case k == 3:
		set("frozen", &w.frozen[x])
	case k == 4 && x != coordinator:
		set("broken", &w.broken[x])
	case k == 5 && x != coordinator:
		set("hung", &w.hung[x])
	case k == 9 && len(w.stages) > 0:
		w.stages[w.IntN(len(w.stages))].mute = true
	case k == 6:
		set("cut off", &w.off)
	case x != y:
		if x != coordinator && y != coordinator && !w.firewall && w.IntN(4) == 0 {
			w.firewall, until = true, end // it does not heal
		}
		set("cut", &w.cut[x][y])
	}
	if *loud && what != "" {
		fmt.Println(w.now, "HARM", what, names[x], names[y], until)
	}
}

func (w *world) kill(x, until int) {
	w.life[x]++
	w.died[x] = w.now
	w.stages = slices.DeleteFunc(w.stages, func(h hosted) bool { return x == coordinator || who(h.link.Node) == x })
	if x == coordinator { // its memory is gone
		w.core = Core{}
		w.outputs, w.slots = w.outputs[:0], w.slots[:0]
		w.send(x, x, place{}, until-w.now+1)
	}
}
