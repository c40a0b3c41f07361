// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"slices"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// A deployment may return to a drained node only until it has been ready without it, or evicted.
func TestUnfinishedDrains(t *testing.T) {
	var drains unfinishedDrains
	for _, step := range []struct {
		name, node      string
		ready, stopping bool
		eviction        *pb.Eviction
		want            []string
	}{
		{"on the drained node", "b", true, false, nil, []string{"b"}},
		{"loading elsewhere", "a", false, false, nil, []string{"b"}},
		{"ready elsewhere", "a", true, false, nil, nil},
		{"loading again later", "a", false, false, nil, nil},
		{"on a node that is being stopped", "b", true, true, nil, nil},
		{"on the drained node again", "b", true, false, nil, []string{"b"}},
		{"waiting for memory elsewhere", "", false, false, &pb.Eviction{Waiting: true}, []string{"b"}},
		{"evicted", "", false, false, &pb.Eviction{}, nil},
		{"requested after the eviction", "", false, false, &pb.Eviction{Waiting: true}, nil},
	} {
		st := &store.State{
			Cordons: map[string]store.Entry[*pb.CordonRecord]{"b": {Value: &pb.CordonRecord{Drain: true}}},
			Nodes:   map[string]store.Entry[*pb.NodeRecord]{"a": {Value: &pb.NodeRecord{}}, "b": {Value: &pb.NodeRecord{Stopping: step.stopping}}},
			Specs:   map[string]store.Entry[*pb.DeploymentSpec]{"d": {Value: &pb.DeploymentSpec{Name: "d", Id: "id"}}},
			Plans:   map[string]store.Entry[*pb.Plan]{"d": {Value: &pb.Plan{Deployment: "d", DeploymentId: "id", Stages: []*pb.Stage{{Node: step.node}}}}},
		}
		if plan := st.Plans["d"].Value; step.eviction != nil {
			plan.Stages, plan.Eviction = nil, step.eviction
		}
		if step.ready {
			st.Observed = map[store.NodeOf]store.Entry[*pb.Observed]{{Of: "d", Node: step.node}: {Value: &pb.Observed{DeploymentId: "id", State: pb.Observed_READY}}}
		}
		if drains = drains.next(st); !slices.Equal(drains["id"], step.want) {
			t.Errorf("%s: it may return to %v, want %v", step.name, drains["id"], step.want)
		}
	}
}
