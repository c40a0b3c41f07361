// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// pacedEndpoint calls wait before it answers a forward.
type pacedEndpoint struct {
	endpoint
	wait func()
}

func (e *pacedEndpoint) Forward(ctx context.Context, r *pb.ForwardRequest, _ ...grpc.CallOption) (*pb.ForwardResponse, error) {
	e.wait()
	return e.endpoint.Forward(ctx, r)
}

func TestParallelStepsShareTheirTimeAndNeverSpanTwoModels(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for second, want := range map[*Second][]float64{
			nil:                                {2, 1, 1, 1, 1, 1, 1, 2},
			{Deployment: "low", Boundary: 0.8}: {2, 1, 1, 2, 2, 1, 1, 2},
		} {
			r := request(t)
			r.Steps, r.CFG, r.Second, r.ParallelSteps = 8, 2, second, true
			result, err := Sample(t.Context(), &pacedEndpoint{wait: func() { time.Sleep(2 * time.Second) }}, r)
			if err != nil {
				t.Fatal(err)
			}
			if !slices.EqualFunc(result.Steps, want, func(d time.Duration, s float64) bool { return d.Seconds() == s }) {
				t.Errorf("second model %v: steps took %v, want %v s", second, result.Steps, want)
			}
		}
	})
}

func TestParallelStepsNeedReplicasOfOneClass(t *testing.T) {
	for _, c := range []struct {
		classes []string
		cfg     float64
		gains   bool
	}{
		{[]string{"a"}, 1, false},
		{[]string{"a", "a"}, 1, true},
		{[]string{"a", "b"}, 1, false},
		{[]string{"a", "a"}, 2, false},
		{[]string{"a", "a", "a", "a"}, 2, true},
	} {
		for _, objective := range []string{"pair", "throughput"} {
			plan := &pb.Plan{Objective: objective, Forecast: &pb.Forecast{ForwardSeconds: 2, PairSeconds: 2}}
			for i, class := range c.classes {
				plan.Stages = append(plan.Stages, &pb.Stage{Pipeline: uint32(i), Blocks: 1, NumericsClass: class})
			}
			r := Request{Steps: 20, CFG: c.cfg, ParallelSteps: true}
			if r.CanOverlapSteps(plan) != c.gains || (r.Forecast(plan) == 1) != c.gains {
				t.Errorf("%s, %+v: overlap %t, forecast %g s", objective, c, r.CanOverlapSteps(plan), r.Forecast(plan))
			}
		}
	}
}
