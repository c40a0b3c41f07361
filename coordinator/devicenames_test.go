// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/faults"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// newDenState returns a cluster in which ComfyUI has filled the first of den's GPUs.
func newDenState() *store.State {
	den := &pb.NodeRecord{
		Id: "id", Name: "den", Devices: []*pb.Device{{Name: "cuda:1"}},
		Lost: []*pb.LostDevice{{Name: "cuda:0", Reason: "the GPU is full"}},
	}
	return &store.State{Nodes: map[string]store.Entry[*pb.NodeRecord]{"id": {Value: den}}}
}

func TestOlderCoordinatorPreventsExcludedDevices(t *testing.T) {
	records := []*pb.CoordinatorRecord{{ExcludesDevices: true}, {}}
	pr := &proposer{snapshots: &snapshotter{coordinators: func() []*pb.CoordinatorRecord { return records }}}
	if err := pr.checkExcludes(newDenState(), []string{"den/cuda:0"}); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("a device: %v", err)
	}
	if err := pr.checkExcludes(newDenState(), []string{"den"}); err != nil {
		t.Errorf("a node: %v", err)
	}
	records = records[:1]
	if err := pr.checkExcludes(newDenState(), []string{"den/cuda:0"}); err != nil {
		t.Errorf("a lost device after the upgrade: %v", err)
	}
}

func TestExcludedGPUIsNoFault(t *testing.T) {
	spec := &pb.DeploymentSpec{Excludes: []string{"den/cuda:0"}}
	if f := faults.OfRefusal(newDenState(), spec, &pb.Plan{Infeasible: "too large"}); f.GetStage() == faults.Device {
		t.Errorf("the refusal is explained by an excluded GPU: %v", f)
	}
}
