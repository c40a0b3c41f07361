// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import pb "github.com/distorch/distorch/proto/distorch/v1"

// Add counts what was done for another picture of the same deployment to this. Stages count since they were loaded:
// those that have seen more are kept.
func (p *Part) Add(o *Part) {
	if p.PerNode == nil {
		p.PerNode, p.Computed = map[string]Time{}, map[string]int{}
	}
	p.Plan, p.Numerics, p.Forwards, p.Time = o.Plan, o.Numerics, p.Forwards+o.Forwards, p.Time.plus(o.Time)
	for node, t := range o.PerNode {
		p.PerNode[node] = p.PerNode[node].plus(t)
	}
	for node, n := range o.Computed {
		p.Computed[node] += n
	}
	if totalForwards(o.Stages) >= totalForwards(p.Stages) {
		p.Stages = o.Stages
	}
}

func (t Time) plus(o Time) Time {
	return Time{t.Compute + o.Compute, t.Hops + o.Hops, t.Waiting + o.Waiting}
}

// totalForwards sums the forwards of all stages.
func totalForwards(stages []*pb.StageStats) (n uint64) {
	for _, s := range stages {
		n += s.Forwards
	}
	return n
}
