// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
)

// TestDecisions runs the decision tables in testdata; refresh them with -rewrite. Each line of a
// "run" block is one command, and the output lists the actions that follow from it.
//
//	node NAME [incarnation=I], gone NAME, link FROM TO: change the cluster
//	suspect NAME [peer=P]
//	report NAME incarnation=I [peer=P] [silent] [alone]
//	failure NAME kind=K subject=S attempt=A
//	passed ID, failed ID, inconclusive ID: the result of a probe
//	write, refuse: store the pending Quarantine actions, or fail to
//	expire NAME [peer=P]: remove a record
//	wait DURATION, tick
func TestDecisions(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		s := &script{detector: New(), now: time.Unix(1e9, 0), cluster: Cluster{Nodes: map[string]string{}, Records: map[Key]Record{}}}
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			s.output.Reset()
			for line := range strings.SplitSeq(d.Input, "\n") {
				s.line = line
				s.run(t, strings.Fields(line))
			}
			if s.output.Len() == 0 {
				return "nothing\n"
			}
			return s.output.String()
		})
	})
}

// script plays the coordinator and the store for a detector.
type script struct {
	detector *Detector
	now      time.Time
	cluster  Cluster
	revision int64
	pending  []Record
	line     string
	output   strings.Builder
}

func (s *script) run(t *testing.T, words []string) {
	name, options := "", map[string]string{}
	for i, w := range words[1:] {
		key, value, _ := strings.Cut(w, "=")
		if options[key] = value; i == 0 {
			name = w
		}
	}
	has := func(key string) bool { _, ok := options[key]; return ok }
	switch words[0] {
	case "node":
		if s.cluster.Nodes[name] = name + "1"; has("incarnation") {
			s.cluster.Nodes[name] = options["incarnation"]
		}
		s.publish()
	case "gone":
		delete(s.cluster.Nodes, name)
		s.publish()
	case "link":
		s.cluster.Links = append(s.cluster.Links, [2]string{name, words[2]})
		s.publish()
	case "expire":
		delete(s.cluster.Records, Key{name, options["peer"]})
		s.publish()
	case "suspect", "report":
		s.step(Report{Node: name, Peer: options["peer"], Incarnation: options["incarnation"], Silent: has("silent"), Alone: has("alone")})
	case "failure":
		s.step(Failure{Key: Key{name, options["subject"]}, Kind: Kind(options["kind"]), Incarnation: s.cluster.Nodes[name], Attempt: options["attempt"]})
	case "passed", "failed", "inconclusive":
		r := Result{Outcome: map[string]Outcome{"passed": Passed, "failed": Failed, "inconclusive": Inconclusive}[words[0]]}
		if _, err := fmt.Sscan(name, &r.Probe); err != nil {
			t.Fatal(err)
		}
		s.step(r)
	case "write", "refuse":
		s.store(words[0] == "write")
	case "wait":
		d, err := time.ParseDuration(name)
		if err != nil {
			t.Fatal(err)
		}
		s.now = s.now.Add(d)
	case "tick":
		s.step(Tick{})
	default:
		t.Fatalf("unknown command %q", s.line)
	}
}

func (s *script) store(ok bool) {
	for _, r := range s.pending {
		if ok {
			s.revision++
			r.Revision = s.revision
			s.cluster.Records[r.Key] = r
			s.publish()
		}
		s.step(Written{r.Key, ok})
	}
	s.pending = nil
}

func (s *script) publish() {
	c := s.cluster
	c.Nodes, c.Records = maps.Clone(c.Nodes), maps.Clone(c.Records)
	s.step(c)
}

func (s *script) step(e Event) {
	for _, a := range s.detector.Step(s.now, e) {
		var text string
		switch a := a.(type) {
		case Probe:
			text = fmt.Sprintf("probe %d %s %s %s", a.ID, a.Kind, a.Node, a.Peer)
		case Quarantine:
			s.pending = append(s.pending, a.Record)
			text = fmt.Sprintf("quarantine %s %s %s for %v, probation %v", a.Kind, a.Incarnation, a.Subject, a.Duration, a.Probation)
		case Lift:
			text = fmt.Sprintf("lift %s %s %s", a.Kind, a.Node, a.Subject)
		}
		fmt.Fprintf(&s.output, "%s => %s\n", s.line, strings.Join(strings.Fields(text), " "))
	}
}
