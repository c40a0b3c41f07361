// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"maps"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/faults"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// faultView is the schema Fault of openapi.yaml.
type faultView struct {
	Stage string `json:"stage"`
	nodename.On
	Cause   string `json:"cause"`
	IsFinal bool   `json:"final"`
	Device  string `json:"device,omitempty"`
}

// newFaultView returns nil for nil.
func newFaultView(f *pb.NodeFault) *faultView {
	if f == nil {
		return nil
	}
	return &faultView{Stage: f.GetStage(), On: nodename.Of(f.GetNode(), ""), Cause: f.GetCause(), IsFinal: f.GetFinal(), Device: f.GetDevice()}
}

// withFault returns the error with details.fault, unless f is nil.
func withFault(err error, f *pb.NodeFault) error {
	if f == nil {
		return err
	}
	e := asError(err)
	details := map[string]any{"fault": newFaultView(f)}
	maps.Copy(details, e.Details)
	return &Error{Code: e.Code, Message: e.Message, Details: details}
}

// explainForward adds a fault to the error of a forward: its own, or the one that its deployment waits for.
func (s *Server) explainForward(ctx context.Context, deployment string, err error) error {
	if f := endpoint.NodeFaultOf(err); f != nil {
		return withFault(err, f)
	}
	if code := asError(err).Code; code != CodeUnavailable && code != CodeDeadline {
		return err
	}
	d, _ := s.cfg.Forwards.Deployment(ctx, deployment) // Without the cluster's state, the error stays as it is.
	if d.Fault.GetStage() == faults.Plan {             // It has had a plan, so a node is missing.
		return err
	}
	return withFault(err, d.Fault)
}
