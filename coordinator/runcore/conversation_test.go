// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
)

// TestConversations gives events, a line each, to one endpoint and prints what it
// does; refresh them with -rewrite. Pings are not shown.
//
//	plan EPOCH[/PIPELINE] SLOTS CLASS STAGE... [waitLimit=N] [takes=N] [branches=N] [room=(NAME:N,...)]: a stage is NODE[.INCARNATION], shared ones NODE+NODE
//	    [replica=same|other]: it is an on-demand replica, of the first pipeline's class or another
//	retire EPOCH PIPELINE, loading [NODE], measured EPOCH PIPELINE COST
//	noplan [never] [why=(words)], restart
//	ask CALL TICKS CLIENT/RUN STEP[.BRANCH] INPUTS [class=C] [exact] [needs=(NAME:N,...)] [epoch=N] [on=NODE] [only=NODE], cancel CALL, hold CLIENT/RUN, end CLIENT/RUN, waits CALL
//	tick N [NODE...]: of which these answer pings
//	ok NODE...: they answer what they were asked last, attach or ping; apart NODE: only a ping beside its session
//	silent, refused, restarted, unready NODE: its session or the attach ends; misses NODE PEER: as it does not reach a peer
//	arrived, done, failed, declined, unreached NODE: about the newest attempt; output [ATTEMPT]: all of it arrives
//	advances, idle NODE: its stage reports progress, or that it has no work
//	without [CLASS]: from here on stages are computed without somebody who shares them, in that class; or by all again
func TestConversations(t *testing.T) {
	datadriven.Walk(t, "testdata/conversations", func(t *testing.T, path string) {
		s := &script{t: t, asked: map[string][]Action{}, links: map[string]Link{}, tries: map[string]Attempt{}}
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			if d.Cmd != "events" {
				t.Fatalf("unknown command %s", d.Cmd)
			}
			s.t = t
			s.out.Reset()
			for line := range strings.SplitSeq(d.Input, "\n") {
				fmt.Fprintln(&s.out, line)
				s.line(line)
			}
			return s.out.String()
		})
	})
}

type script struct {
	t       *testing.T
	core    Core
	asked   map[string][]Action // attaches and pings without an answer, by node
	links   map[string]Link
	try     Attempt
	plan    Plan               // of try
	tries   map[string]Attempt // as they are shown
	without string             // a class
	plans   []Plan
	out     strings.Builder
}

func (s *script) line(line string) {
	cmd, args, err := datadriven.ParseLine(line)
	if err != nil {
		s.t.Fatalf("%q: %v", line, err)
	}
	var words []string
	options := map[string]string{}
	for _, a := range args {
		if len(a.Vals) > 0 || a.Key == "exact" || a.Key == "never" {
			options[a.Key] = strings.Join(a.Vals, ", ")
		} else {
			words = append(words, a.Key)
		}
	}
	words = append(words, "", "")
	if e := s.event(cmd, words, options); e != nil {
		s.step(e)
		return
	}
	switch cmd {
	case "restart":
		s.core = Core{}
	case "without":
		s.without = words[0]
	case "waits":
		fmt.Fprintln(&s.out, " ", s.core.Waits(uint64(s.number(words[0]))))
	case "ok":
		for _, n := range words[:len(words)-2] {
			s.answer(n)
		}
	case "apart":
		for _, a := range s.asked[words[0]] {
			if p, ok := a.(Ping); ok && p.Apart {
				s.step(Pong{p.Link, p.Number})
			}
		}
	case "tick":
		for range s.number(words[0]) {
			s.step(Tick{})
			for _, n := range words[1 : len(words)-2] {
				s.answer(n)
			}
		}
	case "output":
		if try, ok := s.tries[words[0]]; ok {
			s.flies(try)
		}
		for i, stage := range s.plan.Stages {
			for _, m := range stage {
				s.step(Done{s.links[m.Node], s.try, s.without})
				if i == len(s.plan.Stages)-1 {
					s.step(Arrived{m.Node, s.try})
				}
			}
		}
	default:
		s.t.Fatalf("unknown event %q", line)
	}
}

// event reads a line that is one event; nil for others.
func (s *script) event(cmd string, w []string, options map[string]string) Event {
	_, exact := options["exact"]
	_, never := options["never"]
	link := s.links[w[0]]
	switch cmd {
	case "plan":
		epoch, pipeline, _ := strings.Cut(w[0]+"/0", "/")
		p := Plan{Epoch: uint64(s.number(epoch)), Pipeline: s.number(pipeline[:1]), Slots: s.number(w[1]), Class: w[2], Room: s.needs(options["room"])}
		if options["patience"] != "" {
			p.Patience = s.number(options["patience"])
		}
		if options["takes"] != "" {
			p.Takes = s.number(options["takes"])
			p.Every = p.Takes
		}
		if options["branches"] != "" {
			p.Branches = s.number(options["branches"])
		}
		p.OnDemand, p.OtherClass = options["replica"] != "", options["replica"] == "other"
		for _, stage := range w[3 : len(w)-2] {
			var all []Member
			for m := range strings.SplitSeq(stage, "+") {
				node, incarnation, _ := strings.Cut(m+".1", ".")
				all = append(all, Member{node, node, incarnation[:1]})
			}
			p.Stages = append(p.Stages, all)
		}
		s.plans = append([]Plan{p}, s.plans...) // a replica may have the number of a retired one
		return p
	case "noplan":
		return NoPlan{Why: options["why"], Never: never}
	case "ask":
		step, branch, _ := strings.Cut(w[3]+".0", ".")
		e := Ask{
			Call: uint64(s.number(w[0])), Ticks: s.number(w[1]), Needs: s.needs(options["needs"]), Class: options["class"],
			Forward: Forward{Run: w[2], Step: uint32(s.number(step)), Branch: uint32(s.number(branch[:1])), Inputs: w[4], Exact: exact},
		}
		e.Binding = Binding{Node: options["on"] + options["only"], Only: options["only"] != ""}
		if options["epoch"] != "" {
			e.Epoch = uint64(s.number(options["epoch"]))
		}
		return e
	case "retire":
		return Retire{uint64(s.number(w[0])), s.number(w[1])}
	case "loading":
		return Loading{w[:len(w)-2]}
	case "measured":
		return Measured{uint64(s.number(w[0])), s.number(w[1]), float64(s.number(w[2]))}
	case "cancel":
		return Cancel{uint64(s.number(w[0]))}
	case "hold":
		return Hold{w[0]}
	case "end":
		return End{w[0]}
	case "silent":
		return Down{Link: link, Why: "is gone"}
	case "refused":
		return Down{Link: link, Cause: Refused, Why: "refuses to be called"}
	case "restarted":
		return Down{Link: link, Cause: Restarted, Why: "was restarted"}
	case "unready":
		return Down{Link: link, Cause: Unready, Why: "the stage is not there"}
	case "misses":
		return Down{Link: link, Peer: w[1]}
	case "advances", "idle":
		return Progress{link, cmd == "advances", cmd == "idle"}
	case "arrived":
		return Arrived{w[0], s.try}
	case "done":
		return Done{link, s.try, s.without}
	case "unreached":
		return Unreached{link, s.try}
	case "failed", "declined":
		return Failed{link, s.try, "out of memory", cmd == "declined"}
	}
	return nil
}

func (s *script) number(w string) int {
	n, err := strconv.Atoi(w)
	if err != nil {
		s.t.Fatal(err)
	}
	return n
}

func (s *script) needs(text string) Needs {
	n := Needs{}
	for part := range strings.SplitSeq(text, ", ") {
		if name, value, ok := strings.Cut(part, ":"); ok {
			n[name] = int64(s.number(value))
		}
	}
	return n
}

// answer has a node answer what it was asked.
func (s *script) answer(node string) {
	asked := s.asked[node]
	s.asked[node] = nil
	for _, a := range asked {
		switch a := a.(type) {
		case Attach:
			s.step(Attached(a))
		case Ping:
			s.step(Pong{a.Link, a.Number})
		}
	}
}

func (s *script) step(e Event) {
	for _, a := range slices.Clone(s.core.Step(e)) {
		switch a := a.(type) {
		case Attach:
			s.asked[a.Link.Node], s.links[a.Link.Node] = []Action{a}, a.Link
		case Ping:
			s.asked[a.Link.Node] = append(s.asked[a.Link.Node], a)
			continue
		case Write:
			s.tries[a.Attempt.String()] = a.Attempt
			s.flies(a.Attempt)
		}
		fmt.Fprintln(&s.out, " ", show(a))
	}
}

// flies makes an attempt the newest.
func (s *script) flies(try Attempt) {
	s.try = try
	s.plan = s.plans[slices.IndexFunc(s.plans, func(p Plan) bool { return p.Epoch == try.Epoch && p.Pipeline == try.Pipeline })]
}

// String is EPOCH.SLOT.SEQUENCE, behind a later pipeline's number.
func (a Attempt) String() string {
	s := fmt.Sprintf("%d.%d.%d", a.Epoch, a.Slot, a.Sequence)
	if a.Pipeline > 0 {
		s = fmt.Sprintf("%d/%s", a.Pipeline, s)
	}
	return s
}

// show has links as EPOCH/STAGE/NODE and attempts as EPOCH.SLOT.SEQUENCE.
func show(a Action) string {
	link := func(l Link) string { return fmt.Sprintf("%d/%d/%s", l.Epoch, l.Stage, l.Node) }
	switch a := a.(type) {
	case Attach:
		return fmt.Sprintf("attach %s incarnation %s", link(a.Link), a.Incarnation)
	case Detach:
		return "detach " + link(a.Link)
	case Ping:
		return "ping " + link(a.Link)
	case Write:
		return fmt.Sprintf("write %s to %s: %s step %d %s", a.Attempt, link(a.Link), a.Forward.Run, a.Forward.Step, a.Forward.Inputs)
	case Drop:
		return fmt.Sprintf("drop %s at %s", a.Attempt, link(a.Link))
	case Answer:
		return fmt.Sprintf("answer call %d with %s, flight %d, class %s", a.Call, a.Attempt, a.Tries, a.Class)
	case Refuse:
		return fmt.Sprintf("refuse call %d: %v", a.Call, a.Err)
	case Blame:
		s := fmt.Sprintf("blame %s.%s", a.Node, a.Incarnation)
		if a.Peer != "" {
			s += " and " + a.Peer
		}
		if a.Continues {
			s += ", which continues"
		}
		if a.Alone {
			s += ", nobody else answers either"
		}
		return s + ": " + a.Why
	}
	return fmt.Sprintf("%#v", a)
}
