// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/coordinator/internal/eventstream"
	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/qualitystore"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/event/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// Teller identifies another process that is asked for its events.
type Teller struct {
	Address string
	Node    string // an agent's id; empty for a coordinator
}

// Events streams the cluster's past events and, on request, new ones.
func (c *Coordinator) Events(req *pb.EventsRequest, stream grpc.ServerStreamingServer[pb.EventsResponse]) error {
	ctx := stream.Context()
	if req.GetAlone() {
		if p, err := identity.PeerFromContext(ctx); err != nil || p.Role != identity.RoleCoordinator {
			if err := requireOperator(ctx); err != nil {
				return toStatus(err)
			}
		}
		if req.GetRecorded() {
			return toStatus(stream.Send(&pb.EventsResponse{Events: c.history.Events()}))
		}
		return toStatus(c.streamOwnEvents(ctx, req, stream.Send))
	}
	if err := requireOperator(ctx); err != nil {
		return toStatus(err)
	}
	isFirst := true
	return toStatus(c.eventCollector().Stream(ctx, req, func(r *pb.EventsResponse) error {
		if isFirst {
			r.Events, isFirst = c.history.Complete(r.Events), false
		}
		return stream.Send(r)
	}))
}

func (c *Coordinator) eventCollector() *eventstream.Collector {
	return &eventstream.Collector{Store: c.cfg.Store, State: c.state, Log: c.log, Address: c.address, Read: c.readEvents}
}

// History returns the recorded events of the cluster.
func (c *Coordinator) History() *history.Log { return c.history }

// QualityReports returns the stored quality reports.
func (c *Coordinator) QualityReports() qualitystore.Reader {
	return &qualitystore.Server{Store: c.cfg.Store}
}

// QualityServer returns the service that stores the quality reports of operators.
func (c *Coordinator) QualityServer() pb.QualityServer {
	return &qualitystore.Server{Store: c.cfg.Store, Authorize: func(ctx context.Context) error { return toStatus(requireOperator(ctx)) }}
}

func (c *Coordinator) streamOwnEvents(ctx context.Context, req *pb.EventsRequest, send func(*pb.EventsResponse) error) error {
	j := c.cfg.Journal
	if j == nil {
		j = &event.Journal{}
	}
	return wire.Tell(ctx, j, "coordinator "+c.address(), req, send)
}

// readEvents streams the events of one process, which may be this one.
func (c *Coordinator) readEvents(ctx context.Context, t eventstream.Source, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error {
	if t.Address == c.address() && t.Node == "" {
		return c.streamOwnEvents(ctx, req, each)
	}
	if c.cfg.Tell == nil {
		return errors.New("this coordinator cannot read events from other processes")
	}
	return c.cfg.Tell(ctx, Teller{Address: t.Address, Node: t.Node}, req, each)
}
