// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// PerStep formats seconds per step with three digits: "1.24 s/it".
func PerStep(s float64) string { return Seconds(s) + "/it" }

// Seconds formats a time with three digits: "1.24 s", "38.1 ms".
func Seconds(s float64) string {
	switch {
	case s >= 99.95:
		return fmt.Sprintf("%.0f s", s)
	case s >= 9.995:
		return fmt.Sprintf("%.1f s", s)
	case s >= 0.9995:
		return fmt.Sprintf("%.2f s", s)
	case s >= 0.9995e-3:
		return fmt.Sprintf("%.3g ms", s*1e3)
	case s > 0:
		return fmt.Sprintf("%.3g µs", s*1e6)
	default:
		return "0 s"
	}
}

// Explain renders the plan for users: stages, forecast, certificate, the effect of losing each node, and the
// unused nodes with their reasons.
func (p *Plan) Explain() string {
	var b strings.Builder
	b.WriteString(p.Summary())
	for _, line := range p.lossLines() {
		fmt.Fprintf(&b, "if %s\n", line)
	}
	for _, line := range p.unusedLines() {
		fmt.Fprintf(&b, "not used: %s\n", line)
	}
	for _, n := range p.Notes {
		fmt.Fprintf(&b, "note: %s\n", n)
	}
	return b.String()
}

// Summary renders the stages, the forecast, the certificate and the one-node baseline.
func (p *Plan) Summary() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s: %s on %s, %s\n", p.Label, PerStep(p.StepSeconds), p.Extent(), p.CertificateText())
	if p.Band.High > p.Band.Low && p.Band.Low > 0 {
		fmt.Fprintf(&b, "between %s and %s, given the uncertainty of the hardware figures\n", PerStep(p.Band.Low), PerStep(p.Band.High))
	}
	b.WriteString(p.StageTable())
	fmt.Fprintf(&b, "step: compute %s, dequantising and streaming %s, transfers %s, waiting %s\n", Seconds(p.Parts.Compute), Seconds(p.Parts.Streaming), Seconds(p.Parts.Hops), Seconds(p.Parts.Waiting))
	if len(p.Pipelines) > 1 {
		for i, alike := range p.equivalentPipelines() {
			if len(alike) > 0 {
				fmt.Fprintf(&b, "pipeline %s: %s\n", PipelineName(i), p.Pipelines[i].describe())
			}
			if len(alike) > 1 {
				fmt.Fprintf(&b, "  and %s like it: %s\n", plaintext.Count(len(alike)-1, "pipeline"), p.describePipelines(alike[1:]))
			}
		}
	} else if p.Pair.StepSeconds > 0 && (p.Objective == "" || p.Objective == string(ObjectiveLatency)) {
		fmt.Fprintf(&b, "with CFG (two overlapping model calls): %s, limited by %s (%s)\n", PerStep(p.Pair.StepSeconds), p.Pair.Where, Seconds(p.Pair.Bottleneck))
	}
	if p.LoadSeconds > 0 {
		fmt.Fprintf(&b, "load: %s (%s to %s)\n", Seconds(p.LoadSeconds), Seconds(p.Bands.Load.Low), Seconds(p.Bands.Load.High))
	}
	shared := p.sharedLines() // these lines also have the one-node baseline
	if len(shared) == 0 || !p.Single.Fits || len(p.Pipelines) > 1 {
		fmt.Fprintf(&b, "one host: %s\n", p.SingleText())
	}
	for _, line := range shared {
		b.WriteString(line + "\n")
	}
	return b.String()
}

// Extent returns a text such as "2 nodes" or "6 nodes in 3 pipelines".
func (p *Plan) Extent() string {
	seen := make(map[NodeID]bool, len(p.Stages))
	for _, id := range p.nodes() {
		seen[id] = true
	}
	text := plaintext.Count(len(seen), "node")
	if len(p.Pipelines) > 1 {
		text += fmt.Sprintf(" in %d pipelines", len(p.Pipelines))
	}
	return text
}

// PipelineName returns the name of pipeline i: A to Z, then 27, 28 and so on.
func PipelineName(i int) string {
	if i < 26 {
		return string(rune('A' + i))
	}
	return fmt.Sprint(i + 1)
}

func (r Pipeline) describe() string {
	text := fmt.Sprintf("a forward takes %s, one more every %s", Seconds(r.Forward), Seconds(r.Bottleneck))
	if r.Where != "" {
		text += " (" + r.Where + ")"
	}
	if r.Share > 0 {
		text += fmt.Sprintf("; %s of the batch in %s", plaintext.Count(r.Share, "request"), PerStep(r.StepSeconds))
	}
	return text
}

// StageTable renders the table of stages that Explain and Summary show.
func (p *Plan) StageTable() string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	header, rows := p.StageRows()
	for _, cells := range append([][]string{header}, rows...) {
		_, _ = w.Write([]byte("  " + strings.Join(cells, "\t") + "\n"))
	}
	_ = w.Flush()
	var out strings.Builder
	for line := range strings.Lines(b.String()) {
		out.WriteString(strings.TrimRight(line, " \n") + "\n") // a row with an empty last cell ends in padding
	}
	return out.String()
}

// StageRows returns the cells of [Plan.StageTable].
func (p *Plan) StageRows() (header []string, rows [][]string) {
	header = []string{"STAGE", "NODE", "DEVICES", "BLOCKS", "WEIGHTS", "PEAK", "USABLE", "COMPUTE", "STREAMING", "HOP"}
	alike := p.equivalentPipelines()
	for i, s := range p.Stages {
		name := fmt.Sprint(i)
		if len(p.Pipelines) > 1 {
			r := max(0, min(s.Pipeline, len(p.Pipelines)-1))
			if len(alike[r]) == 0 {
				continue
			}
			name = fmt.Sprintf("%s%d", PipelineName(r), i-p.Pipelines[r].First)
			if r >= 26 {
				name = fmt.Sprintf("%s.%d", PipelineName(r), i-p.Pipelines[r].First)
			}
		}
		span := s.Span()
		if len(s.Members) > 0 {
			span += ", " + s.Members[0].ShareText()
		}
		rows = append(rows, []string{name, s.Name, s.devices(), span, s.weights(), bytesize.Memory(s.Peak), bytesize.Memory(s.Available), Seconds(s.Compute), Seconds(s.DequantiseSeconds + s.Stall), Seconds(s.Hop)})
		for _, m := range s.Members[min(1, len(s.Members)):] {
			rows = append(rows, []string{"", m.Name, m.Device, m.ShareText(), m.stage().weights(), bytesize.Memory(m.Peak), bytesize.Memory(m.Available), Seconds(m.Compute), Seconds(m.DequantiseSeconds), ""})
		}
	}
	return header, rows
}

// manyPipelines is the number of pipelines from which those that differ only in their nodes are shown once.
const manyPipelines = 5

// equivalentPipelines returns, for each pipeline, itself and the later ones that differ only in their nodes. It
// returns nothing for a pipeline that equals an earlier one.
func (p *Plan) equivalentPipelines() [][]int {
	out := make([][]int, len(p.Pipelines))
	first := map[string]int{}
	for i, r := range p.Pipelines {
		key := fmt.Sprint(i)
		if len(p.Pipelines) >= manyPipelines {
			key = p.shapeOf(r)
		}
		at, ok := first[key]
		if !ok {
			at = i
			first[key] = i
		}
		out[at] = append(out[at], i)
	}
	return out
}

// shapeOf returns a key of everything that is shown of a pipeline, except its nodes.
func (p *Plan) shapeOf(r Pipeline) string {
	var b strings.Builder
	fmt.Fprint(&b, Seconds(r.Forward), Seconds(r.Bottleneck), r.Share, PerStep(r.StepSeconds))
	for _, s := range p.Stages[r.First : r.First+r.Stages] {
		fmt.Fprint(&b, "|", s.devices(), s.Span(), s.weights(), s.Peak, s.Available, Seconds(s.Compute), Seconds(s.DequantiseSeconds+s.Stall), Seconds(s.Hop))
	}
	return b.String()
}

// describePipelines returns a text such as "H on lab-08, I on lab-09 and lab-10, 3 more".
func (p *Plan) describePipelines(pipelines []int) string {
	return strings.Join(plaintext.First(pipelines, maxNamed, func(i int) string {
		var nodes []string
		r := p.Pipelines[i]
		for _, s := range p.Stages[r.First : r.First+r.Stages] {
			if !slices.Contains(nodes, s.Name) {
				nodes = append(nodes, s.Name)
			}
		}
		return fmt.Sprintf("%s on %s", PipelineName(i), strings.Join(nodes, " and "))
	}), ", ")
}

// lossLines returns one line per node or, with many nodes, one line per effect.
func (p *Plan) lossLines() []string {
	var lines, texts []string
	names := map[string][]string{}
	for _, l := range p.IfLost {
		text := l.String()
		if names[text] == nil {
			texts = append(texts, text)
		}
		names[text] = append(names[text], l.Name)
		lines = append(lines, fmt.Sprintf("%s is lost: %s", l.Name, text))
	}
	if len(lines) <= maxNamed {
		return lines
	}
	lines = lines[:0]
	for _, text := range texts {
		who := names[text]
		if len(who) == 1 {
			lines = append(lines, fmt.Sprintf("%s is lost: %s", who[0], text))
			continue
		}
		lines = append(lines, fmt.Sprintf("one of %s is lost: %s", plaintext.List(who, maxNamed), text))
	}
	return lines
}

// devices returns a text such as "cuda:0" or "cuda:0,cuda:1 as one".
func (s Stage) devices() string {
	switch {
	case len(s.Devices) == 0:
		return s.Device
	case s.Degree > 1 && len(s.Devices) > 4:
		return fmt.Sprintf("%s...%s, %d as one", s.Devices[0], s.Devices[len(s.Devices)-1], len(s.Devices))
	case s.Degree > 1:
		return strings.Join(s.Devices, ",") + " as one"
	default:
		return strings.Join(s.Devices, ",")
	}
}

// weights describes where the stage's blocks are stored: "resident", "14 resident, 5 in ram; 2 staging buffers".
func (s Stage) weights() string {
	var parts []string
	streamed := false
	for _, t := range s.Tiers {
		if t.Bytes == 0 && t.Blocks == 0 {
			continue
		}
		streamed = streamed || t.Kind != TierDevice
		parts = append(parts, fmt.Sprintf("%d %s", t.Blocks, t.place()))
	}
	text := "resident"
	if streamed {
		text = strings.Join(parts, ", ")
	}
	if s.Ring > 0 && streamed {
		text += "; " + plaintext.Count(s.Ring, "staging buffer")
	}
	if s.Slots > 0 {
		text += "; " + plaintext.Count(s.Slots, "slot")
	}
	return text
}

func (t Tier) place() string {
	switch t.Kind {
	case TierDevice:
		return "resident"
	case TierRAM:
		return "in ram"
	case TierDisk:
		return "on disk"
	case TierRemote:
		return "in ram of " + t.Where
	default:
		return "on " + t.Where
	}
}

// unusedLines returns one line per reason, in the order of each reason's first node.
func (p *Plan) unusedLines() []string {
	var reasons []Reason
	names := make(map[Reason][]string)
	for _, u := range p.Unused {
		if names[u.Reason] == nil {
			reasons = append(reasons, u.Reason)
		}
		names[u.Reason] = append(names[u.Reason], u.Name)
	}
	lines := make([]string, len(reasons))
	for i, r := range reasons {
		lines[i] = fmt.Sprintf("%s (%s)", plaintext.List(names[r], maxNamed), r)
	}
	return lines
}

// shownRuns is the largest number of runs for which [Stage.Span] shows the blocks of each run.
const shownRuns = 4

// Span describes the part of the model that the stage runs: "head 0-18 (19+0)".
func (s Stage) Span() string {
	text := fmt.Sprintf("%d-%d", s.First, s.First+s.Blocks-1)
	if s.Blocks == 1 {
		text = fmt.Sprint(s.First)
	}
	if n := len(s.Runs); n > 1 && n <= shownRuns {
		parts := make([]string, len(s.Runs))
		for i, n := range s.Runs {
			parts[i] = fmt.Sprint(n)
		}
		text += " (" + strings.Join(parts, "+") + ")"
	}
	if s.Head {
		text = "head " + text
	}
	if s.Tail {
		text += " tail"
	}
	return text
}

// CertificateText states how good the plan is: "optimal for the cost model", or its maximum distance from that.
func (p *Plan) CertificateText() string {
	switch {
	case p.ManuallyAllocated:
		return "as allocated by hand"
	case p.Forced:
		return "forced by pins"
	case p.Certificate.Optimal:
		return "optimal for the cost model"
	default:
		return fmt.Sprintf("at most %.2f%% from optimal (bound %s)", 100*p.Certificate.Gap, PerStep(p.Certificate.LowerBound))
	}
}

// oneHost reports whether all stages are on this node.
func (p *Plan) oneHost(id NodeID) bool {
	return !slices.ContainsFunc(p.nodes(), func(n NodeID) bool { return n != id })
}

// SingleText compares the plan with the best that one host can do.
func (p *Plan) SingleText() string {
	s := p.Single
	switch {
	case !s.Fits:
		return fmt.Sprintf("none can hold the model (%s of weights)", p.Weights)
	case p.oneHost(s.Node) && p.usesDevicesInParallel() && s.StepSeconds > p.StepSeconds*(1+1e-9):
		return fmt.Sprintf("this plan; in one pipeline, without sharing tokens, %s, %.2f times as long", PerStep(s.StepSeconds), s.StepSeconds/p.StepSeconds)
	case p.oneHost(s.Node) && s.StepSeconds >= p.StepSeconds*(1-1e-9) && p.SplitsRestricted:
		return "this plan; no allowed split is faster"
	case p.oneHost(s.Node) && s.StepSeconds >= p.StepSeconds*(1-1e-9):
		return "this plan; no split is faster"
	case s.StepSeconds < p.StepSeconds:
		return fmt.Sprintf("%s alone is faster: %s, %.2f times as fast", s.Name, PerStep(s.StepSeconds), p.StepSeconds/s.StepSeconds)
	default:
		return fmt.Sprintf("%s alone takes %s, %.2f times as long", s.Name, PerStep(s.StepSeconds), s.StepSeconds/p.StepSeconds)
	}
}
