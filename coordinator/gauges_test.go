// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// What alerts compare with measured forwards is not what a queue takes from one to the next.
func TestForwardSeconds(t *testing.T) {
	of := func(pipelines int, objective string, step, forward float64) *pb.Plan {
		p := &pb.Plan{Objective: objective, Forecast: &pb.Forecast{StepSeconds: step, ForwardSeconds: forward}}
		for i := range pipelines {
			p.Stages = append(p.Stages, &pb.Stage{Pipeline: uint32(i)})
		}
		return p
	}
	for _, c := range []struct {
		plan *pb.Plan
		want float64
	}{
		{of(1, "latency", 3, 3), 3},
		{of(1, "pair", 6, 3), 3},
		{of(2, "pair", 3, 3), 3},
		{of(8, "throughput", 2, 15), 16},
		{nil, 0},
	} {
		if got := forwardSeconds(c.plan); got != c.want {
			t.Errorf("%v: %v, want %v", c.plan, got, c.want)
		}
	}
}
