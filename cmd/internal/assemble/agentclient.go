// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/node"
)

// setAgentCallbacks has the coordinator call agents over the node's connections.
func setAgentCallbacks(n *node.Node, c *coordinator.Config) {
	c.Link = func(ctx context.Context, address, id, peer string) (*pb.PeerLink, error) {
		return callAgent(n, address, id, func(conn *grpc.ClientConn) (*pb.PeerLink, error) {
			return pb.NewStageServiceClient(conn).MeasureLink(ctx, &pb.MeasureLinkRequest{Node: id, Peer: peer})
		})
	}
	c.Stats = func(ctx context.Context, address, id string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		return callAgent(n, address, id, func(conn *grpc.ClientConn) (*pb.StageStatsResponse, error) {
			return pb.NewStageServiceClient(conn).Stats(ctx, req)
		})
	}
	c.Diagnose = func(ctx context.Context, address, id string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
		return callAgent(n, address, id, func(conn *grpc.ClientConn) (*pb.DiagnoseResponse, error) {
			return pb.NewNodeServiceClient(conn).Diagnose(ctx, req)
		})
	}
	c.Look = func(ctx context.Context, address, id string, req *pb.LookRequest) (*pb.LookResponse, error) {
		return callAgent(n, address, id, func(conn *grpc.ClientConn) (*pb.LookResponse, error) {
			return pb.NewNodeServiceClient(conn).Look(ctx, req)
		})
	}
	c.Hash = func(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error {
		return streamFromAgent(ctx, n, address, node, progress, func(ctx context.Context, s pb.NodeServiceClient) (grpc.ServerStreamingClient[pb.HashProgress], error) {
			return s.Hash(ctx, req)
		})
	}
	c.Fetch = func(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error {
		return streamFromAgent(ctx, n, address, node, progress, func(ctx context.Context, s pb.NodeServiceClient) (grpc.ServerStreamingClient[pb.FetchProgress], error) {
			return s.Fetch(ctx, req)
		})
	}
	c.Lend = func(ctx context.Context, address, id string, req *pb.LendRequest) (*pb.LendResponse, error) {
		return callAgent(n, address, id, func(conn *grpc.ClientConn) (*pb.LendResponse, error) {
			return pb.NewStageServiceClient(conn).Lend(ctx, req)
		})
	}
}

// callAgent calls the agent at an address.
func callAgent[A any](n *node.Node, address, id string, call func(*grpc.ClientConn) (*A, error)) (*A, error) {
	conn, err := n.Host().Dial(address, transport.NodeID(id))
	if err != nil {
		return nil, err
	}
	return call(conn)
}

// streamFromAgent passes on the progress that an agent streams during a long call.
func streamFromAgent[P any](
	ctx context.Context, n *node.Node, address, id string, progress func(*P) error, call func(context.Context, pb.NodeServiceClient) (grpc.ServerStreamingClient[P], error),
) error {
	conn, err := n.Host().Dial(address, transport.NodeID(id))
	if err != nil {
		return err
	}
	return receiveAll(ctx, progress, func(ctx context.Context) (grpc.ServerStreamingClient[P], error) {
		return call(ctx, pb.NewNodeServiceClient(conn))
	})
}
