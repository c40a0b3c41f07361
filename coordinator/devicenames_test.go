// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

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

func TestExcludedGPUIsNoFault(t *testing.T) {
	spec := &pb.DeploymentSpec{Excludes: []string{"den/cuda:0"}}
	if f := faults.OfRefusal(newDenState(), spec, &pb.Plan{Infeasible: "too large"}); f.GetStage() == faults.Device {
		t.Errorf("the refusal is explained by an excluded GPU: %v", f)
	}
}
