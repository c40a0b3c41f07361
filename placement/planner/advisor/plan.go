// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// minSaving is the smallest fraction of a step that counts as a gain.
const minSaving = 0.03

const doesNotFit = "The model does not fit on these machines."

// answerPlan computes the best plan, or the shortfall and the changes that make the model fit.
func answerPlan(s *scenario, out *Answer) error {
	q := s.question()
	r, err := planner.Answer(q)
	if r == nil {
		return err
	}
	if r.Plan == nil {
		return s.explainShortfall(err, out)
	}
	plan := r.Plan
	f := &Forecast{
		Kind: planner.KindOf(&plan.Plan), StepSeconds: plan.StepSeconds, ImageSeconds: float64(s.q.Steps) * plan.StepSeconds,
		LowSeconds: cmp.Or(plan.Band.Low, plan.StepSeconds), HighSeconds: cmp.Or(plan.Band.High, plan.StepSeconds),
		// Notes about the command's flags mean nothing in a page.
		Notes: slices.DeleteFunc(append([]string{}, plan.Notes...), func(note string) bool { return strings.Contains(note, "--") }),
	}
	var sources []placement.Source
	f.Memory, sources, out.Troubles = s.describeDevices(&plan.Plan)
	f.Measured, f.Basis = describeSources(sources)
	out.Fits, out.Plan, out.Forecast = true, r, f
	out.Headline = fmt.Sprintf("It fits. One %s of %s takes about %s, without loading, text encoder and VAE.", s.noun(), count(s.q.Steps, "step"), planner.FormatDuration(f.ImageSeconds))
	if out.Comparison, err = q.CompareWithComfyUI(); out.Comparison != nil {
		out.Headline = fmt.Sprintf("It fits. One %s of %s takes about %s. %s", s.noun(), count(s.q.Steps, "step"), planner.FormatDuration(out.Comparison.Distorch.ImageSeconds), describeComparison(out.Comparison))
	}
	return err
}

// describeDevices returns the memory of each device that computes, the sources of the rates that the plan uses, and a
// warning if weights are read from disk in every step.
func (s *scenario) describeDevices(plan *placement.Plan) (rows []DeviceMemory, sources []placement.Source, troubles []Trouble) {
	var onDisk []string
	isDistributed := len(planner.Nodes(plan)) > 1
	add := func(node, device string, peak placement.Bytes, tiers []placement.Tier) {
		n := s.hardware.node(node)
		if n == nil {
			return
		}
		row := DeviceMemory{Machine: node, Device: device, Name: device, Used: int64(peak)}
		if i := slices.IndexFunc(n.Devices, func(d placement.Device) bool { return d.ID == device }); i >= 0 {
			row.Name, row.Total = deviceLabel(n.Devices[i]), int64(n.Devices[i].Allocatable)
			sources = append(sources, n.Devices[i].Source)
		}
		if isDistributed {
			sources = append(sources, n.Link.Source)
		}
		for _, t := range tiers {
			if t.Kind != placement.TierDevice {
				row.Offloaded += int64(t.Bytes)
			}
			if t.Kind == placement.TierDisk && t.Bytes > 0 && !slices.Contains(onDisk, node) {
				onDisk = append(onDisk, node)
			}
		}
		rows = append(rows, row)
	}
	for _, stage := range plan.Stages {
		for _, m := range stage.Members {
			add(m.Name, m.Device, m.Peak, m.Tiers)
		}
		for i := 0; len(stage.Members) == 0 && i < len(stage.Devices); i++ {
			node, device := stage.Name, stage.Devices[i]
			if at := strings.LastIndexByte(device, '/'); at >= 0 && len(stage.Island) > 0 {
				node, device = device[:at], device[at+1:]
			}
			add(node, device, stage.Peak, stage.Tiers)
		}
	}
	troubles = []Trouble{}
	if len(onDisk) > 0 {
		troubles = append(troubles, Trouble{
			"warning", fmt.Sprintf("Every step reads weights from disk on %s, because GPU memory and RAM are too small for them.", planner.ListNames(onDisk)),
			"Add RAM, or choose a smaller format of the model.",
		})
	}
	return append([]DeviceMemory{}, rows...), sources, troubles
}

// describeSources reports whether all rates were measured, and states their origin.
func describeSources(sources []placement.Source) (isMeasured bool, basis string) {
	measured := 0
	for _, source := range sources {
		if source == placement.SourceMeasured {
			measured++
		}
	}
	switch {
	case measured > 0 && measured == len(sources):
		return true, "Based on rates that were measured on these machines."
	case measured > 0:
		return false, "Based partly on measured rates and partly on specifications."
	}
	return false, "Based on specifications, not on measurements of these machines."
}

// explainShortfall answers for a model that does not fit, with the reason that the planner gave.
func (s *scenario) explainShortfall(reason error, out *Answer) (err error) {
	trouble := Trouble{"error", reason.Error(), "Choose a smaller model or size, or add a GPU with more memory."}
	out.Headline = doesNotFit
	if e, ok := errors.AsType[*placement.InfeasibleError](reason); ok {
		out.Shortfall = &Shortfall{Weights: int64(e.Needs), Offered: int64(e.Total), Short: int64(e.Short), Machine: e.ShortNode}
		switch {
		case len(e.Offers) == 0: // the planner's text says why no machine can be used
		case e.Total == 0:
			trouble.What = "No device has enough working memory for this size, even without any weights."
		case e.Total < e.Needs:
			trouble.What = fmt.Sprintf("The weights take %.1f GiB, and the machines have %.1f GiB for them.", float64(e.Needs)/gib, float64(e.Total)/gib)
		}
		if e.Short > 0 && e.ShortNode != "" {
			out.Headline = fmt.Sprintf("The model does not fit: %s needs %.1f GiB more memory.", e.ShortNode, max(0.1, float64(e.Short)/gib))
		}
	}
	if out.Options, err = s.findFixes(); len(out.Options) > 0 {
		trouble.Fix = "The smallest change that fits: " + out.Options[0].Title + "."
	}
	out.Troubles = append(out.Troubles, trouble)
	return err
}

// kindComfyUI is the row for ComfyUI without distorch.
const kindComfyUI planner.Kind = "comfyui"

// describeKind returns the title of a kind of plan, and a line on how it works.
func describeKind(kind planner.Kind, noun string) (title, detail string) {
	text := map[planner.Kind][2]string{
		kindComfyUI:          {"ComfyUI alone", "Without distorch, on the fastest GPU of its machine"},
		planner.KindOneHost:  {"One machine", "Weights that do not fit on the GPU are streamed"},
		planner.KindLayers:   {"Split the layers", "Pipeline parallelism: adds memory, but the GPUs take turns"},
		planner.KindTokens:   {"Split the tokens", "Sequence parallelism: each GPU computes a part of the " + noun},
		planner.KindTensor:   {"Split the weights", "Tensor parallelism: each GPU computes a part of every layer"},
		planner.KindReplicas: {"A copy on each", "Replicas: run the negative prompt or the next " + noun + " in parallel"},
		planner.KindMixed:    {"A combination", "Several kinds of split together"},
	}[kind]
	return text[0], text[1]
}

// describeComparison returns the verdict, and the loaders to keep for it.
func describeComparison(c *workflow.Comparison) string {
	if advice := c.Advice(); advice != "" {
		return c.Text + " Keep " + advice + "."
	}
	return c.Text
}

// compareAtChosenPrecision returns the comparison with ComfyUI alone at the question's precision. The
// command's comparison has that precision already, unless it is exact.
func (s *scenario) compareAtChosenPrecision(ofCommand *workflow.Comparison) (*workflow.Comparison, error) {
	q := s.question()
	if q.LoaderPrecision != kernels.Exact {
		return ofCommand, nil
	}
	q.Verdict = true
	return q.CompareWithComfyUI()
}

// answerSplits compares the best plan of each kind with ComfyUI alone.
func answerSplits(s *scenario, out *Answer) error {
	q := s.question()
	q.Verdict, q.LoaderPrecision = true, "" // as in the command, whose JSON out.Plan must equal
	r, err := planner.Answer(q)
	if r == nil {
		return err
	}
	if r.Verdict == nil {
		out.Headline = doesNotFit
		return nil
	}
	v, steps := r.Verdict, float64(s.q.Steps)
	out.Fits, out.Plan, out.Headline = true, r, strings.TrimSpace(v.Text+" "+v.Caveat)
	if out.Comparison, err = s.compareAtChosenPrecision(v.Comparison); err != nil {
		return err
	}
	if out.Comparison != nil {
		out.Headline = strings.TrimSpace(describeComparison(out.Comparison) + " " + v.Caveat)
	}
	rows := slices.Clone(v.Kinds)
	if v.Kind == planner.KindMixed {
		rows = append(rows, planner.KindPlan{Kind: v.Kind, Fits: true, Times: v.Times, Nodes: v.Nodes})
	}
	if c := out.Comparison; c != nil {
		alone := planner.KindPlan{Kind: kindComfyUI, Reason: c.Node + " has no GPU with enough memory"}
		if c.IsAloneUnknown {
			alone.Reason = "there is no forecast for ComfyUI on " + c.Node
		}
		if c.Alone != nil {
			step := c.Alone.StepsSeconds / steps
			alone = planner.KindPlan{Kind: kindComfyUI, Fits: true, Times: planner.Times{StepSeconds: step, QueueStepSeconds: step}, Nodes: []string{c.Node}}
		}
		rows = slices.Insert(rows, 0, alone)
	}
	for _, k := range rows {
		split := Split{
			Kind: k.Kind, Fits: k.Fits, Best: k.Kind == v.Kind, Machines: append([]string{}, k.Nodes...),
			StepSeconds: k.StepSeconds, ImageSeconds: steps * k.StepSeconds, QueueStepSeconds: k.QueueStepSeconds, QueueImageSeconds: steps * k.QueueStepSeconds,
		}
		if split.Title, split.Detail = describeKind(k.Kind, s.noun()); !k.Fits {
			reason, _, _ := strings.Cut(k.Reason, " (") // the rest names kernels and devices
			split.Detail = capitalise(reason)
		}
		out.Splits = append(out.Splits, split)
	}
	return nil
}
