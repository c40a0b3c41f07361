// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package deployments describes deployments for the dashboard: their state, troubles, layout and
// forecast. It publishes them as live objects of the kind "deployment".
//
// The descriptions are pure functions of the cluster's records. Details that need a search of the
// planner are computed in the background, and only while the objects are watched.
//
// coordinator/web imports it. It must not import the package coordinator.
package deployments

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/activity"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/timeline"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Deployment is the live object. The schema LiveDeployment of openapi.yaml describes its fields.
type Deployment struct {
	Name         string         `json:"name"`
	Title        string         `json:"title"`
	Label        string         `json:"label"`
	Description  string         `json:"description"`
	Role         string         `json:"role"`
	RoleText     string         `json:"role_text"`
	State        string         `json:"state"`
	StateText    string         `json:"state_text"`
	Headline     string         `json:"headline"`
	Troubles     []live.Trouble `json:"troubles"`
	Machines     []string       `json:"machines"`
	MachinesText string         `json:"machines_text"`
	Progress     []Progress     `json:"progress"`
	Parts        []string       `json:"parts"`
	PartOf       string         `json:"part_of,omitempty"`
	Unload       Action         `json:"unload"`

	Layout           *Layout            `json:"layout,omitempty"`
	Forecast         *Forecast          `json:"forecast,omitempty"`
	ForecastTimeline *timeline.Timeline `json:"forecast_timeline,omitempty"`
	Alone            *Alone             `json:"alone,omitempty"`
	Numerics         string             `json:"numerics,omitempty"`
	Reasons          []string           `json:"reasons"`
	IfLost           []Loss             `json:"if_lost"`
	Upgrades         []Upgrade          `json:"upgrades"`
	UpgradesNote     string             `json:"upgrades_note"`
	Faster           *Faster            `json:"faster,omitempty"`
	IsSearching      bool               `json:"searching"`
}

// Action is the text of the dialog that confirms an operator's action.
type Action struct {
	Consequence string `json:"consequence"`
	Command     string `json:"command"`
}

// States of a deployment, besides those of the model cache in package view.
const (
	Placing    = "placing" // the leader has not placed this generation yet
	Loading    = "loading"
	Ready      = "ready"
	Failed     = "failed"     // a node could not load its part, or the planner had an internal error
	Infeasible = "infeasible" // it fits nowhere at this moment
	recovering = "recovering" // of live objects only: it lost a machine and cannot serve yet
)

// maxNamed is the number of machines that a sentence names.
const maxNamed = 4

// StateOf returns the state of a deployment.
func StateOf(d *pb.DeploymentStatus) string {
	p := d.GetPlan()
	switch {
	case d.GetReady():
		return Ready
	case view.CacheState(d) != "":
		return view.CacheState(d)
	case p == nil || p.GetEviction() != nil || p.GetDeploymentId() != d.Spec.GetId() || p.GetGeneration() != d.Spec.GetGeneration():
		return Placing
	case p.GetPlannerFailed():
		return Failed
	case len(p.GetStages()) == 0:
		return Infeasible
	}
	for _, o := range d.Observed {
		if o.State == pb.Observed_FAILED && o.Epoch == p.GetEpoch() && o.DeploymentId == p.GetDeploymentId() && !isReplicaNode(p, o.Node) {
			return Failed
		}
	}
	return Loading
}

// isReplicaNode reports whether a node's report under the deployment's name is that of an on-demand
// replica. The plan serves without such a replica.
func isReplicaNode(p *pb.Plan, node string) bool {
	return slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return s.Node == node && s.OnDemand && s.ReportedAs == "" })
}

// describe returns the live object of a deployment, without its parts.
func describe(st *store.State, d *pb.DeploymentStatus, found findings) *Deployment {
	spec, p := d.GetSpec(), d.GetPlan()
	v := &Deployment{
		Name: spec.GetName(), Title: titleOf(spec), Label: labelOf(spec), Description: describeSpec(spec), Role: roleOf(spec), RoleText: describeRole(spec),
		State: StateOf(d), Unload: unloadAction(d),
		Machines: []string{}, Progress: []Progress{}, Parts: []string{}, Reasons: []string{}, IfLost: []Loss{}, Upgrades: []Upgrade{},
	}
	if v.State == Loading && (p.GetFormer() != nil || len(lostMachines(st, p)) > 0) {
		v.State = recovering
	}
	if hasStages(d) {
		v.Machines, v.Layout, v.Progress = clusterstate.PlanNodes(p), layoutOf(st, p), progressOf(st, p)
		v.MachinesText = listAnd(v.Machines, maxNamed)
		v.Forecast, v.ForecastTimeline = forecastOf(st, p, found), new(activity.Forecast(p))
		v.Alone, v.Numerics = aloneOf(p, v.Forecast.StepSeconds, found), describeNumerics(p.GetNumerics())
		v.Reasons, v.IfLost = reasonsOf(d), lossesOf(p, found)
		v.Upgrades, v.Faster = upgradesOf(found.gains), fasterOf(st, d, found)
		v.UpgradesNote = noteOnUpgrades(v, found)
		v.IsSearching = v.State == Ready && !found.isComplete
	}
	v.StateText, v.Headline, v.Troubles = describeState(v.State, d), headlineOf(st, v, d), troublesOf(st, d, v.State)
	return v
}

// hasStages reports whether a deployment's current generation is placed on machines.
func hasStages(d *pb.DeploymentStatus) bool {
	return len(d.GetPlan().GetStages()) > 0 && StateOf(d) != Placing
}

func roleOf(spec *pb.DeploymentSpec) string {
	return cmp.Or(spec.GetRecorded().GetPart(), reconcile.PartDiffusion)
}

func describeRole(spec *pb.DeploymentSpec) string {
	if spec.GetFirst() != "" {
		return "Low-noise model"
	}
	role := roleOf(spec)
	known := map[string]string{reconcile.PartDiffusion: "Diffusion model", "vae": "VAE", "clip_vision": "Image encoder", "controlnet": "ControlNet"}
	return cmp.Or(known[role], capitalise(strings.ReplaceAll(role, "_", " ")))
}

// titleOf returns the name that a user knows. Clients generate the names of their deployments, so
// those go by their file.
func titleOf(spec *pb.DeploymentSpec) string {
	file := path.Base(spec.GetModelName())
	if spec.GetClient() == "" || spec.GetModelName() == "" {
		return spec.GetName()
	}
	return cmp.Or(strings.TrimSuffix(file, path.Ext(file)), file)
}

// labelOf returns the title, with the role of a client's part. The parts of one checkpoint have equal titles.
func labelOf(spec *pb.DeploymentSpec) string {
	if spec.GetClient() == "" || roleOf(spec) == reconcile.PartDiffusion {
		return titleOf(spec)
	}
	return titleOf(spec) + " (" + describeRole(spec) + ")"
}

// describeSpec returns a line such as "wan.safetensors in bf16 · up to 832 × 480, 81 frames".
func describeSpec(spec *pb.DeploymentSpec) string {
	parts := []string{cmp.Or(spec.GetModelName(), spec.GetModel())}
	var files []string
	uploads := 0
	for _, f := range spec.GetRecorded().GetFiles() {
		if f.GetBrought() {
			uploads++
		} else {
			files = append(files, f.GetName())
		}
	}
	if len(files) > 0 {
		parts[0] = strings.Join(files, ", ")
	} else if uploads > 0 {
		parts[0], uploads = "A model from ComfyUI", uploads-1
	}
	if spec.GetDtype() != "" {
		parts[0] += " in " + spec.GetDtype()
	}
	if dims := spec.GetWorkload().GetDims(); dims["width"] > 0 {
		size := fmt.Sprintf("up to %d\u00a0×\u00a0%d", dims["width"], dims["height"])
		if dims["frames"] > 1 {
			size += fmt.Sprintf(", %d frames", dims["frames"])
		}
		parts = append(parts, size)
	}
	if text := describeLoRAs(spec.GetLoras(), uploads); text != "" {
		parts = append(parts, text)
	}
	if spec.GetClient() != "" {
		parts = append(parts, "loaded by "+spec.GetClient())
	}
	return strings.Join(parts, " · ")
}

// describeLoRAs names the LoRAs that are files of the cluster, and counts the others. ComfyUI gives a model the tensors
// of a LoRA without the file's name, so uploads have no name that a user knows.
func describeLoRAs(loras []*pb.LoRA, uploads int) string {
	var names []string
	for _, l := range loras {
		if l.GetBrought() {
			uploads++
		} else {
			names = append(names, "LoRA "+path.Base(l.GetName()))
		}
	}
	if uploads > 0 {
		names = append(names, plaintext.Count(uploads, "LoRA")+" from ComfyUI")
	}
	return listAnd(names, maxNamed)
}

func describeState(state string, d *pb.DeploymentStatus) string {
	switch {
	case state == view.Evicted && d.GetCache().GetLocation() == view.InRAM:
		return "In RAM"
	case state == view.Evicted:
		return "Unloaded"
	case state == Infeasible && d.GetPlan().GetPaused():
		return "Waits for a PC"
	case state == Infeasible && hasFailure(d):
		return wordingOf(d).state
	case state == Infeasible:
		return "Does not fit"
	case state == recovering:
		return "Failing over"
	}
	return capitalise(state)
}

func headlineOf(st *store.State, v *Deployment, d *pb.DeploymentStatus) string {
	on := v.MachinesText
	switch v.State {
	case Placing:
		return "The planner is choosing machines for this model."
	case Loading:
		return "The model is loading on " + on + "."
	case recovering:
		return "The model lost a machine, and runs resume when it has loaded again."
	case Failed:
		return "The model could not be loaded."
	case Infeasible:
		if hasFailure(d) {
			return describeFailure(d) + "."
		}
		return "The model does not fit on the machines that are available now."
	case view.Evicted, view.Waiting:
		return "The model is " + strings.TrimSuffix(strings.Replace(d.GetMessage(), "it waits", "waiting", 1), ".") + "."
	}
	if lost := lostMachines(st, d.GetPlan()); len(lost) > 0 {
		return "The model runs without " + listAnd(lost, maxNamed) + ". The forecast is for the complete plan."
	}
	text, unit := "The model is loaded on "+on, "step"
	if v.Role != reconcile.PartDiffusion {
		unit = "call"
	}
	if f := v.Forecast; f != nil && f.StepSeconds > 0 {
		text = fmt.Sprintf("The forecast is %s per %s on %s", activity.FormatSeconds(f.StepSeconds), unit, on)
	}
	switch a := v.Alone; {
	case a == nil:
	case !a.Fits:
		text += ". No machine could hold it alone"
	case a.Speedup >= 1+sameSpeed:
		text += fmt.Sprintf(", %.1f times as fast as %s alone", a.Speedup, a.Machine)
	case a.Speedup <= 1-sameSpeed:
		text += ", but " + a.Machine + " alone would be faster"
	}
	return text + "."
}

func unloadAction(d *pb.DeploymentStatus) Action {
	spec := d.GetSpec()
	a := Action{
		Consequence: "This frees the model's memory and removes the deployment. A run in progress fails.",
		Command:     "distorch undeploy " + cmp.Or(spec.GetFirst(), spec.GetName()),
	}
	if spec.GetFirst() != "" || spec.GetSecond() != "" {
		a.Consequence += " Both models of the pair are unloaded."
	}
	if spec.GetClient() != "" {
		a.Consequence += " ComfyUI loads it again for its next image."
	}
	return a
}

// linkParts lists each encoder, VAE and second model under its diffusion model.
//
// No record says which parts a workflow uses. A part therefore belongs to a model with which it
// shares a checkpoint. Otherwise the part of each role that a client used last belongs to the model
// that this client used last, which is how the planner groups them too.
func linkParts(objects map[string]*Deployment, all []*pb.DeploymentStatus, lastUsed func(deployment string) int64) {
	type clientRole struct{ client, role string }
	latest, byFile := map[clientRole]string{}, map[string]string{}
	specs := make([]*pb.DeploymentSpec, len(all))
	for i, d := range all {
		specs[i] = d.GetSpec()
	}
	slices.SortStableFunc(specs, func(a, b *pb.DeploymentSpec) int { return cmp.Compare(lastUsed(a.GetName()), lastUsed(b.GetName())) })
	for _, s := range specs {
		if s.GetFirst() != "" {
			continue
		}
		latest[clientRole{s.GetClient(), roleOf(s)}] = s.GetName()
		if roleOf(s) == reconcile.PartDiffusion && s.GetModel() != "" {
			byFile[s.GetModel()] = s.GetName()
		}
	}
	for _, d := range all {
		s := d.GetSpec()
		model := s.GetFirst()
		if role := roleOf(s); role != reconcile.PartDiffusion {
			if model = byFile[s.GetModel()]; model == "" && latest[clientRole{s.GetClient(), role}] == s.GetName() {
				model = latest[clientRole{s.GetClient(), reconcile.PartDiffusion}]
			}
		}
		if owner := objects[model]; owner != nil {
			objects[s.GetName()].PartOf, owner.Parts = model, append(owner.Parts, s.GetName())
		}
	}
}

func capitalise(text string) string {
	if text == "" || text[0] < 'a' || text[0] > 'z' {
		return text
	}
	return strings.ToUpper(text[:1]) + text[1:]
}

// sentence converts a message of the commands to a sentence.
func sentence(message string) string { return capitalise(strings.TrimRight(message, ".\n ")) + "." }

// listAnd returns "a, b and c". Beyond limit items it returns "a, b and 5 more".
func listAnd(items []string, limit int) string {
	if n := len(items); n > 1 && n <= limit {
		return strings.Join(items[:n-1], ", ") + " and " + items[n-1]
	}
	return plaintext.ListAnd(items, limit)
}
