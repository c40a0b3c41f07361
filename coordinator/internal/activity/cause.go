// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package activity

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/timeline"
	"github.com/distorch/distorch/placement"
)

// A step is slow if it exceeds the usual time by both of these.
const (
	slowFactor  = 1.25
	slowSeconds = 0.1
)

// retried is the cause of a step with several attempts for which the endpoint gives no reason.
const retried = "it was retried"

func isSlow(seconds, expected float64) bool {
	return seconds > expected*slowFactor && seconds > expected+slowSeconds
}

// isLike reports whether two steps have the same plan and number of forwards.
func (s *step) isLike(other *step) bool {
	return len(s.answers) == len(other.answers) && s.plan().GetEpoch() == other.plan().GetEpoch()
}

// explain returns why a step was slow, or "" if it was not. expected is the usual time of a step.
// It is 0 for the warm-up of a first step, which deserves no event.
func (r *run) explain(s *step) (cause string, expected float64) {
	before := r.finished
	if before == nil {
		return s.explainFirst()
	}
	expected = median(r.recent) * max(1, float64(len(s.answers))/float64(len(before.answers)))
	if !isSlow(s.seconds(), expected) {
		return "", 0
	}
	if delay := s.delay(); delay != "" {
		return delay, expected
	}
	switch {
	case s.plan().GetEpoch() != before.plan().GetEpoch():
		return "the deployment moved to a new plan", expected
	case slices.ContainsFunc(s.answers, func(a Answer) bool { return a.Attempts > 1 }):
		return retried, expected
	case r.reference == nil || !s.isLike(r.reference):
		return "", 0 // no step of this plan can be compared with it yet
	}
	return s.findCause(r.reference), expected
}

// explainFirst explains the delay of a run's first step before its stages began to work.
func (s *step) explainFirst() (cause string, expected float64) {
	first := s.answers[0]
	working := s.ended.Sub(first.Attempted).Seconds()
	switch {
	case !isSlow(s.seconds(), working):
		return "", 0
	case first.Attempts > 1:
		return cmp.Or(s.delay(), retried), working
	case s.shared:
		return "it waited for another client's run", 0
	}
	return "it waited for the model to load", 0
}

// delay returns the endpoint's reason for the step's delay, such as a failover, or "".
func (s *step) delay() string {
	for _, a := range s.answers {
		if a.Delay != "" {
			return a.Delay
		}
	}
	return ""
}

// growth is by how much one kind of span on one row took longer than in another step.
type growth struct {
	row     timeline.Row
	kind    timeline.SpanKind
	seconds float64
}

// findCause names the span that grew the most against a usual step of the same plan. A slow device
// makes other devices and forwards wait equally long, so such a wait must grow twice as much to count.
func (s *step) findCause(usual *step) string {
	now, before := s.measure(), usual.measure()
	if len(now.Rows) != len(before.Rows) {
		return "the deployment moved to a new plan"
	}
	var own, waits growth
	for i, row := range now.Rows {
		for _, kind := range []timeline.SpanKind{timeline.Compute, timeline.WaitWeights, timeline.Transfer, timeline.WaitPeer, timeline.Queue} {
			g, best := growth{row, kind, row.Total(kind) - before.Rows[i].Total(kind)}, &own
			if kind == timeline.WaitPeer || kind == timeline.Queue || row.Kind == timeline.RowExchange {
				best = &waits
			}
			if g.seconds > best.seconds {
				*best = g
			}
		}
	}
	if waits.seconds > 2*own.seconds {
		own = waits
	}
	if own.seconds < (now.Seconds-before.Seconds)/4 {
		return "the client paused between the step's forwards"
	}
	return own.describe(deviceName(own.row, now.Rows), s.shared)
}

// deviceName returns the row's name, with its device if the machine has several in the plan.
func deviceName(row timeline.Row, all []timeline.Row) string {
	if slices.ContainsFunc(all, func(r timeline.Row) bool { return r.Name == row.Name && r.Device != row.Device }) {
		return row.Device + " of " + row.Name
	}
	return row.Name
}

func (g growth) describe(name string, shared bool) string {
	longer := placement.Seconds(g.seconds)
	switch {
	case g.kind == timeline.Compute:
		return fmt.Sprintf("%s computed %s longer than usual", name, longer)
	case g.kind == timeline.WaitWeights:
		return fmt.Sprintf("%s waited %s longer for offloaded weights", name, longer)
	case g.kind == timeline.WaitPeer:
		return fmt.Sprintf("%s waited %s longer for the link to the other GPUs of its stage", name, longer)
	case g.kind == timeline.Queue && shared:
		return fmt.Sprintf("it waited %s for another client's run", longer)
	case g.kind == timeline.Queue && g.row.Kind == timeline.RowDevice:
		return fmt.Sprintf("it waited %s for %s, which was busy or reloading weights", longer, name)
	case g.kind == timeline.Queue:
		return fmt.Sprintf("it waited %s for the stages to accept it", longer)
	case g.row.Kind == timeline.RowEndpoint:
		return fmt.Sprintf("the link to the coordinator took %s longer than usual", longer)
	case g.row.Kind == timeline.RowExchange:
		return fmt.Sprintf("the link between the GPUs of a stage took %s longer than usual", longer)
	}
	return fmt.Sprintf("the link %s took %s longer than usual", name, longer)
}
