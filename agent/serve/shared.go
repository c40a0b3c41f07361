// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"context"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Shared is the leader's view of a sequence-parallel or tensor-parallel stage.
type Shared interface {
	// Stage returns this device's part of the stage, which also holds the input and output regions
	// of the whole stage.
	Stage() *stage.Stage
	Begin(ctx context.Context, dims graph.Dims) (Run, error)
	Memory() tensor.Bytes // that this part needs in addition to its Stage
	// HostMemory returns the RAM that this node's devices need in addition to the Stage.
	HostMemory() tensor.Bytes
	// Uses reports whether one of this node's devices computes in an engine session.
	Uses(session engine.Session) bool
	// Members returns the statistics of each member.
	Members() []*pb.MemberStats
	// Switchable returns nil if the stage cannot release its device to the other model of a pair.
	Switchable() Switchable
	// Tenant returns nil if the stage lends no memory to other programs.
	Tenant() Tenant
	// Release is Close, but returns the Stage if another load can take over its weights. Otherwise it returns nil.
	Release() *stage.Stage
	Close()
}

// Run is a stage that is specialised for the dimensions of one request.
type Run interface {
	Program() *graph.Program
	InputBytes() tensor.Bytes
	OutputBytes() tensor.Bytes
	Do(ctx context.Context, f stage.Forward) (stage.Result, error)
	Close()
}

// HostShared is Host for a parallel stage that this agent leads.
func (s *Server) HostShared(plan *pb.Plan, index int, g Shared, session engine.Session) (*Hosted, error) {
	return s.host(plan, index, g.Stage(), g, session)
}

// newRun begins a run on all of the stage's devices.
func (h *Hosted) newRun(ctx context.Context, req *pb.BeginStageRun) (Run, error) {
	if req.Recording != nil {
		return h.newRecordedRun(ctx, req.Recording)
	}
	dims, err := h.stage.Request(req.Dims)
	if err != nil {
		return nil, err
	}
	if h.shared != nil {
		return h.shared.Begin(ctx, dims)
	}
	r, err := h.stage.NewRun(ctx, dims)
	if err != nil {
		return nil, err
	}
	return r, nil
}

// newRecordedRun begins a run of a recorded graph.
func (h *Hosted) newRecordedRun(ctx context.Context, recorded *pb.Recording) (Run, error) {
	kept := make([]int, len(recorded.Kept))
	for i, k := range recorded.Kept {
		kept[i] = int(k)
	}
	r, err := h.stage.NewRecordedRun(ctx, recorded.Graph, kept)
	if err != nil {
		return nil, err
	}
	return r, nil
}

// uses reports whether the stage computes in an engine session.
func (h *Hosted) uses(session engine.Session) bool {
	return h.session == session || h.shared != nil && h.shared.Uses(session)
}

// absentMembers returns the indices of the members that did not take part in a forward.
func absentMembers(res stage.Result) (out []uint32) {
	for _, k := range res.Without {
		out = append(out, uint32(k))
	}
	return out
}

// lostMembers returns the nodes that were lost during a forward, which finished without them.
func lostMembers(res stage.Result) (out []*pb.LostMember) {
	for _, l := range res.Lost {
		out = append(out, &pb.LostMember{Node: l.Node, Why: l.Why})
	}
	return out
}

// switchable returns the part of the stage that can release its device, or nil for a tensor-parallel stage.
func (h *Hosted) switchable() Switchable {
	if h.shared == nil {
		return h.stage
	}
	return h.shared.Switchable()
}

// tenant returns the part of the stage that lends device memory, or nil if it has none.
func (h *Hosted) tenant() Tenant {
	if h.shared == nil {
		return h.stage
	}
	return h.shared.Tenant()
}
