// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/event/wire"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// Events streams this node's events to a coordinator.
func (s *nodeService) Events(req *pb.EventsRequest, stream grpc.ServerStreamingServer[pb.EventsResponse]) error {
	caller, role, err := node.PeerFrom(stream.Context())
	if err != nil {
		return status.Error(codes.Unauthenticated, err.Error())
	}
	if role != string(identity.RoleCoordinator) {
		return status.Errorf(codes.PermissionDenied, "a node tells its events to a coordinator, not to %s with the role %s", caller, role)
	}
	j := s.agent.cfg.Journal
	if j == nil {
		j = &event.Journal{}
	}
	return wire.Tell(stream.Context(), j, s.agent.cfg.Credentials.Self().Name, req, stream.Send)
}

// eventSource identifies this node in events.
func (a *Agent) eventSource() nodename.On { return nodename.Of(a.cfg.Credentials.Self().Name, a.ID()) }
