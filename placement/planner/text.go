// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// sentence states the outcome in plain words.
func (v *Verdict) sentence(machines []machine) string {
	noun := v.Request.noun()
	var others []string
	for _, m := range machines[min(1, len(machines)):] {
		others = append(others, m.name)
	}
	switch v.Outcome {
	case OutcomeNeedsSeveral:
		return fmt.Sprintf("The model does not fit on one machine. It runs on %s.", ListNames(v.Nodes))
	case OutcomeOneMachine:
		return fmt.Sprintf("%s is the only usable PC, so there is nothing to compare.", v.Baseline.Name)
	case OutcomeSlower:
		return fmt.Sprintf("With these options one %s is %s on %s alone.", noun, workflow.CompareSpeed(v.Speedup, true), v.Baseline.Name)
	case OutcomeFaster:
		return v.fasterSentence(others)
	}
	verb := "do"
	if len(others) == 1 {
		verb = "does"
	}
	if v.Outcome == OutcomeQueueOnly {
		return fmt.Sprintf("%s %s not speed up one %s; a queue is %s on %s alone.", ListNames(others), verb, noun, workflow.CompareSpeed(v.QueueSpeedup, true), v.Baseline.Name)
	}
	return fmt.Sprintf("%s %s not speed up one %s or a queue; %s alone is as fast.", ListNames(others), verb, noun, v.Baseline.Name)
}

// fasterSentence states a gain for one image. The others are all machines but the baseline.
func (v *Verdict) fasterSentence(others []string) string {
	subject := ListNames(v.Nodes) + " together make"
	if len(v.Nodes) == 1 {
		subject = "The GPUs of " + v.Nodes[0] + " make"
	}
	text := fmt.Sprintf("%s one %s %s %s alone; a queue is %s.", subject, v.Request.noun(), workflow.CompareSpeed(v.Speedup, true), v.Baseline.Name, workflow.CompareSpeed(v.QueueSpeedup, false))
	idle := slices.DeleteFunc(others, func(name string) bool { return len(v.Nodes) == 1 || slices.Contains(v.Nodes, name) })
	if len(idle) > 0 {
		text += fmt.Sprintf(" One %s does not use %s.", v.Request.noun(), ListNames(idle))
	}
	return text
}

// sentence states the effect of a change in plain words.
func (c Change) sentence(r Request) string {
	if !c.Fits {
		return "the model does not fit."
	}
	return fmt.Sprintf("one %s is %s (%s, %s); a queue is %s.", r.noun(), workflow.CompareSpeed(c.Speedup, false), placement.PerStep(c.StepSeconds), FormatDuration(c.ImageSeconds), workflow.CompareSpeed(c.QueueSpeedup, false))
}

// describeChange states the effect of a change on a whole image and on the queue of one ComfyUI. Without a comparison,
// it states the effect on the steps.
func (v *Verdict) describeChange(c Change) string {
	if v.Comparison == nil || c.Comparison == nil {
		return c.Text
	}
	before, after := v.Comparison.Distorch, c.Comparison.Distorch
	return fmt.Sprintf("one %s is %s now (%s), and %s is %s.", v.Request.noun(), workflow.CompareSpeed(before.ImageSeconds/after.ImageSeconds, true),
		FormatDuration(after.ImageSeconds), c.Comparison.DescribeQueue(), workflow.CompareSpeed(before.QueueImageSeconds/after.QueueImageSeconds, false))
}

// ListNames joins up to four names, or three and the number of the others.
func ListNames(names []string) string {
	const maxNamed = 4
	if len(names) > maxNamed {
		names = append(slices.Clone(names[:maxNamed-1]), fmt.Sprintf("%d more", len(names)-maxNamed+1))
	}
	if len(names) < 2 {
		return strings.Join(names, "")
	}
	return strings.Join(names[:len(names)-1], ", ") + " and " + names[len(names)-1]
}

// FormatDuration shows seconds, in minutes from 100 s on.
func FormatDuration(seconds float64) string {
	if seconds >= 99.95*60 {
		return fmt.Sprintf("%.1f h", seconds/3600)
	}
	if seconds >= 99.95 {
		return fmt.Sprintf("%.1f min", seconds/60)
	}
	return placement.Seconds(seconds)
}

func (r Request) noun() string {
	if r.Frames > 1 {
		return "video"
	}
	return "image"
}

// String is, for example, "832x480, 81 frames, 20 steps, with guidance (CFG above 1)".
func (r Request) String() string {
	parts := []string{fmt.Sprintf("%dx%d", r.Width, r.Height)}
	if r.Width == 0 && r.Height == 0 {
		parts[0] = "the recorded size"
	}
	count := func(n int64, noun string) {
		if n != 1 {
			noun += "s"
		}
		parts = append(parts, fmt.Sprintf("%d %s", n, noun))
	}
	if r.Frames > 1 {
		count(r.Frames, "frame")
	}
	if r.References > 0 {
		count(int64(r.References), "reference image")
	}
	count(int64(r.Steps), "step")
	if r.Guidance {
		return strings.Join(parts, ", ") + ", with guidance (CFG above 1)"
	}
	return strings.Join(parts, ", ") + ", without guidance (CFG 1)"
}

// Lines returns the verdict for a terminal: the outcome, the effect of each change and the request. Without a
// comparison with ComfyUI, the forecast follows.
func (v *Verdict) Lines() []string {
	lines := []string{"Verdict:  " + v.Text}
	if c := v.Comparison; c != nil {
		if lines[0] = "Verdict:  " + c.Text; c.Advice() != "" {
			lines = append(lines, "Keep:     "+c.Advice())
		}
	}
	for _, c := range v.WhatIf {
		lines = append(lines, fmt.Sprintf("What if:  %s: %s", c.Change, v.describeChange(c)))
	}
	if v.Outcome == OutcomeOneMachine && len(v.WhatIf) == 0 {
		lines = append(lines, "Try:      --what-if 'add node new: rtx4090,ram=64GB,nic=2.5gbps' for the gain from a second PC")
	}
	lines = append(lines, "Request:  "+v.Request.String())
	if v.Outcome == OutcomeDoesNotFit || v.Comparison != nil {
		return lines
	}
	return append(lines, v.ForecastLines()...)
}

// OptionLines describes the methods that are faster than the exact plan. The verdict must have a comparison.
func (v *Verdict) OptionLines() (lines []string) {
	const indent = "          "
	for _, a := range v.Comparison.Approximations {
		lines = append(lines, "Option:   "+a.Text, indent+a.Enable, indent+a.Compare)
	}
	return lines
}

// ForecastLines returns the forecast for the steps alone, with the diffusion model on the cluster.
func (v *Verdict) ForecastLines() []string {
	step := placement.PerStep(v.StepSeconds)
	if v.StepSeconds < 1 { // ComfyUI shows fast steps as a rate
		step += fmt.Sprintf(" = %.2f it/s", 1/v.StepSeconds)
	}
	if v.Band.High > v.Band.Low && v.Band.Low > 0 {
		step += fmt.Sprintf(" (expect %s to %s)", placement.Seconds(v.Band.Low), placement.Seconds(v.Band.High))
	}
	lines := []string{fmt.Sprintf("Forecast: %s; %s per %s, without loading, text encoder and VAE", step, FormatDuration(v.ImageSeconds), v.Request.noun())}
	reached, queued, setup := v.ImageSeconds, float64(v.Request.Steps)*v.QueueStepSeconds, "given several at once"
	if v.Comparison != nil {
		reached, setup = min(reached, v.Comparison.Distorch.QueueImageSeconds), "shared by several ComfyUIs"
	} else if v.ComfyUIAlone != nil {
		lines = append(lines, "ComfyUI:  alone, "+v.ComfyUIAlone.String())
	}
	const worthRedeploying = 1.1
	if reached/queued >= worthRedeploying {
		lines = append(lines, fmt.Sprintf("Queue:    %s per %s, if deployed with --objective throughput and %s", FormatDuration(queued), v.Request.noun(), setup))
	}
	if v.Caveat != "" {
		lines = append(lines, "Caveat:   "+v.Caveat)
	}
	return lines
}

// KindTable returns the best plan of each kind as the cells of a table. It has no rows for a single machine.
func (v *Verdict) KindTable() (header []string, rows [][]string) {
	if v.Outcome == OutcomeOneMachine || v.Outcome == OutcomeDoesNotFit {
		return nil, nil
	}
	factor := func(speedup float64) string {
		if speedup == 0 {
			return ""
		}
		return fmt.Sprintf("%.2fx", speedup)
	}
	add := func(name string, t Times, nodes []string, chosen bool) {
		on := ListNames(nodes)
		if chosen {
			on += " (chosen)"
		}
		rows = append(rows, []string{name, placement.PerStep(t.StepSeconds), FormatDuration(t.ImageSeconds), factor(t.Speedup), factor(t.QueueSpeedup), on})
	}
	for _, k := range v.Kinds {
		name := strings.ReplaceAll(string(k.Kind), "_", " ")
		if k.Kind == KindOneHost && v.Baseline != nil && !slices.Contains(k.Nodes, v.Baseline.Name) {
			add("one GPU", v.Baseline.Times, []string{v.Baseline.Name}, false)
		}
		if k.Fits {
			add(name, k.Times, k.Nodes, k.Kind == v.Kind && k.StepSeconds*minGain > v.StepSeconds)
		} else {
			rows = append(rows, []string{name, "", "", "", "", k.Reason})
		}
	}
	if v.Kind == KindMixed {
		add(string(KindMixed), v.Times, v.Nodes, true)
	}
	return []string{"PLAN", "STEP", strings.ToUpper(v.Request.noun()), "SPEED", "QUEUE", "ON"}, rows
}

// ComparisonTable returns the comparison with ComfyUI alone as the cells of a table. The verdict must have one.
func (v *Verdict) ComparisonTable() (header []string, rows [][]string) {
	return v.Comparison.Table(v.Request.noun(), FormatDuration)
}
