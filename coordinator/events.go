// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"log/slog"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/eventstream"
	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/event/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Teller identifies another process that is asked for its events.
type Teller struct {
	Address string
	Node    string // an agent's id; empty for a coordinator
}

// eventService collects and streams the events of the cluster's processes.
type eventService struct {
	store      *store.Store
	state      *clusterstate.Follower
	history    *history.Log
	journal    *event.Journal // may be nil
	address    func() string
	readRemote func(context.Context, Teller, *pb.EventsRequest, func(*pb.EventsResponse) error) error // may be nil
	log        *slog.Logger
}

// streamEvents implements [Coordinator.Events].
func (s *eventService) streamEvents(req *pb.EventsRequest, stream grpc.ServerStreamingServer[pb.EventsResponse]) error {
	ctx := stream.Context()
	if req.GetAlone() {
		if p, err := identity.PeerFromContext(ctx); err != nil || p.Role != identity.RoleCoordinator {
			if err := requireOperator(ctx); err != nil {
				return toStatus(err)
			}
		}
		if req.GetRecorded() {
			return toStatus(stream.Send(&pb.EventsResponse{Events: s.history.Events()}))
		}
		return toStatus(s.streamOwnEvents(ctx, req, stream.Send))
	}
	if err := requireOperator(ctx); err != nil {
		return toStatus(err)
	}
	isFirst := true
	return toStatus(s.collector().Stream(ctx, req, func(r *pb.EventsResponse) error {
		if isFirst {
			r.Events, isFirst = s.history.Complete(r.Events), false
		}
		return stream.Send(r)
	}))
}

func (s *eventService) collector() *eventstream.Collector {
	return &eventstream.Collector{Store: s.store, State: s.state, Log: s.log, Address: s.address, Read: s.readEvents}
}

func (s *eventService) streamOwnEvents(ctx context.Context, req *pb.EventsRequest, send func(*pb.EventsResponse) error) error {
	j := s.journal
	if j == nil {
		j = &event.Journal{}
	}
	return wire.Tell(ctx, j, "coordinator "+s.address(), req, send)
}

// readEvents streams the events of one process, which may be this one.
func (s *eventService) readEvents(ctx context.Context, t eventstream.Source, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error {
	if t.Address == s.address() && t.Node == "" {
		return s.streamOwnEvents(ctx, req, each)
	}
	if s.readRemote == nil {
		return errors.New("this coordinator cannot read events from other processes")
	}
	return s.readRemote(ctx, Teller{Address: t.Address, Node: t.Node}, req, each)
}
