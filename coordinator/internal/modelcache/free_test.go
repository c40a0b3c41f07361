// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestFreeWaitsForReplicaOnSecondDevice(t *testing.T) {
	st := &store.State{
		Specs:    map[string]store.Entry[*pb.DeploymentSpec]{"d": {Value: &pb.DeploymentSpec{Name: "d"}}},
		Observed: map[store.NodeOf]store.Entry[*pb.Observed]{{Of: "d~cuda:1", Node: "a"}: {}},
	}
	cl := &Cache{}
	requests := map[string]*pb.FreeRecord{"d": {Unload: true}}
	if result, pending := cl.freeProgress(st, requests); !pending || len(result.Freed) > 0 {
		t.Errorf("while the replica is loaded: %+v, pending %v", result, pending)
	}
	clear(st.Observed)
	if result, pending := cl.freeProgress(st, requests); pending || len(result.Freed) != 1 {
		t.Errorf("after it was unloaded: %+v, pending %v", result, pending)
	}
}

func TestFreeingOneNodeDoesNotWaitForAnother(t *testing.T) {
	stage := &pb.Stage{Node: "attic", Device: "cuda:0"}
	st := &store.State{
		Specs:    map[string]store.Entry[*pb.DeploymentSpec]{"d": {Value: &pb.DeploymentSpec{Name: "d"}}},
		Plans:    map[string]store.Entry[*pb.Plan]{"d": {Value: &pb.Plan{Stages: []*pb.Stage{stage}}}},
		Observed: map[store.NodeOf]store.Entry[*pb.Observed]{{Of: "d", Node: "attic"}: {}, {Of: "d", Node: "den"}: {}},
	}
	cl := &Cache{}
	requests := map[string]*pb.FreeRecord{"d": {Unload: true, Devices: []string{"den/cuda:0"}}}
	if result, pending := cl.freeProgress(st, requests); !pending {
		t.Errorf("while den has its replica: %+v", result)
	}
	delete(st.Observed, store.NodeOf{Of: "d", Node: "den"})
	if result, pending := cl.freeProgress(st, requests); pending || len(result.Freed) != 1 {
		t.Errorf("after den has unloaded it: %+v, pending %v", result, pending)
	}
}

func TestMergedRequestFulfilsBoth(t *testing.T) {
	den := &pb.FreeRecord{Unload: true, Devices: []string{"den"}}
	attic := &pb.FreeRecord{Unload: true, Devices: []string{"attic"}}
	for _, c := range []struct{ next, pending, want *pb.FreeRecord }{
		{den, nil, den},
		{den, attic, &pb.FreeRecord{Unload: true, Devices: []string{"attic", "den"}}},
		{den, &pb.FreeRecord{}, &pb.FreeRecord{Unload: true}},
		{&pb.FreeRecord{}, den, &pb.FreeRecord{Unload: true}},
	} {
		if got := mergeRequests(c.next, c.pending); !proto.Equal(got, c.want) {
			t.Errorf("%v after %v gives %v, want %v", c.next, c.pending, got, c.want)
		}
	}
}
