// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestFreeWaitsForReplicaOnSecondDevice(t *testing.T) {
	st := &store.State{
		Specs:    map[string]store.Entry[*pb.DeploymentSpec]{"d": {Value: &pb.DeploymentSpec{Name: "d"}}},
		Observed: map[store.NodeOf]store.Entry[*pb.Observed]{{Of: "d~cuda:1", Node: "a"}: {}},
	}
	cl := &Cache{}
	if result, pending := cl.freeProgress(st, []string{"d"}, true); !pending || len(result.Freed) > 0 {
		t.Errorf("while the replica is loaded: %+v, pending %v", result, pending)
	}
	clear(st.Observed)
	if result, pending := cl.freeProgress(st, []string{"d"}, true); pending || len(result.Freed) != 1 {
		t.Errorf("after it was unloaded: %+v, pending %v", result, pending)
	}
}
