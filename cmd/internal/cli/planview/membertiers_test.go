// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planview

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A plan names the donor of a further member, though its stage has no tiers.
func TestPlanShowsMembersTiers(t *testing.T) {
	v := Plan{Stages: view.Stages(&pb.Plan{Stages: []*pb.Stage{{NodeName: "a", Blocks: 4, Members: []*pb.Member{
		{NodeName: "a"},
		{NodeName: "b", Device: "cuda:0", Tiers: []*pb.BlockTier{{Kind: pb.BlockTier_REMOTE, NodeName: "den", FirstBlock: 1, Blocks: 2}}},
	}}}})}
	var out strings.Builder
	if err := v.Write(&out); err != nil || !strings.Contains(out.String(), "stage 0 on b/cuda:0: blocks 1-2") || !strings.Contains(out.String(), "den") {
		t.Errorf("%v\n%s", err, &out)
	}
}
