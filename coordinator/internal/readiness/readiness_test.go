// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package readiness

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestProgressOfALoad(t *testing.T) {
	d := &pb.DeploymentStatus{Plan: &pb.Plan{
		Epoch: 2, Forecast: &pb.Forecast{LoadSeconds: 8},
		Stages: []*pb.Stage{{Node: "a"}, {Node: "b", NodeName: "attic", Pipeline: 1, OnDemand: true}},
	}}
	for want, o := range map[float64]*pb.Observed{
		8: {Node: "a", Epoch: 1, State: pb.Observed_READY},
		2: {Node: "a", Epoch: 2, State: pb.Observed_LOADING, LoadedBytes: 3, TotalBytes: 4},
		0: {Node: "a", Epoch: 2, State: pb.Observed_READY},
	} {
		if d.Observed = []*pb.Observed{o}; SecondsLeft(d) != want {
			t.Errorf("%v: %g s left, want %g", o, SecondsLeft(d), want)
		}
	}
	if d.Observed = []*pb.Observed{{Epoch: 2, Copy: &pb.WeightsCopy{}}}; LoadingDetail(d) != "starting to copy the file" {
		t.Errorf("a copy of unknown size: %s", LoadingDetail(d))
	}
	if d.Ready, d.Loading = true, []uint32{1}; !slices.Equal(UnreadyNodes(d), []string{"attic"}) {
		t.Errorf("it runs without %v", UnreadyNodes(d))
	}
}

func TestBackgroundCopies(t *testing.T) {
	running := &pb.WeightsCopy{CopiedBytes: 1e9, TotalBytes: 4e9, From: []string{"den"}, Left: durationpb.New(26 * time.Second)}
	for want, c := range map[string]*pb.BackgroundCopy{
		"attic can help when it has the model: copied 1.0 of 4.0 GB from den, 26 s left": {Copy: running},
		"attic can help when it has the model, and is about to copy it":                  {},
		"attic could not copy the model: the disk is full":                               {Error: "the disk is full"},
	} {
		st := &store.State{
			Nodes:  map[string]store.Entry[*pb.NodeRecord]{"b": {Value: &pb.NodeRecord{Name: "attic"}}},
			Specs:  map[string]store.Entry[*pb.DeploymentSpec]{"d": {Value: &pb.DeploymentSpec{Model: "m"}}},
			Copies: map[store.NodeOf]store.Entry[*pb.BackgroundCopy]{{Of: "m", Node: "b"}: {Value: c}, {Of: "other", Node: "b"}: {Value: c}},
		}
		if got := BackgroundCopies(st, "d"); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

func TestWaitsNameNodesInsteadOfStages(t *testing.T) {
	st := &store.State{Nodes: map[string]store.Entry[*pb.NodeRecord]{"a": {Value: &pb.NodeRecord{}}}}
	den, attic := &pb.Stage{Node: "a", NodeName: "den"}, &pb.Stage{Node: "b", NodeName: "attic"}
	for want, p := range map[string]*pb.Plan{
		"den: about to load the model":                                            {Stages: []*pb.Stage{den, den}},
		"node shed lost, continuing on den":                                       {Stages: []*pb.Stage{den}, Cause: "node shed lost"},
		"node shed lost, attic: the node left the cluster; start its agent again": {Stages: []*pb.Stage{attic}, Cause: "node shed lost"},
	} {
		p.Epoch = 1
		if _, got, _ := Check(st, &pb.DeploymentStatus{Plan: p}); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
