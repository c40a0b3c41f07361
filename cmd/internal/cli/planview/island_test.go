// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planview

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Plan and status say which nodes share weights, and do not call these tokens.
func TestIslandIsShown(t *testing.T) {
	member := func(name string, share float64) *pb.Member {
		return &pb.Member{NodeName: name, Device: "cpu", Share: share, Forecast: &pb.StageForecast{PeakBytes: uint64(share * 20e9)}}
	}
	plan := &pb.Plan{Stages: []*pb.Stage{{NodeName: "a", Device: "cpu", Blocks: 6, Split: "tensor", Sums: true, Members: []*pb.Member{member("a", 0.75), member("b", 0.25)}}}}
	var out strings.Builder
	if err := New(plan).Write(&out); err != nil {
		t.Fatal(err)
	}
	if want := "stage 0: tensor parallelism across a/cpu 75 % (14.0 GiB), b/cpu 25 % (4.7 GiB), with partial sums\n"; !strings.Contains(out.String(), want) {
		t.Errorf("%s\nlacks %s", &out, want)
	}
	rows := MemberRows(0, 1, NewMemberStates([]*pb.MemberStats{{NodeName: "b", Share: 0.25, Weights: true}}))
	if !strings.Contains(fmt.Sprint(rows), "all, with 25 % of the weights") {
		t.Error(rows)
	}
}
