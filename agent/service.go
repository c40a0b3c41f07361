// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/event/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// nodeService implements the RPCs that concern the whole node.
type nodeService struct {
	pb.UnimplementedNodeServiceServer
	agent *Agent
}

// authorize returns the id of the calling node, or a gRPC error if it lacks the role.
func authorize(ctx context.Context, want identity.Role, action string) (caller string, err error) {
	caller, role, err := node.PeerFrom(ctx)
	if err != nil {
		return "", status.Error(codes.Unauthenticated, err.Error())
	}
	if role != string(want) {
		return "", status.Errorf(codes.PermissionDenied, "node %s with the role %s may not %s: that needs the role %s", caller, role, action, want)
	}
	return caller, nil
}

// Look rescans this node's model folders for a coordinator.
func (s *nodeService) Look(ctx context.Context, req *pb.LookRequest) (*pb.LookResponse, error) {
	if _, err := authorize(ctx, identity.RoleCoordinator, "request a folder scan"); err != nil {
		return nil, err
	}
	return s.agent.files.Look(ctx, req), nil
}

// Hash hashes this node's files of a model for a coordinator.
func (s *nodeService) Hash(req *pb.HashRequest, stream grpc.ServerStreamingServer[pb.HashProgress]) error {
	if _, err := authorize(stream.Context(), identity.RoleCoordinator, "request file hashes"); err != nil {
		return err
	}
	return s.agent.files.Hash(req, stream)
}

// Fetch copies a model's files to this node for a coordinator.
func (s *nodeService) Fetch(req *pb.FetchRequest, stream grpc.ServerStreamingServer[pb.FetchProgress]) error {
	if _, err := authorize(stream.Context(), identity.RoleCoordinator, "request a model copy"); err != nil {
		return err
	}
	return s.agent.files.Fetch(req, stream)
}

// Share streams this node's files of a model to another agent.
func (s *nodeService) Share(req *pb.ShareRequest, stream grpc.ServerStreamingServer[pb.ShareResponse]) error {
	caller, err := authorize(stream.Context(), identity.RoleAgent, "download model files")
	if err != nil {
		return err
	}
	return s.agent.files.Share(req, stream, caller)
}

// Events streams this node's events to a coordinator.
func (s *nodeService) Events(req *pb.EventsRequest, stream grpc.ServerStreamingServer[pb.EventsResponse]) error {
	if _, err := authorize(stream.Context(), identity.RoleCoordinator, "subscribe to events"); err != nil {
		return err
	}
	j := s.agent.cfg.Journal
	if j == nil {
		j = &event.Journal{}
	}
	return wire.Tell(stream.Context(), j, s.agent.cfg.Credentials.Self().Name, req, stream.Send)
}
