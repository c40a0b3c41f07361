// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestLargestDemandCountsUntilItExpires(t *testing.T) {
	cl := &Cache{demands: map[demandKey]timedDemand{}}
	spec, start := &pb.DeploymentSpec{Name: "d", Client: "comfy"}, time.Unix(0, 0)
	cl.SetDemand(spec, "comfy", &pb.Demand{Ready: 8, Expected: 170, AnyClass: true}, start)
	cl.SetDemand(spec, "comfy", &pb.Demand{Ready: 2, Expected: 40}, start.Add(demandLifetime))
	cl.SetDemand(&pb.DeploymentSpec{Name: "of an operator"}, "comfy", &pb.Demand{Ready: 2, Expected: 40}, start)
	for i, want := range []*pb.Demand{{Ready: 8, Expected: 160, AnyClass: true}, {Ready: 2, Expected: 40}, nil} {
		got := cl.largestDemands(start.Add(time.Duration(i+1) * demandLifetime))
		if !proto.Equal(got["d"], want) || len(got) > 1 {
			t.Errorf("after %d lifetimes the demands are %v, want %v", i+1, got, want)
		}
	}
}
