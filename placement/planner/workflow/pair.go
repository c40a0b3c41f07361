// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "github.com/distorch/distorch/placement"

// groupSwapSeconds returns the mean time of a change between the two models of a pair, if both have this plan and it
// shares tokens. It is 0 for other plans, and if both models fit on the members together.
//
// A model returns from RAM if every node has room for one copy of it, which its members share. The second model gets that RAM
// first. Otherwise it is read from the file. So are models with a coded state, which a loader deploys separately.
func (c Cluster) groupSwapSeconds(plan *placement.Plan) float64 {
	const models = 2
	var window placement.Bytes // in which a member receives K and V of two blocks
	for _, r := range c.Problem.Model.Runs {
		window = max(window, 2*r.Block.KeyValue)
	}
	fitsTwice, inRAM, fromRAM := true, models, 0.0
	loaded, copies := map[string]placement.Bytes{}, map[string]placement.Bytes{} // RAM of one model, by node
	for _, s := range plan.Stages {
		for _, m := range s.Members {
			loaded[m.Name] += window
			copies[m.Name] = max(copies[m.Name], m.Weights)
			for _, t := range m.Tiers {
				if t.Kind == placement.TierRAM {
					loaded[m.Name] += t.Bytes
				}
			}
			fitsTwice = fitsTwice && models*m.Peak <= m.Available
			node, d, _ := find(c.Problem.Nodes, Device{m.Name, m.Device})
			for inRAM > 0 && (plan.StateBits > 0 || d.HostToDevice == 0 || models*loaded[m.Name]+placement.Bytes(inRAM)*copies[m.Name] > node.RAM) {
				inRAM--
			}
			if inRAM > 0 {
				fromRAM = max(fromRAM, float64(m.Weights)/d.HostToDevice)
			}
		}
	}
	if fitsTwice {
		return 0
	}
	return (float64(inRAM)*fromRAM + float64(models-inRAM)*plan.LoadSeconds) / models
}
