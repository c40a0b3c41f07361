// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/timeline"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// sameSpeed is the fraction below which a gain or a loss counts as none.
const sameSpeed = 0.05

// Forecast is the expected time of a step. Its range is 0 until the plan has been reviewed.
type Forecast struct {
	StepSeconds float64 `json:"step_seconds"`
	LowSeconds  float64 `json:"low_seconds,omitempty"`
	HighSeconds float64 `json:"high_seconds,omitempty"`
	Basis       string  `json:"basis"`
	BasisText   string  `json:"basis_text"`
}

func forecastOf(st *store.State, p *pb.Plan, found findings) *Forecast {
	f := &Forecast{StepSeconds: p.GetForecast().GetStepSeconds(), Basis: "benchmarks", BasisText: "From benchmarks of these machines"}
	if r := found.plan; r != nil && r.StepSeconds > 0 { // the stored forecast stays, as in `distorch status`
		scale := f.StepSeconds / r.StepSeconds
		f.LowSeconds, f.HighSeconds = timeline.Round(scale*r.Band.Low), timeline.Round(scale*r.Band.High)
	}
	switch {
	case slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return deviceOf(st, s.GetNode(), s.GetDevice()).GetSimulated() }):
		f.Basis, f.BasisText = "simulated", "From simulated GPUs"
	case slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return cmp.Or(s.GetForecast().GetCorrection(), 1) != 1 }):
		f.Basis, f.BasisText = "steps", "Corrected by measured steps"
	}
	return f
}

// Alone is the forecast for the fastest single machine.
type Alone struct {
	Fits        bool    `json:"fits"`
	Machine     string  `json:"machine,omitempty"`
	StepSeconds float64 `json:"step_seconds,omitempty"`
	Speedup     float64 `json:"speedup,omitempty"` // of the plan over that machine
	Text        string  `json:"text"`
}

// aloneOf returns nil if the comparison is not known, or if the plan uses only that machine.
func aloneOf(p *pb.Plan, stepSeconds float64, found findings) *Alone {
	s := p.GetSpeedup()
	a := &Alone{Fits: true, Machine: s.GetNodeName()}
	switch objective := placement.ObjectiveKind(p.GetObjective()); {
	case s == nil || stepSeconds <= 0:
		return nil
	case slices.Equal(clusterstate.PlanNodes(p), []string{a.Machine}):
		return nil
	case a.Machine == "":
		return &Alone{Text: "The model needs several machines"}
	case objective == placement.ObjectivePair:
		a.Speedup = s.GetPair()
	case objective == "" || objective == placement.ObjectiveLatency:
		a.Speedup = s.GetForward()
	case found.plan != nil && found.plan.Single.Fits: // the stored ratios do not describe a queue
		a.Machine, a.Speedup = found.plan.Single.Name, found.plan.Single.StepSeconds/found.plan.StepSeconds
	default:
		return nil
	}
	a.StepSeconds, a.Text = a.Speedup*stepSeconds, fmt.Sprintf("%.1f times as long", a.Speedup)
	if a.Speedup <= 1-sameSpeed {
		a.Text = "Faster than this plan"
	} else if a.Speedup < 1+sameSpeed {
		a.Text = "As fast as this plan"
	}
	return a
}

// describeNumerics explains a plan's numerics statement.
func describeNumerics(statement string) string {
	if class, ok := strings.CutPrefix(statement, "equals one device "); ok {
		return "The same seed gives the same image as on one device of the numerics class " + strings.Trim(class, "()") + "."
	}
	if strings.HasPrefix(statement, "stable for this plan ") {
		return "The same seed gives the same image on this plan. It may differ slightly from the image that one device computes."
	}
	if statement == "" {
		return ""
	}
	return "Numerics: " + statement + "."
}

// reasonsOf returns the sentences that explain why a plan is as it is.
func reasonsOf(d *pb.DeploymentStatus) []string {
	p := d.GetPlan()
	var all []string
	switch spec, c := d.GetSpec(), p.GetCertificate(); {
	case len(spec.GetPins()) > 0 || spec.GetAllocation() != "":
		all = append(all, "the deployment's pins or allocation dictate this plan")
	case spec.GetSplit() != "" && spec.GetSplit() != "auto":
		all = append(all, "it was deployed with --split "+spec.GetSplit()+", so another kind of split may be faster")
	case c.GetOptimal():
		all = append(all, "it had the fastest forecast when it was made")
	case c != nil:
		all = append(all, fmt.Sprintf("its forecast was within %.0f %% of the best possible plan when it was made", max(1, 100*c.GetGap())))
	}
	if p.GetCause() != "" {
		all = append(all, "it replaced an earlier plan: "+p.GetCause())
	}
	var reasons []string
	unused := map[string][]string{}
	for _, u := range p.GetUnused() {
		if unused[u.GetReason()] == nil {
			reasons = append(reasons, u.GetReason())
		}
		unused[u.GetReason()] = append(unused[u.GetReason()], u.GetNode())
	}
	for _, reason := range reasons[:min(len(reasons), maxNamed)] {
		all = append(all, "it does not use "+listAnd(unused[reason], maxNamed)+" ("+reason+")")
	}
	if split, _, ok := strings.Cut(p.GetShared(), ": "); ok { // the times after the colon stand elsewhere in the view
		all = append(all, "it splits "+split)
	}
	sentences := []string{}
	for _, text := range slices.Concat(all, p.GetNotes(), []string{d.GetCopies()}) {
		if text != "" {
			sentences = append(sentences, sentenceAbout(p, text))
		}
	}
	return sentences
}

// sentenceAbout is sentence for a message that may begin with the name of one of a plan's machines.
func sentenceAbout(p *pb.Plan, message string) string {
	first := message[:strings.IndexAny(message+" ", " :,'/")]
	if slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return s.GetNodeName() == first }) ||
		slices.ContainsFunc(p.GetUnused(), func(u *pb.UnusedNode) bool { return u.GetNode() == first }) {
		return first + sentence(message)[len(first):]
	}
	return sentence(message)
}

// Loss is the consequence of losing any one of some machines.
type Loss struct {
	Machines  string `json:"machines"`
	Continues bool   `json:"continues"`
	Text      string `json:"text"`
}

// lossesOf returns one loss for each machine. In a large plan it returns one for each consequence.
func lossesOf(p *pb.Plan, found findings) []Loss {
	losses := p.GetIfLost()
	if found.plan != nil && len(found.plan.IfLost) > 0 { // machines may have joined or left since the plan was stored
		losses = nil
		// Measured steps correct the new forecast but not the stored one, which the view shows beside it.
		stored := p.GetForecast().GetStepSeconds()
		isCorrected := stored > 0 && math.Abs(found.plan.StepSeconds/stored-1) > 2*sameSpeed
		for _, l := range found.plan.IfLost {
			consequence := l.String()
			if isCorrected && strings.HasPrefix(consequence, "continues") {
				consequence += ", corrected by measured speeds"
			}
			losses = append(losses, &pb.NodeLoss{Node: l.Name, Consequence: consequence})
		}
	}
	all, names := []Loss{}, map[string][]string{}
	for _, l := range losses {
		text := capitalise(strings.Replace(l.GetConsequence(), "s/it", "s per step", 1))
		names[text] = append(names[text], l.GetNode())
		if len(losses) > maxNamed && len(names[text]) > 1 {
			all[slices.IndexFunc(all, func(l Loss) bool { return l.Text == text })].Machines = "one of " + listAnd(names[text], 2)
			continue
		}
		all = append(all, Loss{l.GetNode(), strings.HasPrefix(l.GetConsequence(), "continues"), text})
	}
	return all
}

// Upgrade is a change that would shorten a step.
type Upgrade struct {
	Change      string  `json:"change"`
	Cost        string  `json:"cost"`
	StepSeconds float64 `json:"step_seconds"`
	Saved       float64 `json:"saved"`
}

// minSaved is the smallest fraction of a step that an upgrade must save.
const minSaved = 0.02

func upgradesOf(gains []report.Gain) []Upgrade {
	all := []Upgrade{}
	for _, g := range gains {
		u := Upgrade{Change: capitalise(g.Change), StepSeconds: g.StepSeconds, Saved: g.Saved}
		switch g.Kind {
		case "kv_int8":
			u.Change, u.Cost = "Send half as much over the network", "Deploy with `--kv int8`. It changes the image slightly."
		case "network":
			u.Change = fmt.Sprintf("%.3g Gbit/s on %s", g.BytesPerSecond*8/1e9/cluster.LineShare, cmp.Or(g.Node, "every machine"))
			u.Cost = "Faster network adapters"
		case "device_memory":
			u.Change, u.Cost = fmt.Sprintf("%s more memory on %s of %s", bytesize.Memory(g.Bytes), g.Device, g.Node), "A larger GPU, or fewer other models on it"
		case "ram":
			u.Cost = "More RAM"
		}
		if g.Saved >= minSaved {
			all = append(all, u)
		}
	}
	return all
}

// noteOnUpgrades returns what a reader must know to interpret the list of upgrades, or "".
func noteOnUpgrades(v *Deployment, found findings) string {
	switch {
	case !found.isComplete:
		return ""
	case found.plan != nil && found.plan.Forced:
		return "No change was tried, because pins or an allocation dictate this plan."
	case found.isCutShort:
		return "Only some changes were tried. The planner can try more."
	case len(v.Upgrades) == 0:
		return "Neither more memory nor a faster network is forecast to help. Try another GPU in the planner."
	case v.Faster != nil:
		return "The savings come on top of the faster plan."
	}
	return ""
}

// Faster is a plan that would be faster than the running one.
type Faster struct {
	StepSeconds float64  `json:"step_seconds"`
	Machines    []string `json:"machines"`
	Text        string   `json:"text"`
	Take        *Action  `json:"take,omitempty"` // nil if the plan is being loaded already
}

func fasterOf(st *store.State, d *pb.DeploymentStatus, found findings) *Faster {
	f, name := found.faster, d.GetSpec().GetName()
	if f == nil {
		return nil
	}
	v := &Faster{StepSeconds: f.GetStepSeconds(), Machines: append([]string{}, f.GetNodes()...), Text: sentence(f.GetText())}
	if st.Nexts[name].Value == nil {
		v.Take = &Action{
			Consequence: "The model is planned again and loaded on " + listAnd(f.GetNodes(), maxNamed) + ". A run in progress is interrupted, and the same seed may give a slightly different image.",
			Command:     "distorch deploy " + name + " --again",
		}
	}
	return v
}
