// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/event"
)

const kindPlanChanged = "plan_changed"

// joinWindow is how long after an entry's last event another event can still belong to it.
// Loading a large model from a slow disk takes minutes.
const joinWindow = 15 * time.Minute

// checkDeployment matches the temporary deployments of run --check-every. Only their problems get entries.
var checkDeployment = regexp.MustCompile(`^check-.+-[a-z2-7]{8}$`)

// transition is a deployment's latest plan change or failover, which later events complete.
type transition struct {
	entry       *Entry
	last        int64   // time of its newest event, in Unix nanoseconds
	epoch       uint64  // of the new plan; 0 while there is none
	gap         string  // a sentence on the time without a plan, with a trailing space
	loadSeconds float64 // of the slowest machine
	step        uint32  // the repeated one, if isContinued
	isContinued bool    // the interrupted run has continued
}

// explainer joins records into entries.
type explainer struct {
	entries     []*Entry
	transitions map[string]*transition // by deployment
	outages     map[string]*Entry      // by machine: the entry of its unresolved failure
}

// explain turns records, oldest first, into entries, newest first. It is a pure function.
func explain(records []*record) []Entry {
	x := explainer{transitions: map[string]*transition{}, outages: map[string]*Entry{}}
	for _, r := range records {
		switch r.Kind {
		case kindPlanChanged:
			x.explainPlan(r)
		case "stage_lost", "member_lost":
			x.explainLoss(r)
		case "node_changed":
			x.explainMachine(r)
		default:
			if !x.joinTransition(r) {
				describe(x.add(r), r)
			}
		}
	}
	x.entries = slices.DeleteFunc(x.entries, func(e *Entry) bool { return e.Level == Info && checkDeployment.MatchString(e.Deployment) })
	failovers := map[string][]time.Time{} // by machine
	for _, e := range x.entries {
		if e.Category == Failover {
			failovers[e.Machine] = append(failovers[e.Machine], e.Time)
		}
	}
	entries := make([]Entry, len(x.entries))
	for i, e := range x.entries {
		entries[i] = *e
		entries[i].Title, entries[i].Cause = withoutRPCPrefix(e.Title), withoutRPCPrefix(e.Cause)
		entries[i].isJoined = e.Category == Machine && slices.ContainsFunc(failovers[e.Machine], func(at time.Time) bool { return at.Sub(e.Time).Abs() < time.Minute })
	}
	slices.SortFunc(entries, func(a, b Entry) int { return cmp.Compare(b.ID, a.ID) })
	return entries
}

func (x *explainer) add(r *record) *Entry {
	e := newEntry(r)
	x.entries = append(x.entries, e)
	return e
}

// begin adds the entry of a new transition.
func (x *explainer) begin(r *record, category Category) *transition {
	t := &transition{entry: x.add(r), last: r.First}
	t.entry.Category = category
	x.transitions[r.facts.Deployment] = t
	return t
}

// recent returns the transition to which a record can belong, or nil. A transition without a plan
// stays open.
func (x *explainer) recent(r *record) *transition {
	t := x.transitions[r.facts.Deployment]
	if t == nil || !t.entry.isUnplaced && time.Duration(r.First-t.last) > joinWindow {
		return nil
	}
	return t
}

func (t *transition) attach(r *record) {
	t.last = r.First
	t.entry.attach(r)
}

// explainLoss handles a stage or a member that an endpoint lost. The leader's new plan may come
// before or after it.
func (x *explainer) explainLoss(r *record) {
	f, t := r.facts, x.recent(r)
	if t != nil && (t.entry.isUnplaced || t.entry.Category == Failover && !t.isContinued && (t.epoch > f.Epoch || t.epoch == 0 && t.entry.Machine == f.Node)) {
		t.attach(r)
		return
	}
	e := x.begin(r, Failover).entry
	e.Title = fmt.Sprintf("Deployment %s lost its stage on %s", f.Deployment, f.Node)
	e.Cause = sentence("node " + f.Node + " failed: " + strings.TrimPrefix(f.Why, "is gone: "))
	if r.Kind == "member_lost" {
		e.Title = fmt.Sprintf("Deployment %s continued without %s", f.Deployment, f.Node)
		if f.Class != "" {
			e.Outcome = "The output may differ slightly, because the numerics class changed."
		}
	}
}

func isFailure(cause event.Cause) bool {
	return slices.Contains([]event.Cause{
		event.CauseLeft, event.CauseRestarted, event.CauseMoved, event.CauseUnreachable, event.CauseDevice, event.CauseFailed, event.CauseFiles,
	}, cause)
}

func (x *explainer) explainPlan(r *record) {
	f, t := r.facts, x.recent(r)
	if t != nil && t.entry.isUnplaced { // the code below sets them again if it is still unplaced
		t.entry.Level, t.entry.Fix, t.entry.Command = Warning, "", ""
	}
	continues := t != nil && (t.entry.isUnplaced || t.epoch == 0 && !t.isContinued && t.entry.Category == Failover)
	switch {
	case removalTitles[f.Cause] != "":
		describeRemoval(x.add(r), f)
		if t != nil {
			t.entry.isUnplaced = false
		}
		delete(x.transitions, f.Deployment)
		return
	case continues && (isFailure(f.Cause) || t.entry.isUnplaced):
		t.attach(r)
	case isFailure(f.Cause):
		t = x.begin(r, Failover)
	default:
		t = x.begin(r, Plan)
		t.entry.Cause = describePlanCause(f)
	}
	e := t.entry
	if isFailure(f.Cause) && !t.entry.isUnplaced {
		e.Machine = cmp.Or(f.FailedNode, e.Machine)
		e.Cause = describeFailure(f.Cause, f)
	}
	if f.NoRoom != "" {
		t.entry.isUnplaced = true
		e.Level, e.Title, e.Outcome = Error, "Deployment "+f.Deployment+" does not fit on the available machines", errorSentence(f.NoRoom)
		e.Fix, e.Command = "Start the missing machines, add a machine, or unload another model.", "distorch status "+f.Deployment
		if f.PlannerFailed {
			e.Title, e.Fix, e.Command = "Deployment "+f.Deployment+" could not be planned", "Report this bug.", "distorch doctor --bundle"
		}
		return
	}
	e.Level, e.Title, e.Outcome = Info, fmt.Sprintf("Deployment %s was placed on %s", f.Deployment, listMachines(f.Nodes)), ""
	if e.Category == Failover {
		e.Level, e.Title = Warning, fmt.Sprintf("Deployment %s failed over to %s", f.Deployment, listMachines(f.Nodes))
	}
	if t.entry.isUnplaced {
		e.Outcome = "It had no plan for " + formatSeconds(instant(r.First).Sub(e.Time).Seconds()) + "."
		t.gap = e.Outcome + " "
	}
	t.epoch, t.entry.isUnplaced = f.Epoch, false
}

// describeFailure returns a failure as a sentence, without the error of the network or the device.
// The entry's events keep that error.
func describeFailure(cause event.Cause, f facts) string {
	switch {
	case f.Stalled:
		return "Machine " + f.FailedNode + " was connected, but made no progress."
	case cause == event.CauseUnreachable && f.FailedNode != "":
		return "Machine " + f.FailedNode + " stopped answering."
	case cause == event.CauseDevice && f.FailedDevice != "":
		return "Machine " + f.FailedNode + " lost device " + f.FailedDevice + "."
	}
	return sentence(f.Why)
}

func describePlanCause(f facts) string {
	if f.Cause == event.CauseFirst {
		return ""
	}
	return sentence(f.Why)
}

// joinTransition adds the loading and the repeated step to their transition. It reports whether
// the record belongs to one.
func (x *explainer) joinTransition(r *record) bool {
	f, t := r.facts, x.recent(r)
	switch {
	case t == nil:
		return false
	case r.Kind == "weights_loaded" && f.Failed == "" && f.Epoch == t.epoch:
		t.loadSeconds = max(t.loadSeconds, f.Seconds)
		if !t.isContinued {
			t.entry.Outcome = fmt.Sprintf("%sThe weights were loaded in %s.", t.gap, formatSeconds(t.loadSeconds))
		}
	case r.Kind == "forward_repeated", r.Kind == "step_slow" && t.isContinued && f.Step == t.step && time.Duration(r.First-t.last) < time.Minute:
	case r.Kind == "forward_done" && f.Outcome == event.OutcomeDone:
		if !t.isContinued {
			t.entry.Outcome = fmt.Sprintf("The run continued: step %d was repeated and took %s in all.", f.Step+1, formatSeconds(f.Seconds))
		}
		t.isContinued, t.step = true, f.Step
	default:
		return false
	}
	t.attach(r)
	return true
}

// explainMachine joins a machine's failure with its departure, and resolves it when the machine returns.
func (x *explainer) explainMachine(r *record) {
	f := r.facts
	outage := x.outages[f.Node]
	if f.Peer != "" || f.Stalled {
		outage = nil // the machine itself answers
	}
	if outage != nil && (f.Change == event.NodeLeft || f.Change == event.NodeUnreachable) {
		outage.attach(r)
		return
	}
	e := x.add(r)
	describeMachine(e, f)
	switch {
	case f.Peer != "", f.Stalled:
	case e.Level == Warning:
		x.outages[f.Node] = e
	case outage != nil && (f.Change == event.NodeJoined || f.Change == event.NodeReachable || f.Change == event.NodeRemoved):
		outage.Fix, outage.Command = "", ""
		if f.Change != event.NodeRemoved {
			outage.Outcome = "It was back after " + formatSeconds(e.Time.Sub(outage.Time).Seconds()) + "."
		}
		delete(x.outages, f.Node)
	}
}
