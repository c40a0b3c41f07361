// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestMovedDeploymentsListNodeIDs(t *testing.T) {
	moved := newMovedView("tok", &pb.Plan{Stages: []*pb.Stage{{Node: "n-a", NodeName: "a", Members: []*pb.Member{
		{Node: "n-a", NodeName: "a"}, {Node: "n-b", NodeName: "b"}, {Node: "n-c", NodeName: "c"},
	}}}})
	all := []nodename.On{nodename.Of("a", "n-a"), nodename.Of("b", "n-b"), nodename.Of("c", "n-c")}
	if diff := cmp.Diff(all, moved.PlacedOn) + cmp.Diff([]string{"a", "b", "c"}, moved.Nodes); diff != "" {
		t.Error(diff)
	}
}
