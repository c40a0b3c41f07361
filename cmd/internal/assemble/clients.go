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
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// setAgentCallbacks has the coordinator call agents over the node's connections.
func setAgentCallbacks(n *node.Node, c *coordinator.Config) {
	measureLink := unaryCall(n, pb.NewStageServiceClient, pb.StageServiceClient.MeasureLink)
	c.Link = func(ctx context.Context, address, id, peer string) (*pb.PeerLink, error) {
		return measureLink(ctx, address, id, &pb.MeasureLinkRequest{Node: id, Peer: peer})
	}
	c.Stats = unaryCall(n, pb.NewStageServiceClient, pb.StageServiceClient.Stats)
	c.Lend = unaryCall(n, pb.NewStageServiceClient, pb.StageServiceClient.Lend)
	c.Diagnose = unaryCall(n, pb.NewNodeServiceClient, pb.NodeServiceClient.Diagnose)
	c.Look = unaryCall(n, pb.NewNodeServiceClient, pb.NodeServiceClient.Look)
	c.FileHeader = unaryCall(n, pb.NewFilesClient, pb.FilesClient.Header)
	c.ListCopies = unaryCall(n, pb.NewFileCacheClient, pb.FileCacheClient.List)
	c.DeleteCopies = unaryCall(n, pb.NewFileCacheClient, pb.FileCacheClient.Delete)
	c.IdentifyFiles = unaryCall(n, pb.NewGuestsClient, pb.GuestsClient.IdentifyFiles)
	c.CheckFiles = unaryCall(n, pb.NewGuestsClient, pb.GuestsClient.CheckFiles)
	c.ListOfferedFiles = unaryCall(n, pb.NewOffersClient, pb.OffersClient.ListOfferedFiles)
	c.ReportChildren = unaryCall(n, pb.NewLocalChildrenClient, pb.LocalChildrenClient.ReportChildren)
	c.RunGuest = func(ctx context.Context, address, id string) (pb.Guests_RunClient, error) {
		conn, err := n.Host().DialPatiently(ctx, address, transport.NodeID(id))
		if err != nil {
			return nil, err
		}
		return pb.NewGuestsClient(conn).Run(ctx)
	}
	c.Hash = streamingCall(n, pb.NewNodeServiceClient, pb.NodeServiceClient.Hash)
	c.Fetch = streamingCall(n, pb.NewNodeServiceClient, pb.NodeServiceClient.Fetch)
	readTensor := streamingCall(n, pb.NewFilesClient, pb.FilesClient.ReadTensor)
	c.ReadTensor = func(ctx context.Context, address, id string, req *pb.ReadTensorRequest) (*pb.ReadTensorResponse, error) {
		whole := &pb.ReadTensorResponse{}
		return whole, readTensor(ctx, address, id, req, func(part *pb.ReadTensorResponse) error {
			whole.Data = append(whole.Data, part.GetData()...)
			return nil
		})
	}
}

// unaryCall returns a function that calls a method of the agent with an address and id.
func unaryCall[C, Q, A any](
	n *node.Node, client func(grpc.ClientConnInterface) C, method func(C, context.Context, *Q, ...grpc.CallOption) (*A, error),
) func(ctx context.Context, address, id string, req *Q) (*A, error) {
	return func(ctx context.Context, address, id string, req *Q) (*A, error) {
		conn, err := n.Host().Dial(address, transport.NodeID(id))
		if err != nil {
			return nil, err
		}
		return method(client(conn), ctx, req)
	}
}

// streamingCall is unaryCall for a method whose responses are streamed to each.
func streamingCall[C, Q, A any](
	n *node.Node, client func(grpc.ClientConnInterface) C, method func(C, context.Context, *Q, ...grpc.CallOption) (grpc.ServerStreamingClient[A], error),
) func(ctx context.Context, address, id string, req *Q, each func(*A) error) error {
	return func(ctx context.Context, address, id string, req *Q, each func(*A) error) error {
		conn, err := n.Host().Dial(address, transport.NodeID(id))
		if err != nil {
			return err
		}
		return receiveAll(ctx, each, func(ctx context.Context) (grpc.ServerStreamingClient[A], error) {
			return method(client(conn), ctx, req)
		})
	}
}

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
			return streamingCall(n, pb.NewNodeServiceClient, pb.NodeServiceClient.Events)(ctx, t.Address, t.Node, req, each)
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
