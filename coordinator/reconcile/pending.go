// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import "github.com/distorch/distorch/internal/event"

// Coming is an unregistered node that is expected to register soon.
type Coming struct {
	Node    string  // id
	Seconds float64 // until it is expected
	Sure    bool    // its agent has started; otherwise it has just left, and may be restarted
	Own     bool    // its agent is in the coordinator's process, which has just started
}

// waitFraction is the fraction of a plan's loading time that may be spent waiting for a node that
// has not reappeared yet.
const waitFraction = 0.1

// shouldWaitForNodes reports whether a deployment recovers sooner by keeping its current plan than by loading
// the next one. That is so if all missing nodes are expected back, and other nodes would take longer to load.
// If no other plan fits, it also waits for registered nodes that are unreachable or partitioned.
func (w *reconciler) shouldWaitForNodes(now, next *Plan) bool {
	if now == nil || now.DeploymentID != next.DeploymentID || now.Generation != next.Generation {
		return false
	}
	if next.Infeasible != "" && w.isOwnAgentStarting() { // the refusal would name a node that is about to register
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
	var assignments []Stage
	for i := range now.Stages {
		assignments = append(assignments, now.Stages[i].requiredAssignments()...)
	}
	for i := range assignments {
		s := &assignments[i]
		why := w.staleAssignment(now, s)
		if why == (cause{}) {
			continue
		}
		if why.class == event.CauseUnreachable && len(next.Stages) == 0 { // the plan resumes if the node responds again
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
