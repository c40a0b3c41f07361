// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"cmp"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/faults"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// maxTroubles bounds the troubles of one deployment, because each of 64 machines may have its own.
const maxTroubles = 6

// troublesOf returns the problems of a deployment, errors first.
func troublesOf(st *store.State, d *pb.DeploymentStatus, state string) []live.Trouble {
	p, name := d.GetPlan(), cmp.Or(d.GetSpec().GetFirst(), d.GetSpec().GetName())
	all := []live.Trouble{}
	if state == Infeasible && hasFailure(d) {
		all = append(all, live.Trouble{
			Level: live.Error, What: sentence(describeFailure(d) + ": " + d.GetFault().GetCause()),
			Fix: wordingOf(d).fix, Command: "distorch doctor",
		})
	} else if state == Infeasible {
		all = append(all, infeasibleTrouble(d.GetSpec(), p))
	}
	if p.GetPlannerFailed() {
		all = append(all, live.Trouble{Level: live.Error, What: "The model could not be planned.", Fix: sentence(p.GetInfeasible()), Command: "distorch doctor --bundle"})
	}
	if hasStages(d) {
		all = append(all, machineTroubles(st, d)...)
	}
	for _, q := range d.GetQuarantines() {
		all = append(all, live.Trouble{
			Level: live.Warning, What: sentence(q.GetReason()), Command: "distorch doctor",
			Fix: "Plans exclude " + q.GetNodeName() + " until a retry succeeds. Check that machine.",
		})
	}
	if f := d.GetFormer(); f != nil && state != Infeasible && len(lostMachines(st, p)) == 0 { // a plan that lost a machine is still in use
		all = append(all, live.Trouble{
			Level: live.Warning, What: "The model left its plan on " + listAnd(f.GetNodes(), maxNamed) + ": " + cmp.Or(p.GetCause(), "a machine became unavailable") + ".",
			Fix: sentence(f.GetText()), Href: "#/history",
		})
	}
	if len(d.GetReplacements()) > 0 {
		all = append(all, live.Trouble{
			Level: live.Warning, What: "A file of this model was replaced after it was loaded.",
			Fix: "Deploy it again to use the new file.", Command: "distorch deploy " + name + " --again",
		})
	}
	return all[:min(len(all), maxTroubles)]
}

// failureWording describes a failure that leaves a deployment without a plan.
type failureWording struct{ state, headline, fix string }

// wordingOf returns the zero value unless a node has failed.
func wordingOf(d *pb.DeploymentStatus) failureWording {
	switch d.GetFault().GetStage() {
	case faults.Copy:
		return failureWording{"Could not be copied", "The model could not be copied to ", "Check the network, or put the file into that machine's model folders. The coordinator retries."}
	case faults.Load:
		return failureWording{"Could not be loaded", "The model could not be loaded on ", "Check that machine. The coordinator retries."}
	case faults.Device:
		return failureWording{"Waits for a GPU", "The model cannot use the GPU of ", "Check that GPU and its driver. The model loads as soon as the GPU works."}
	}
	return failureWording{}
}

func hasFailure(d *pb.DeploymentStatus) bool { return wordingOf(d) != failureWording{} }

func describeFailure(d *pb.DeploymentStatus) string {
	return wordingOf(d).headline + cmp.Or(d.GetFault().GetNode(), "any machine")
}

func infeasibleTrouble(spec *pb.DeploymentSpec, p *pb.Plan) live.Trouble {
	if p.GetPaused() {
		return live.Trouble{Level: live.Warning, What: "The model needs a PC that is paused or has another version.", Fix: "It loads when that PC returns.", Href: "#/"}
	}
	t := live.Trouble{
		Level: live.Error, What: sentence(strings.TrimPrefix(p.GetInfeasible(), "deployment "+p.GetDeployment()+": ")), Href: "#/planner",
		Fix: "Unload another model, add a machine, or use a smaller size or an 8-bit file. The model loads as soon as it fits.",
	}
	var gone []string
	for _, b := range p.GetBarred() {
		if !b.GetFailed() {
			gone = append(gone, b.GetName())
		}
	}
	if len(gone) > 0 {
		t.Fix, t.Href = "Start distorch on "+listAnd(gone, maxNamed)+" again, or add a machine. The model loads as soon as it fits.", "#/add"
	}
	for _, pin := range spec.GetPins() {
		if slices.Contains(gone, pin.GetNode()) {
			t.What = "The deployment pins " + describeBlocks(pin.GetFirstBlock(), pin.GetBlocks()) + " to " + pin.GetNode() + ", which is offline."
			t.Fix, t.Href = "Start distorch on "+pin.GetNode()+" again, or deploy the model without pins.", "#/"
		}
	}
	return t
}

// machineTroubles returns the failures, lost machines and broken links of a plan.
func machineTroubles(st *store.State, d *pb.DeploymentStatus) (all []live.Trouble) {
	p := d.GetPlan()
	for _, s := range seatPerMachine(p) {
		o := clusterstate.Observation(st, p, s)
		if o.GetState() != pb.Observed_FAILED {
			continue
		}
		t := live.Trouble{
			Level: live.Error, What: sentence("loading failed on " + s.GetNodeName() + ": " + plaintext.Truncate(o.GetMessage(), clusterstate.MaxMessage, "…")),
			Fix: "Check that machine. The coordinator retries, and plans without it meanwhile.", Command: "distorch doctor",
		}
		if o.GetRefused() {
			t.Fix, t.Command = "A retry cannot help. Load this model with ComfyUI's own loader.", ""
		}
		all = append(all, t)
	}
	if lost := lostMachines(st, p); len(lost) > 0 {
		t := live.Trouble{
			Level: live.Error, What: "The plan lost " + listAnd(lost, maxNamed) + ".", Href: "#/",
			Fix: "Start distorch there again. Runs continue on other machines if the model fits on them.",
		}
		if d.GetReady() {
			t.Level, t.Fix = live.Warning, "The other machines take over the work. Start distorch there again to restore the speed."
		}
		return append(all, t)
	}
	if cause := readiness.OutageCause(st, p); cause != "" {
		all = append(all, live.Trouble{Level: live.Error, What: sentence(cause), Fix: sentence(readiness.OutageFix), Command: "distorch doctor"})
	}
	return all
}

// lostMachines returns the names of a plan's machines whose agents have ended or are unreachable.
func lostMachines(st *store.State, p *pb.Plan) (names []string) {
	for _, s := range seatPerMachine(p) {
		if isLost(st, s) {
			names = append(names, s.GetNodeName())
		}
	}
	return names
}

func isLost(st *store.State, s store.Seat) bool {
	n := st.Nodes[s.GetNode()].Value
	return n == nil || n.GetIncarnation() != s.GetIncarnation() || readiness.IsLostMember(st, s)
}

// seatPerMachine returns the first device assignment of each machine of a plan.
func seatPerMachine(p *pb.Plan) []store.Seat {
	seen := map[string]bool{}
	return slices.DeleteFunc(store.Seats(p), func(s store.Seat) bool {
		isRepeated := seen[s.GetNode()]
		seen[s.GetNode()] = true
		return isRepeated
	})
}

// Progress is one machine's progress in loading its part of a model.
type Progress struct {
	Machine     string  `json:"machine"`
	Text        string  `json:"text"`
	DoneBytes   uint64  `json:"done_bytes"`
	TotalBytes  uint64  `json:"total_bytes"`
	LeftSeconds float64 `json:"left_seconds,omitempty"`
}

// progressOf returns the progress of all machines of a plan, or nothing once none is loading.
func progressOf(st *store.State, p *pb.Plan) []Progress {
	all, isLoading := []Progress{}, false
	for _, s := range seatPerMachine(p) {
		o := clusterstate.Observation(st, p, s)
		v := Progress{Machine: s.GetNodeName(), Text: "Loading", DoneBytes: o.GetLoadedBytes(), TotalBytes: o.GetTotalBytes()}
		switch c := o.GetCopy(); {
		case isLost(st, s) || o.GetState() == pb.Observed_FAILED:
			continue
		case readiness.StageProblem(st, p, s.Stage) == "":
			v.Text, v.DoneBytes = "Loaded", v.TotalBytes
		case c != nil:
			v.Text, v.DoneBytes, v.TotalBytes = "Waiting for a machine that has the file", c.GetCopiedBytes(), c.GetTotalBytes()
			if len(c.GetFrom()) > 0 {
				v.Text, v.LeftSeconds = "Copying from "+listAnd(c.GetFrom(), maxNamed), float64(c.GetLeft().GetSeconds())
			}
		case o == nil:
			v.Text = "Starting"
		}
		isLoading = isLoading || v.Text != "Loaded"
		all = append(all, v)
	}
	if !isLoading {
		return []Progress{}
	}
	return all
}
