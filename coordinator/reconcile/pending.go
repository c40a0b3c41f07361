// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import "github.com/distorch/distorch/internal/event"

// Coming is a node that is not registered and may be soon.
type Coming struct {
	Node    string  // id
	Seconds float64 // until then
	Sure    bool    // its agent has started; otherwise it left a moment ago, and may be restarted
	Own     bool    // its agent is in the coordinator's process, which has just started
}

// waitFraction is the fraction of a plan's loading time that may be spent waiting for a node that
// has not reappeared yet.
const waitFraction = 0.1

// shouldWaitForNodes says whether a deployment is sooner back with the plan that it has than with the next
// one: all that it lacks are nodes that come again, and others would read for longer. Where
// nothing else fits, nodes that are there and do not answer, or not each other, keep it, too.
func (w *reconciler) shouldWaitForNodes(now, next *Plan) bool {
	if now == nil || now.DeploymentID != next.DeploymentID || now.Generation != next.Generation {
		return false
	}
	if next.Infeasible != "" && w.isOwnAgentStarting() { // the refusal would blame a node that is about to register
		return true
	}
	if len(now.Stages) == 0 {
		return false
	}
	a, _ := w.partitionedLink(now)
	if a != nil && len(next.Stages) > 0 {
		return false
	}
	wait, lacks := 0.0, a != nil
	var seats []Stage
	for i := range now.Stages {
		seats = append(seats, now.Stages[i].needed()...)
	}
	for i := range seats {
		s := &seats[i]
		why := w.staleAssignment(now, s)
		if why == (cause{}) {
			continue
		}
		if why.class == event.CauseUnreachable && len(next.Stages) == 0 { // it goes on where it stopped if it answers again
			lacks = true
			continue
		}
		if w.flapping[s.Node] && len(next.Stages) > 0 {
			return false
		}
		c := w.coming[s.Node]
		if c == nil || w.node[s.Node] != nil || !c.Sure && len(next.Stages) > 0 && c.Seconds > waitFraction*next.Forecast.Load {
			return false
		}
		lacks = true
		wait = max(wait, c.Seconds+s.Forecast.Load)
	}
	return lacks && (len(next.Stages) == 0 || wait < next.Forecast.Load)
}

func (w *reconciler) isOwnAgentStarting() bool {
	for _, c := range w.coming {
		if c.Own && w.node[c.Node] == nil {
			return true
		}
	}
	return false
}
