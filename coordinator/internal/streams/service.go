// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streams

import (
	"context"
	"errors"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// Service returns the gRPC service. It is for operators, and other coordinators may list streams.
func (r *Registry) Service() pb.StreamsServer { return service{registry: r} }

type service struct {
	pb.UnimplementedStreamsServer
	registry *Registry
}

// authorize admits operators, and peers with one of the other roles.
func authorize(ctx context.Context, others ...identity.Role) error {
	peer, err := identity.PeerFromContext(ctx)
	if err != nil {
		return status.Error(codes.Unauthenticated, err.Error())
	}
	if peer.Role != identity.RoleOperator && !slices.Contains(others, peer.Role) {
		return status.Errorf(codes.PermissionDenied, "%s may not use streams: this call requires an operator's certificate; with a token, use /v1/streams", peer)
	}
	return nil
}

func (s service) Start(ctx context.Context, req *pb.StartStreamRequest) (*pb.StreamStatus, error) {
	if err := authorize(ctx); err != nil {
		return nil, err
	}
	return s.registry.Start(ctx, "", req)
}

func (s service) SetPrompt(ctx context.Context, req *pb.SetStreamPromptRequest) (*pb.StreamStatus, error) {
	if err := authorize(ctx); err != nil {
		return nil, err
	}
	return s.registry.SetPrompt(ctx, "", req.GetName(), req.GetPrompt())
}

func (s service) Stop(ctx context.Context, req *pb.StopStreamRequest) (*pb.StreamStatus, error) {
	if err := authorize(ctx); err != nil {
		return nil, err
	}
	return s.registry.Stop(ctx, "", req.GetName())
}

func (s service) List(ctx context.Context, _ *pb.ListStreamsRequest) (*pb.ListStreamsResponse, error) {
	if err := authorize(ctx, identity.RoleCoordinator); err != nil {
		return nil, err
	}
	return &pb.ListStreamsResponse{Streams: s.registry.List("")}, nil
}

func (s service) Watch(req *pb.WatchStreamRequest, out grpc.ServerStreamingServer[pb.StreamEvent]) error {
	ctx := out.Context()
	if err := authorize(ctx); err != nil {
		return err
	}
	viewer, err := s.registry.Watch(ctx, "", req.GetName(), req.GetRecord())
	if err != nil {
		return err
	}
	defer viewer.Close()
	for {
		event, err := viewer.Next(ctx)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case event.Frame != nil:
			err = out.Send(&pb.StreamEvent{Event: &pb.StreamEvent_Frame{Frame: event.Frame.Raw}})
		case event.Status != nil:
			err = out.Send(&pb.StreamEvent{Event: &pb.StreamEvent_Status{Status: event.Status}})
		}
		if err != nil {
			return err
		}
	}
}
