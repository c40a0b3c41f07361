// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// relayCollect asks the node or coordinator that a request names for its log and settings. It dials
// only addresses that the cluster has recorded.
func (p parts) relayCollect(ctx context.Context, req *pb.CollectRequest) (*pb.CollectResponse, error) {
	if req.GetNode() == "" {
		return collectFromCoordinator(ctx, p.members, req.GetCoordinator())
	}
	nodes, err := p.co.ListNodes(ctx, &pb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	for _, n := range nodes.GetNodes() {
		if r := n.GetRecord(); r.GetId() == req.GetNode() {
			return nodeCollector(p.node)(ctx, r)
		}
	}
	return nil, status.Errorf(codes.NotFound, "node %.80q is not registered", req.GetNode())
}

// nodeCollector returns a function that asks a node for its log and settings.
func nodeCollector(n *node.Node) func(context.Context, *pb.NodeRecord) (*pb.CollectResponse, error) {
	return func(ctx context.Context, r *pb.NodeRecord) (*pb.CollectResponse, error) {
		return unaryCall(n, pb.NewSupportClient, pb.SupportClient.Collect)(ctx, r.GetAddress(), r.GetId(), &pb.CollectRequest{})
	}
}

// collectFromCoordinator tries the addresses of a coordinator in order.
func collectFromCoordinator(ctx context.Context, members *ha.Membership, id string) (res *pb.CollectResponse, err error) {
	err = status.Errorf(codes.NotFound, "coordinator %.80q is not registered", id)
	creds := members.Credentials().ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}, ID: id})
	for _, r := range members.Records() {
		if r.GetId() != id {
			continue
		}
		for _, address := range r.GetAddresses() {
			conn, dialErr := network.NewClient(ctx, address, creds)
			if dialErr != nil {
				return nil, dialErr
			}
			res, err = pb.NewSupportClient(conn).Collect(ctx, &pb.CollectRequest{})
			_ = conn.Close() // nothing is in flight
			if status.Code(err) != codes.Unavailable {
				return res, err
			}
		}
	}
	return nil, err
}
