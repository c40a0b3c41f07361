// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// errUnconfigured is the error of a call that this coordinator was given no way to make.
var errUnconfigured = errors.New("this coordinator cannot ask agents")

// agentClient calls the agent of a node, which is given by its address and id.
type agentClient interface {
	// MeasureLink has the agent measure its link to the node with the id peer.
	MeasureLink(ctx context.Context, address, node, peer string) (*pb.PeerLink, error)
	// Stats returns the statistics of the agent's stages.
	Stats(ctx context.Context, address, node string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error)
	// Diagnose returns the agent's diagnosis of its machine.
	Diagnose(ctx context.Context, address, node string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error)
	// Scan has the agent scan its model folders.
	Scan(ctx context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error)
	// Lend has the agent leave memory of a device to other programs.
	Lend(ctx context.Context, address, node string, req *pb.LendRequest) (*pb.LendResponse, error)
	// Hash has the agent hash its file of a model.
	Hash(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error
	// Fetch has the agent copy a model from other nodes.
	Fetch(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error
}

// callbacks implements agents.Client by the callbacks of a Config.
type callbacks struct{ cfg *Config }

func (c callbacks) MeasureLink(ctx context.Context, address, node, peer string) (*pb.PeerLink, error) {
	if c.cfg.Link == nil {
		return nil, errUnconfigured
	}
	return c.cfg.Link(ctx, address, node, peer)
}

func (c callbacks) Stats(ctx context.Context, address, node string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
	if c.cfg.Stats == nil {
		return nil, errUnconfigured
	}
	return c.cfg.Stats(ctx, address, node, req)
}

func (c callbacks) Diagnose(ctx context.Context, address, node string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	if c.cfg.Diagnose == nil {
		return nil, errUnconfigured
	}
	return c.cfg.Diagnose(ctx, address, node, req)
}

func (c callbacks) Scan(ctx context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error) {
	if c.cfg.Look == nil {
		return nil, errUnconfigured
	}
	return c.cfg.Look(ctx, address, node, req)
}

func (c callbacks) Lend(ctx context.Context, address, node string, req *pb.LendRequest) (*pb.LendResponse, error) {
	if c.cfg.Lend == nil {
		return nil, errUnconfigured
	}
	return c.cfg.Lend(ctx, address, node, req)
}

func (c callbacks) Hash(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error {
	if c.cfg.Hash == nil {
		return errUnconfigured
	}
	return c.cfg.Hash(ctx, address, node, req, progress)
}

func (c callbacks) Fetch(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error {
	if c.cfg.Fetch == nil {
		return errUnconfigured
	}
	return c.cfg.Fetch(ctx, address, node, req, progress)
}

// agentError returns the error of a call to an agent as the RPC that asked for the call reports it.
func agentError(err error) error {
	if errors.Is(err, errUnconfigured) {
		return toStatus(&InvalidError{err})
	}
	return err
}
