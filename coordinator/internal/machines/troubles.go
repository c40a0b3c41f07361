// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxListed is the number of names in one sentence, and of troubles with one cause.
const maxListed = 3

// troubleLevels has the severities of findings that count as troubles.
var troubleLevels = map[string]live.Level{"broken": live.Error, "warning": live.Warning}

func namesWhere(all []Machine, matches func(Machine) bool) (names []string) {
	for _, m := range all {
		if matches(m) {
			names = append(names, m.Name)
		}
	}
	return names
}

// listNames returns "a", "a and b", "a, b and c" or "a, b, c and 2 more".
func listNames(names []string) string {
	if n := len(names); n > 1 && n <= maxListed {
		return strings.Join(names[:n-1], ", ") + " and " + names[n-1]
	}
	return plaintext.ListAnd(names, maxListed)
}

// pick returns one if n is 1, and otherwise many.
func pick(n int, one, many string) string {
	if n == 1 {
		return one
	}
	return many
}

// headline says how many machines are ready and how many models are loaded.
func headline(all []Machine, deployments []*pb.DeploymentStatus) string {
	ready := len(namesWhere(all, func(m Machine) bool { return m.State == Ready && m.Condition == "" }))
	var text string
	switch n := len(all); {
	case n == 0:
		return "No machine has joined yet."
	case n == 1 && ready == 0 && all[0].State == Ready:
		text = fmt.Sprintf("The only machine, %s, is not ready.", all[0].Name)
	case n == 1:
		text = fmt.Sprintf("The only machine, %s, is %s.", all[0].Name, all[0].State)
	case ready == n:
		text = pick(n-1, "Both machines are ready.", fmt.Sprintf("All %d machines are ready.", n))
	case ready == 0:
		text = fmt.Sprintf("None of the %d machines is ready.", n)
	default:
		text = fmt.Sprintf("%d of %d machines %s ready.", ready, n, pick(ready, "is", "are"))
	}
	loaded := 0
	for _, d := range deployments {
		if d.GetReady() {
			loaded++
		}
	}
	children, jobs := countChildren(all)
	if jobs > 0 {
		text += fmt.Sprintf(" %s %s running.", plaintext.Count(jobs, "ComfyUI job"), pick(jobs, "is", "are"))
	}
	switch {
	case loaded > 0:
		return fmt.Sprintf("%s %s %s loaded.", text, plaintext.Count(loaded, "model"), pick(loaded, "is", "are"))
	case children > 0: // A child's models are not known.
		return text
	}
	return text + " No model is loaded."
}

// countChildren returns the number of children, and how many of them have a job.
func countChildren(all []Machine) (children, jobs int) {
	for _, m := range all {
		for _, d := range m.Devices {
			if d.Child != nil {
				children++
			}
			if d.Child != nil && d.Child.IsWorking {
				jobs++
			}
		}
	}
	return children, jobs
}

// troubles returns the cluster's problems, errors first.
func troubles(in Input, all []Machine) []live.Trouble {
	found := append([]live.Trouble{}, coordinatorTroubles(in.Coordinators)...)
	for _, c := range in.Coordinators.GetCoordinators() {
		if what, fix, ok := strings.Cut(c.GetProblem(), "; "); ok {
			found = append(found, live.Trouble{Level: live.Warning, What: sentence(what), Fix: sentence(fix)})
		}
	}
	found = append(found, absenceTroubles(all, len(in.State.Nodes))...)
	var ofMachines, ofDeployments, ofDoctor []live.Trouble
	for _, m := range all {
		ofMachines = append(ofMachines, machineTroubles(m, in.Samples[m.ID])...)
	}
	for _, d := range in.Deployments {
		if why, name := d.GetPlan().GetInfeasible(), d.GetSpec().GetName(); why != "" && d.GetPlan().GetEviction() == nil && view.CacheState(d) == "" {
			level, what := live.Error, name+" cannot run on these machines."
			if d.GetPlan().GetPlannerFailed() {
				what = name + " could not be planned."
			} else if d.GetPlan().GetPaused() {
				level, what = live.Warning, name+" waits for a paused PC."
			}
			ofDeployments = append(ofDeployments, live.Trouble{
				Level: level, What: what, Fix: sentence(why), Href: "#/deployments/" + url.PathEscape(name),
			})
		}
	}
	for _, f := range in.Findings {
		if level, ok := troubleLevels[f.Severity]; ok {
			what := sentence(f.Text)
			if f.Subject != "" {
				what = f.Subject + ": " + strings.TrimSuffix(f.Text, ".") + "."
			}
			ofDoctor = append(ofDoctor, live.Trouble{Level: level, What: what, Fix: sentence(cmp.Or(f.Fix, "run `distorch doctor --cluster` for the details"))})
		}
	}
	found = slices.Concat(found, limit(ofDeployments, "distorch status"), limit(ofMachines, "distorch doctor --cluster"), limit(ofDoctor, "distorch doctor --cluster"))
	slices.SortStableFunc(found, errorsFirst)
	return append([]live.Trouble{}, found...)
}

func errorsFirst(a, b live.Trouble) int { return cmp.Compare(a.Level, b.Level) }

// limit keeps the worst troubles of a list, and replaces the others by the command that lists them.
func limit(all []live.Trouble, command string) []live.Trouble {
	if len(all) <= maxListed+1 {
		return all
	}
	slices.SortStableFunc(all, errorsFirst)
	more := live.Trouble{Level: all[maxListed].Level, What: fmt.Sprintf("There are %d more problems.", len(all)-maxListed), Fix: "This command lists them.", Command: command}
	return append(all[:maxListed], more)
}

// sentence capitalises a message of the command line and ends it with a full stop.
func sentence(message string) string {
	if message != "" && 'a' <= message[0] && message[0] <= 'z' {
		message = strings.ToUpper(message[:1]) + message[1:]
	}
	return strings.TrimSuffix(message, ".") + "."
}

func coordinatorTroubles(list *pb.ListCoordinatorsResponse) []live.Trouble {
	var names []string
	for _, c := range list.GetCoordinators() {
		if !c.GetAnswers() {
			names = append(names, c.GetRecord().GetName())
		}
	}
	if len(names) == 0 {
		return nil
	}
	t := live.Trouble{
		Level: live.Warning, What: fmt.Sprintf("%s %s %s not answer.", pick(len(names), "Coordinator", "Coordinators"), listNames(names), pick(len(names), "does", "do")),
		Fix: "Start " + pick(len(names), "it", "them") + " again.", Command: "distorch coordinators",
	}
	if list.GetMayFail() == 0 {
		t.Level, t.Fix = live.Error, t.Fix+" The cluster cannot tolerate the loss of another coordinator."
	}
	return []live.Trouble{t}
}

// absenceTroubles reports the missing and the unresponsive machines, in one trouble each.
func absenceTroubles(all []Machine, registered int) (found []live.Trouble) {
	if names := namesWhere(all, func(m Machine) bool { return m.State == Missing }); len(names) > 0 {
		t := live.Trouble{
			Level: live.Warning, What: listNames(names) + pick(len(names), " is missing.", " are missing."),
			Fix: pick(len(names), "Switch the machine on and start its agent. If it is running, run `distorch doctor` there. If it is gone for good, forget it.", "Switch the machines on and start their agents. Forget any that is gone for good."),
		}
		if registered == 0 {
			t.Level = live.Error
		}
		if len(names) == 1 {
			t.Href = machineHref(names[0])
		}
		found = append(found, t)
	}
	if names := namesWhere(all, func(m Machine) bool { return m.hasProblem(problems.CheckNode) }); len(names) > 0 {
		found = append(found, live.Trouble{
			Level: live.Error, What: listNames(names) + pick(len(names), " does not answer.", " do not answer."),
			Fix: "Check the power and the network connection.", Command: "distorch doctor " + pick(len(names), names[0], "--cluster"),
		})
	}
	return found
}

func machineHref(name string) string { return "#/?machine=" + url.QueryEscape(name) }

// machineTroubles reports a machine's problems and quarantines.
func machineTroubles(m Machine, sample Sample) (found []live.Trouble) {
	doctor := "distorch doctor " + m.Name
	for _, f := range m.Problems {
		if level, ok := troubleLevels[f.Severity]; ok && f.Check != problems.CheckNode { // absenceTroubles reports that kind
			found = append(found, live.Trouble{Level: level, What: f.Text, Fix: f.Fix})
		}
	}
	for _, d := range sample.Usage.GetDevices() {
		if d.GetContended() && m.Condition != problems.Paused {
			found = append(found, live.Trouble{
				Level: live.Warning, What: fmt.Sprintf("Other programs fill %s on %s, so steps are slow.", d.GetName(), m.Name),
				Fix: "Close them, or unload their models.", Href: machineHref(m.Name),
			})
		}
	}
	if len(m.Quarantines) > 0 && m.State != Unresponsive {
		found = append(found, live.Trouble{
			Level: live.Warning, What: fmt.Sprintf("%s is quarantined: %s.", m.Name, m.Quarantines[0]),
			Fix: "It is retried automatically. If this repeats, check the machine.", Command: doctor,
		})
	}
	return found
}
