// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/endpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// faultyCluster reports a fault of every deployment.
type faultyCluster struct {
	Forwards
	fault *pb.NodeFault
}

func (c faultyCluster) Deployment(context.Context, string) (endpoint.Deployment, error) {
	return endpoint.Deployment{Fault: c.fault}, nil
}

func TestForwardKeepsItsCodeAndNamesTheFault(t *testing.T) {
	failAtStage := func(kind pb.StageFault_Kind) error {
		return &endpoint.FinalError{Err: &endpoint.Fault{Deployment: "d", Node: "b", Kind: kind, Reason: "boom"}}
	}
	notReady := &endpoint.NotReadyError{Deployment: "d", Why: "no plan"}
	for name, c := range map[string]struct {
		err        error
		deployment *pb.NodeFault
		want       any
	}{
		"a kernel error": {failAtStage(pb.StageFault_ENGINE), nil, map[string]any{"stage": "compute", "node": "b", "node_name": "b", "node_id": "", "cause": "boom", "final": true}},
		"a lost GPU":     {notReady, &pb.NodeFault{Stage: "device", Node: "b", Cause: "gone"}, map[string]any{"stage": "device", "node": "b", "node_name": "b", "node_id": "", "cause": "gone", "final": false}},
		"a lost stage":   {failAtStage(pb.StageFault_PEER_UNREACHABLE), nil, nil},
		"too few nodes":  {notReady, &pb.NodeFault{Stage: "plan"}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t, func(cfg *Config) { cfg.Forwards = faultyCluster{cfg.Forwards, c.deployment} })
			r.onForward = func(context.Context, int, *endpoint.Forward) error { return c.err }
			e := r.forward(map[string]string{"run": "r"}).failure(t)
			if diff := cmp.Diff(c.want, e.Details["fault"]); e.Code != CodeUnavailable || diff != "" {
				t.Errorf("the code is %s, and the fault differs (-want +got):\n%s", e.Code, diff)
			}
		})
	}
}
