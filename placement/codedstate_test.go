// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"testing"
)

// codedProblem returns ten blocks of 1 s, a tenth of which is repeated, with 1 MB of codes each. Its CPUs have the given
// relative speeds.
func codedProblem(tiles int, rate float64, speeds ...float64) Problem {
	block := Cost{Weights: 1e9, Linear: 1e12, Query: 5e6, KeyValue: 1e7, Coded: CodedCost{Codes: 1e6, State: 5e6, Linear: 1e11}}
	p := Problem{
		Model: Model{
			Name: "coded", ComputeDType: "bf16", Runs: []Run{{Name: "blocks", Count: 10, Block: block, Boundary: 15e6}},
			Coded: CodedState{Bits: 3, Tiles: tiles, MaxChunks: 8},
		},
		Constraints: Constraints{Split: SplitAuto},
	}
	for i, speed := range speeds {
		cpu := Device{ID: "cpu", Kind: KindCPU, Allocatable: 2e10, Memory: 1e15, Rates: []Rate{{DType: "bf16", Linear: speed * 1e12, Attention: 1e12}}}
		p.Nodes = append(p.Nodes, Node{ID: NodeID(rune('a' + i)), HasModel: true, Member: true, Link: Link{BytesPerSecond: rate}, Devices: []Device{cpu}})
	}
	return p
}

func TestCodedStateCosts(t *testing.T) {
	twoStages := codedProblem(16, 1e7, 1, 1, 1, 1)
	twoStages.Constraints.Split = SplitTokens
	for i := range twoStages.Nodes {
		twoStages.Nodes[i].Devices[0].Allocatable = 55e8
	}
	largeLatent := codedProblem(16, 1e7, 1, 1)
	largeLatent.Model.Input, largeLatent.Model.Output = 4e6, 4e6
	for _, c := range []struct {
		name    string
		problem Problem
		members int
		seconds float64
	}{
		{"hidden codes", codedProblem(16, 1e7, 1, 1), 2, 10 * (0.45 + 0.1)},
		{"an odd number of tiles", codedProblem(3, 1e9, 1, 1), 2, 10 * (0.6 + 0.1)},
		{"a slower member", codedProblem(16, 1e7, 1, 0.5), 2, 10 * 2 * (0.9*5/16 + 0.1)},
		{"a saturated link", codedProblem(16, 8e5, 1, 1), 2, 0.55 + 9*(0.625+0.425/8+0.05/8)},
		{"a link at a tenth of that", codedProblem(16, 8e4, 1, 1), 0, 10},
		{"one tile", codedProblem(1, 1e9, 1, 1), 0, 10},
		{"the latent passes through the leader", largeLatent, 2, 5.5 + 0.8 + 0.4 + 0.2},
		{"gather, hop and scatter", twoStages, 2, 5.5 + 0.25 + 1.5 + 1.5},
	} {
		plan, err := Place(c.problem, Options{SkipLosses: true})
		if err != nil {
			t.Fatalf("%s: %v", c.name, err)
		}
		s := plan.Stages[0]
		if len(s.Members) != c.members || math.Abs(plan.StepSeconds/c.seconds-1) > 0.01 {
			t.Errorf("%s: %d members take %g s, want %d and %g s", c.name, len(s.Members), plan.StepSeconds, c.members, c.seconds)
		}
		if isShared := c.members > 0; isShared != (s.Exchange == ExchangeState) || isShared != (plan.UnusedStateNote() == "") {
			t.Errorf("%s: exchange %q, note %q", c.name, s.Exchange, plan.UnusedStateNote())
		}
	}
}
