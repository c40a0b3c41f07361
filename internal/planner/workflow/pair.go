// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "github.com/distorch/distorch/placement"

// groupSwapSeconds returns the time of one change between the two models of a pair, if both have this plan and it
// shares tokens. It is 0 for other plans, and if both models fit on the members together.
//
// The weights return from RAM if every node holds one copy of both models for each of its members. Otherwise they are
// read from the file. So are those with a coded state, because a loader deploys such models separately.
func (c Cluster) groupSwapSeconds(plan *placement.Plan) float64 {
	fitsTwice, isInRAM, fromRAM := true, plan.StateBits == 0, 0.0
	ram := map[string]placement.Bytes{}
	for _, s := range plan.Stages {
		for _, m := range s.Members {
			node, d, _ := find(c.Problem.Nodes, Device{m.Name, m.Device})
			ram[m.Name] += 2 * m.Weights
			for _, t := range m.Tiers {
				if t.Kind == placement.TierRAM {
					ram[m.Name] += 2 * t.Bytes
				}
			}
			fitsTwice = fitsTwice && 2*m.Peak <= m.Available
			if isInRAM = isInRAM && d.HostToDevice > 0 && ram[m.Name] <= node.RAM; isInRAM {
				fromRAM = max(fromRAM, float64(m.Weights)/d.HostToDevice)
			}
		}
	}
	switch {
	case fitsTwice:
		return 0
	case isInRAM:
		return fromRAM
	}
	return plan.LoadSeconds
}
