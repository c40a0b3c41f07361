// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import (
	"maps"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// The links of a node that answers are probed at every suspicionsPerLinkProbe-th suspicion.
	// The count starts again after suspicionTimeout without one.
	suspicionsPerLinkProbe = 2
	suspicionTimeout       = time.Minute
)

type suspicion struct {
	count int
	last  time.Time
}

// investigation is the handling of one Report: a sequence of probes that may end in a quarantine.
type investigation struct {
	report  Report
	verdict Report       // Incarnation is empty until a node or link is found at fault
	next    func(Result) // takes the result of the pending probe
}

// investigate starts an investigation, unless an equal report is being investigated.
func (d *Detector) investigate(r Report) {
	incarnation, registered := d.cluster.Nodes[r.Node]
	if !registered || r.Incarnation != "" && r.Incarnation != incarnation {
		return
	}
	for _, open := range d.investigations {
		if o := open.report; o.Node == r.Node && o.Peer == r.Peer && o.Incarnation == r.Incarnation {
			return
		}
	}
	in := &investigation{report: r, verdict: r}
	if r.Incarnation != "" {
		d.confirm(in)
		return
	}
	d.await(in, Probe{Kind: ProbeNode, Node: r.Node}, func(first Result) {
		if first.Outcome == Passed {
			d.probeLinks(in, d.suspectLinks(r))
			return
		}
		d.probeAgain(in, Report{Node: r.Node, Incarnation: incarnation, Reason: first.Reason, Silent: true})
	})
}

// await sends a probe and has next called with its result.
func (d *Detector) await(in *investigation, p Probe, next func(Result)) {
	in.next = next
	d.investigations[d.probe(p)] = in
}

func (d *Detector) continueInvestigation(r Result) {
	if in := d.investigations[r.Probe]; in != nil {
		delete(d.investigations, r.Probe)
		in.next(r)
	}
}

// probeAgain gives a node that missed one probe a second one, because a busy node may be late once.
func (d *Detector) probeAgain(in *investigation, verdict Report) {
	d.await(in, Probe{Kind: ProbeNode, Node: verdict.Node}, func(second Result) {
		if second.Outcome == Passed {
			return
		}
		d.await(in, Probe{Kind: ProbeOthers, Node: verdict.Node}, func(others Result) {
			verdict.Alone = others.Outcome != Passed
			in.verdict = verdict
			d.confirm(in)
		})
	})
}

// suspectLinks returns the links to probe after a suspected node has answered.
func (d *Detector) suspectLinks(r Report) (links [][2]string) {
	if r.Peer == "" {
		maps.DeleteFunc(d.suspicions, func(_ string, s suspicion) bool { return d.now.Sub(s.last) > suspicionTimeout })
		s := suspicion{d.suspicions[r.Node].count + 1, d.now}
		if d.suspicions[r.Node] = s; s.count%suspicionsPerLinkProbe != 0 {
			return nil
		}
	}
	for _, l := range d.cluster.Links {
		if (l[0] == r.Node || l[1] == r.Node) && (r.Peer == "" || l[1] == r.Peer) {
			links = append(links, l)
		}
	}
	return links
}

// probeLinks probes links one after another and quarantines the first that fails.
func (d *Detector) probeLinks(in *investigation, links [][2]string) {
	if len(links) == 0 {
		return
	}
	p := Probe{Kind: ProbeLink, Node: links[0][0], Peer: links[0][1]}
	if in.report.Peer != "" {
		p.Kind = ProbeReportedLink
	}
	incarnation := d.cluster.Nodes[p.Node]
	d.await(in, p, func(r Result) {
		if r.Outcome != Failed {
			d.probeLinks(in, links[1:])
			return
		}
		in.verdict = Report{Node: p.Node, Peer: p.Peer, Incarnation: incarnation, Reason: r.Reason}
		d.confirm(in)
	})
}

// confirm quarantines the culprit, after an indirect probe if this coordinator may be partitioned.
func (d *Detector) confirm(in *investigation) {
	if !in.verdict.Alone || d.isQuarantined(in.verdict) {
		d.quarantineCulprit(in.verdict)
		return
	}
	d.await(in, Probe{Kind: ProbeIndirect, Node: in.verdict.Node}, func(r Result) {
		if r.Outcome == Passed {
			d.quarantineCulprit(in.verdict)
		}
	})
}

// isQuarantined reports whether a record already covers a verdict, for the peer's current incarnation.
func (d *Detector) isQuarantined(v Report) bool {
	r, peer := d.cluster.Records[Key{v.Node, v.Peer}], d.cluster.Nodes[v.Peer]
	return r.Incarnation == v.Incarnation && (peer == "" || r.PeerIncarnation == peer)
}

func (d *Detector) quarantineCulprit(v Report) {
	if d.cluster.Nodes[v.Node] != v.Incarnation || d.isQuarantined(v) {
		return
	}
	r := Record{Key: Key{v.Node, v.Peer}, Kind: Unreachable, Incarnation: v.Incarnation, Reason: v.Reason}
	if v.Peer != "" {
		r.Kind, r.PeerIncarnation = Link, d.cluster.Nodes[v.Peer]
	}
	d.quarantine(r, "", func(duration time.Duration) time.Duration {
		switch {
		case r.Kind == Link:
			return duration / linkProbesPerQuarantine
		case v.Silent:
			return backoff.Probation(duration)
		}
		return 0 // the node answers and does not compute, so an answer proves nothing
	})
}
