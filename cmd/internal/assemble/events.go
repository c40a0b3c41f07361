// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"io"
	"log/slog"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// newEventJournal returns a sink for events and the journal that it fills. The journal is logged
// until end is called.
func newEventJournal(m *metrics.Metrics, log *slog.Logger) (sink event.Sink, j *event.Journal, end func()) {
	j = &event.Journal{}
	sink = j.Emit
	if m != nil {
		sink = event.Tee(j.Emit, m.Emit)
	}
	return sink, j, j.Log(log)
}

// eventReader returns the function with which a coordinator reads the events of other processes.
func eventReader(n *node.Node, creds *identity.Credentials) func(context.Context, coordinator.Teller, *pb.EventsRequest, func(*pb.EventsResponse) error) error {
	return func(ctx context.Context, t coordinator.Teller, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error {
		if t.Node != "" {
			return streamFromAgent(ctx, n, t.Address, t.Node, each, func(ctx context.Context, s pb.NodeServiceClient) (grpc.ServerStreamingClient[pb.EventsResponse], error) {
				return s.Events(ctx, req)
			})
		}
		conn, err := network.NewClient(ctx, t.Address, creds.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}}),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(transport.MaxMessageBytes))) // the whole journal arrives in one message
		if err != nil {
			return err
		}
		defer conn.Close() //nolint:errcheck // nothing is in flight
		return receiveAll(ctx, each, func(ctx context.Context) (grpc.ServerStreamingClient[pb.EventsResponse], error) {
			return pb.NewControlClient(conn).Events(ctx, req)
		})
	}
}

// receiveAll passes every message of a stream to each.
func receiveAll[A any](ctx context.Context, each func(*A) error, call func(context.Context) (grpc.ServerStreamingClient[A], error)) error {
	ctx, end := context.WithCancel(ctx)
	defer end() // of the call, when each fails
	stream, err := call(ctx)
	if err != nil {
		return err
	}
	for {
		a, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := each(a); err != nil {
			return err
		}
	}
}
