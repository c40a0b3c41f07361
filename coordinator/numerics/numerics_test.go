// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package numerics_test

import (
	"testing"

	"github.com/distorch/distorch/coordinator/numerics"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// shared returns a plan with one sequence-parallel stage of two or three nodes. The rows that each
// node computes depend on which members are present.
func shared(epoch uint64, class string, shares ...float64) *pb.Plan {
	s := &pb.Stage{Blocks: 6, NumericsClass: class}
	for i, share := range shares {
		s.Members = append(s.Members, &pb.Member{NodeName: string(rune('a' + i)), Share: share, DeviceClass: "torch/x"})
	}
	return &pb.Plan{Epoch: epoch, Numerics: "as planned", Stages: []*pb.Stage{s}}
}

// byHeads is a plan whose two nodes attend such parts of the heads.
func byHeads(epoch uint64, heads ...float64) *pb.Plan {
	p := shared(epoch, "torch/x/tokens2", 0.5, 0.5)
	p.Stages[0].Exchange = "heads"
	for i, part := range heads {
		p.Stages[0].Members[i].Heads = part
	}
	return p
}

// TestWithoutMembers checks that the sentence names the step at which the output changes when
// members of a stage leave or return.
func TestWithoutMembers(t *testing.T) {
	three := shared(1, "torch/x/tokens3+lora", 0.5, 0.25, 0.25)
	for _, c := range []struct {
		name  string
		steps []numerics.Answer
		want  []string
	}{
		{"lost and back", []numerics.Answer{
			{Plan: three},
			{Plan: three, Stages: []*pb.StageTiming{{Without: []uint32{1}}}},
			{Plan: three, Stages: []*pb.StageTiming{{Without: []uint32{1}}}},
			{Plan: three, Stages: []*pb.StageTiming{{Without: []uint32{1, 2}}}},
			{Plan: three, Stages: []*pb.StageTiming{{}}},
		}, []string{
			"as planned",
			"changed at step 2 (torch/x/tokens3+lora at 50:25:25 → torch/x/tokens2+lora at 66.67:33.33, blocks 0-5, without node b)",
			"changed at step 2 (torch/x/tokens3+lora at 50:25:25 → torch/x/tokens2+lora at 66.67:33.33, blocks 0-5, without node b)",
			"changed at step 4 (torch/x/tokens2+lora at 66.67:33.33 → torch/x+lora, blocks 0-5, without node b, c)",
			"changed at step 5 (torch/x+lora → torch/x/tokens3+lora at 50:25:25, blocks 0-5)",
		}},
		{"not there from the beginning", []numerics.Answer{
			{Plan: shared(1, "torch/x/tokens2", 0.5, 0.5), Stages: []*pb.StageTiming{{Without: []uint32{1}}}},
		}, []string{"changed at step 1 (torch/x/tokens2 at 50:50 → torch/x, blocks 0-5, without node b)"}},
		{"other shares", []numerics.Answer{
			{Plan: shared(1, "torch/x/tokens2", 0.5, 0.5)}, {Plan: shared(2, "torch/x/tokens2", 0.7, 0.3)},
		}, []string{"as planned", "changed at step 2 (torch/x/tokens2 at 50:50 → torch/x/tokens2 at 70:30, blocks 0-5)"}},
		{"heads", []numerics.Answer{{Plan: byHeads(1, 0.5, 0.5)}, {Plan: byHeads(2, 0.75, 0.25)}}, []string{
			"as planned", "changed at step 2 (torch/x/tokens2 at 50:50, heads 50:50 → torch/x/tokens2 at 50:50, heads 75:25, blocks 0-5)",
		}},
		{"equal rows", []numerics.Answer{
			{Plan: shared(1, "native/1/bf16", 0.5, 0.5)},
			{Plan: shared(1, "native/1/bf16", 0.5, 0.5), Stages: []*pb.StageTiming{{Without: []uint32{1}}}},
			{Plan: shared(2, "native/1/bf16", 0.7, 0.3)},
		}, []string{"as planned", "as planned", "as planned"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var h numerics.History
			for i, a := range c.steps {
				a.Step = uint32(i)
				if got := h.Answered(a); got != c.want[i] {
					t.Errorf("step %d: %q, want %q", i, got, c.want[i])
				}
			}
		})
	}
}

// TestLast checks that a stage has the planned class before its first forward, and afterwards the
// class of the members that took part.
func TestLast(t *testing.T) {
	s := shared(1, "torch/x/tokens2", 0.5, 0.5).Stages[0]
	for want, parts := range map[string][2]float64{"torch/x/tokens2": {}, "torch/x": {1, 0}} {
		if got := numerics.Last(s, []*pb.MemberStats{{Share: parts[0]}, {Share: parts[1]}}); got != want {
			t.Errorf("shares %v: %s, want %s", parts, got, want)
		}
	}
}

func TestShardsReportOtherShares(t *testing.T) {
	var h numerics.History
	h.Answered(numerics.Answer{Plan: shared(1, "torch/x/shards2", 0.5, 0.5)})
	if got := h.Answered(numerics.Answer{Step: 1, Plan: shared(2, "torch/x/shards2", 0.75, 0.25)}); h.Changed() == "" {
		t.Errorf("after a plan with other shares, the statement is %q", got)
	}
}
