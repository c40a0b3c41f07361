// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package numerics describes in one sentence whether a run's output is bit-identical to that of a
// single device, and at which step that changed.
//
// The endpoint and the commands import it. It is pure.
package numerics

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// History is what the numerics sentence says of a run. The zero value is that of one
// without answers.
type History struct {
	flown   map[uint32]flight // the newest answer of each branch
	changed string
}

// flight is where an answer came from.
type flight struct {
	plan    *pb.Plan
	classes []string // by block
	without []string // names of nodes that share a stage of the plan, and had no part
}

// Answer is where a forward was answered.
type Answer struct {
	Step, Branch uint32 // from 0
	Plan         *pb.Plan
	Pipeline     int               // of the plan
	Stages       []*pb.StageTiming // of that one: who had no part in them
}

// maxBranches bounds those that a run is remembered by.
const maxBranches = 16

// Begun says whether the run has an answer.
func (h *History) Begun() bool { return len(h.flown) > 0 }

// Changed is the sentence where the numerics have changed in the run; empty where they have not.
func (h *History) Changed() string { return h.changed }

// Answered is the sentence about the run after an answer. It counts steps from 1, as people
// do.
func (h *History) Answered(a Answer) string {
	p := a.Plan
	own := stages(p, a.Pipeline)
	was, ok := h.flown[a.Branch]
	if !ok { // the plan's own sentence holds, if everybody had a part
		was = flight{p, classes(own, nil), nil}
	}
	now := flight{p, classes(own, a.Stages), absent(own, a.Stages)}
	if c := difference(a.Step+1, was, now); c != "" {
		h.changed = c
	}
	if h.flown == nil || len(h.flown) >= maxBranches {
		h.flown = map[uint32]flight{}
	}
	h.flown[a.Branch] = now
	if h.changed == "" && IsOtherClass(p, a.Pipeline) {
		return fmt.Sprintf("equals one device (%s)", strings.Replace(joined(now.classes), "/"+p.GetDtype(), "", 1))
	}
	return cmp.Or(h.changed, p.GetNumerics())
}

// isOnDemand reports whether a pipeline of a plan is an on-demand replica.
func isOnDemand(p *pb.Plan, pipeline int) bool {
	return slices.ContainsFunc(stages(p, pipeline), (*pb.Stage).GetOnDemand)
}

// IsOtherClass reports whether a pipeline is an on-demand replica whose output is not bit-identical
// to that of the plan's first pipeline.
func IsOtherClass(p *pb.Plan, pipeline int) bool {
	if !isOnDemand(p, pipeline) {
		return false
	}
	own, _ := Class(p, pipeline, nil)
	first, _ := Class(p, 0, nil)
	return own != first
}

// stages are those of a pipeline of a plan.
func stages(p *pb.Plan, pipeline int) (out []*pb.Stage) {
	for _, s := range p.GetStages() {
		if int(s.GetPipeline()) == pipeline {
			out = append(out, s)
		}
	}
	return out
}

// classes are those of a pipeline's blocks, as these stages were computed; without any, as
// they were planned.
func classes(stages []*pb.Stage, flown []*pb.StageTiming) []string {
	var out []string
	for i, s := range stages {
		var without []uint32
		if i < len(flown) {
			without = flown[i].GetWithout()
		}
		class := exactly(s, without)
		for range s.GetBlocks() {
			out = append(out, class)
		}
	}
	return out
}

// absent names the nodes that had no part in stages which they share.
func absent(stages []*pb.Stage, flown []*pb.StageTiming) (names []string) {
	for i, t := range flown[:min(len(flown), len(stages))] {
		for _, k := range t.GetWithout() {
			if m := stages[i].GetMembers(); int(k) < len(m) && !slices.Contains(names, m[k].GetNodeName()) {
				names = append(names, m[k].GetNodeName())
			}
		}
	}
	return names
}

// Shared is the class of what a stage computes without some of its members, by their numbers:
// where bits depend on how many rows are computed at a time, they depend on who is there.
func Shared(s *pb.Stage, without []uint32) string {
	class := s.GetNumericsClass()
	if !placement.SharedRows(class) || len(without) == 0 {
		return class
	}
	var all, there []string
	for i, m := range s.GetMembers() {
		all = append(all, m.GetDeviceClass())
		if !slices.Contains(without, uint32(i)) {
			there = append(there, m.GetDeviceClass())
		}
	}
	return strings.Replace(class, placement.SharedClass(all, false), placement.SharedClass(there, len(there) == 1), 1)
}

// Last is the class of a stage's last forward, by what its members did in it; before the first
// one, that of the plan.
func Last(s *pb.Stage, members []*pb.MemberStats) string {
	var without []uint32
	for i, m := range members {
		if m.GetShare() == 0 {
			without = append(without, uint32(i))
		}
	}
	if len(without) == len(members) {
		return s.GetNumericsClass()
	}
	return Shared(s, without)
}

// exactly is Shared with members' shares, where the bits depend on these, too.
func exactly(s *pb.Stage, without []uint32) string {
	class := Shared(s, without)
	if !placement.SharedRows(class) {
		return class
	}
	there := slices.Clone(s.GetMembers())
	for _, k := range without {
		if int(k) < len(there) {
			there[k] = nil
		}
	}
	there = slices.DeleteFunc(there, func(m *pb.Member) bool { return m == nil })
	class += " at " + ratio(there, (*pb.Member).GetShare)
	if s.GetExchange() == string(placement.ExchangeHeads) {
		class += ", heads " + ratio(there, (*pb.Member).GetHeads)
	}
	return class
}

// ratio is "60:40".
func ratio(members []*pb.Member, of func(*pb.Member) float64) string {
	sum := 0.0
	for _, m := range members {
		sum += of(m)
	}
	parts := make([]string, len(members))
	for i, m := range members {
		parts[i] = fmt.Sprintf("%.4g", 100*of(m)/max(sum, math.SmallestNonzeroFloat64))
	}
	return strings.Join(parts, ":")
}

// difference says which blocks have another class than before and which nodes
// the plan has lost, or that the model's graph or file is another one.
func difference(step uint32, before, after flight) string {
	first, last := -1, -1
	now, p := after.classes, after.plan
	for i := range min(len(now), len(before.classes)) {
		if now[i] != before.classes[i] {
			if first < 0 {
				first = i
			}
			last = i
		}
	}
	was, is := before.plan.GetContent(), p.GetContent()
	switch {
	case first >= 0:
	// A recorded model's graph is its block table, which grows during a run without changing any result.
	case p.GetRecorded() == nil && before.plan.GetGraph() != p.GetGraph() && before.plan.GetGraph() != "" && p.GetGraph() != "":
		return fmt.Sprintf("changed at step %d (the graph of %s was corrected)", step, p.GetModelName())
	case was == is || was == "":
		return ""
	case is == "":
		return fmt.Sprintf("changed at step %d if the file of %s holds something else than before, which is not known yet", step, p.GetModelName())
	default:
		return fmt.Sprintf("changed at step %d (the file of %s holds something else than before)", step, p.GetModelName())
	}
	var text strings.Builder
	fmt.Fprintf(&text, "changed at step %d (%s → %s, blocks %d-%d", step, before.classes[first], now[first], first, last)
	for _, s := range before.plan.GetStages() {
		if !slices.ContainsFunc(p.GetStages(), func(t *pb.Stage) bool { return t.GetNode() == s.GetNode() }) {
			fmt.Fprintf(&text, ", node %s lost", s.GetNodeName())
		}
	}
	if len(after.without) > 0 {
		fmt.Fprintf(&text, ", without node %s", strings.Join(after.without, ", "))
	}
	text.WriteString(")")
	return text.String()
}

// Class names the numerics of a pipeline of a plan: two of one class give equal bits. It is
// the class of the engine where there is one. Where the pipelines of a pair compute other
// bits than each other, it names them all, and branches is how many there are: each branch
// of a run has its own. flown says who had no part in the pipeline's stages; nil: all have.
func Class(p *pb.Plan, pipeline int, flown []*pb.StageTiming) (class string, branches int) {
	of := func(n int) string {
		if n != pipeline {
			return joined(classes(stages(p, n), nil))
		}
		return joined(classes(stages(p, n), flown))
	}
	own := of(pipeline)
	if p.GetObjective() != string(placement.ObjectivePair) || isOnDemand(p, pipeline) {
		return own, 0
	}
	var all []string
	unlike := false
	for n := 0; len(stages(p, n)) > 0 && !isOnDemand(p, n); n++ {
		all = append(all, of(n))
		unlike = unlike || all[n] != own
	}
	if !unlike {
		return own, 0
	}
	return strings.Join(all, " | "), len(all)
}

// joined is one class for those the classes of blocks.
func joined(all []string) string {
	var text strings.Builder
	for at := 0; at < len(all); {
		n := 1
		for at+n < len(all) && all[at+n] == all[at] {
			n++
		}
		if n == len(all) {
			return all[0]
		}
		fmt.Fprintf(&text, "%s x%d ", all[at], n)
		at += n
	}
	return strings.TrimSpace(text.String())
}
