// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package numerics describes in one sentence whether a run's output is bit-identical to that of a
// single device, and at which step that changed. A numerics class names a way of computing: equal
// classes give bit-identical output.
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

// History tracks the numerics classes of a run's completed forwards. The zero value is a run without any.
type History struct {
	latest  map[uint32]forwardRecord // the latest forward of each guidance branch
	changed string
}

// forwardRecord describes how a forward was computed.
type forwardRecord struct {
	plan    *pb.Plan
	classes []string // the numerics class of each block
	without []string // names of the nodes that are members of a parallel stage, but did not take part
}

// Answer identifies a completed forward and the pipeline that computed it.
type Answer struct {
	Step, Branch uint32 // counted from 0
	Plan         *pb.Plan
	Pipeline     int               // index of the pipeline in Plan
	Stages       []*pb.StageTiming // of that pipeline; they list the members that did not take part
}

// maxBranches limits the guidance branches that a History tracks.
const maxBranches = 16

// Begun reports whether the run has a completed forward.
func (h *History) Begun() bool { return len(h.latest) > 0 }

// Changed returns the sentence about the run's latest change of numerics, or "" if there was none.
func (h *History) Changed() string { return h.changed }

// Answered records a completed forward and returns the sentence about the run's numerics. The
// sentence counts steps from 1.
func (h *History) Answered(a Answer) string {
	p := a.Plan
	own := stages(p, a.Pipeline)
	was, ok := h.latest[a.Branch]
	if !ok { // compare with the plan, whose sentence assumes that all members take part
		was = forwardRecord{p, classes(own, nil), nil}
	}
	now := forwardRecord{p, classes(own, a.Stages), absent(own, a.Stages)}
	if c := difference(a.Step+1, was, now); c != "" {
		h.changed = c
	}
	if h.latest == nil || len(h.latest) >= maxBranches {
		h.latest = map[uint32]forwardRecord{}
	}
	h.latest[a.Branch] = now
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

// stages returns the stages of one pipeline of a plan.
func stages(p *pb.Plan, pipeline int) (out []*pb.Stage) {
	for _, s := range p.GetStages() {
		if int(s.GetPipeline()) == pipeline {
			out = append(out, s)
		}
	}
	return out
}

// classes returns the numerics class of each block of a pipeline, as computed according to timings.
// For stages without a timing, it returns the planned class.
func classes(stages []*pb.Stage, timings []*pb.StageTiming) []string {
	var out []string
	for i, s := range stages {
		var without []uint32
		if i < len(timings) {
			without = timings[i].GetWithout()
		}
		class := classWithShares(s, without)
		for range s.GetBlocks() {
			out = append(out, class)
		}
	}
	return out
}

// absent returns the names of the nodes that are members of a stage, but did not take part in it.
func absent(stages []*pb.Stage, timings []*pb.StageTiming) (names []string) {
	for i, t := range timings[:min(len(timings), len(stages))] {
		for _, k := range t.GetWithout() {
			if m := stages[i].GetMembers(); int(k) < len(m) && !slices.Contains(names, m[k].GetNodeName()) {
				names = append(names, m[k].GetNodeName())
			}
		}
	}
	return names
}

// Shared returns a stage's numerics class when the members with the indices in without are absent.
// If the output depends on how many rows are computed at a time, it also depends on which members
// are present.
func Shared(s *pb.Stage, without []uint32) string {
	class := s.GetNumericsClass()
	if !placement.IsSeqParallelClass(class) || len(without) == 0 {
		return class
	}
	var all, present []string
	for i, m := range s.GetMembers() {
		all = append(all, m.GetDeviceClass())
		if !slices.Contains(without, uint32(i)) {
			present = append(present, m.GetDeviceClass())
		}
	}
	return strings.Replace(class, placement.SeqParallelClass(all, false), placement.SeqParallelClass(present, len(present) == 1), 1)
}

// Last returns the numerics class of a stage's last forward, given its members' statistics. Before
// the first forward, it returns the planned class.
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

// classWithShares is like Shared, and appends the members' shares if the output depends on them too.
func classWithShares(s *pb.Stage, without []uint32) string {
	class := Shared(s, without)
	if !placement.IsSeqParallelClass(class) && !placement.IsShardClass(class) {
		return class
	}
	present := slices.Clone(s.GetMembers())
	for _, k := range without {
		if int(k) < len(present) {
			present[k] = nil
		}
	}
	present = slices.DeleteFunc(present, func(m *pb.Member) bool { return m == nil })
	class += " at " + ratio(present, (*pb.Member).GetShare)
	if by := placement.Exchange(s.GetExchange()); by == placement.ExchangeHeads || by == placement.ExchangeShards {
		class += ", heads " + ratio(present, (*pb.Member).GetHeads)
	}
	return class
}

// ratio formats a value of each member as percentages, such as "60:40".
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

// difference returns the sentence about a change between two forwards, or "". It names the blocks
// whose class changed and the nodes that were lost or absent. If no class changed, it reports a
// change of the model's graph or file.
func difference(step uint32, before, after forwardRecord) string {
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

// Class returns the numerics class of a plan's pipeline. Pipelines of equal class give
// bit-identical output. If all blocks have the same engine class, that is the result. If the
// pipelines of a pair differ in class, the result names them all and branches is their number,
// because each guidance branch runs on its own pipeline. Otherwise branches is 0. timings lists the
// members that did not take part in the pipeline's stages. nil means that all took part.
func Class(p *pb.Plan, pipeline int, timings []*pb.StageTiming) (class string, branches int) {
	of := func(n int) string {
		if n != pipeline {
			return joined(classes(stages(p, n), nil))
		}
		return joined(classes(stages(p, n), timings))
	}
	own := of(pipeline)
	if p.GetObjective() != string(placement.ObjectivePair) || isOnDemand(p, pipeline) {
		return own, 0
	}
	var all []string
	differs := false
	for n := 0; len(stages(p, n)) > 0 && !isOnDemand(p, n); n++ {
		all = append(all, of(n))
		differs = differs || all[n] != own
	}
	if !differs {
		return own, 0
	}
	return strings.Join(all, " | "), len(all)
}

// joined combines the classes of blocks into one name. It returns their common class, or else a
// run-length encoding such as "a x19 b x38".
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
