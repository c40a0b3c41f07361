// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"

	"github.com/distorch/distorch/coordinator/internal/agents"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// callbacks implements agents.Client by the callbacks of a Config.
type callbacks struct{ cfg *Config }

func (c callbacks) MeasureLink(ctx context.Context, address, node, peer string) (*pb.PeerLink, error) {
	if c.cfg.Link == nil {
		return nil, agents.ErrUnconfigured
	}
	return c.cfg.Link(ctx, address, node, peer)
}

func (c callbacks) Stats(ctx context.Context, address, node string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
	if c.cfg.Stats == nil {
		return nil, agents.ErrUnconfigured
	}
	return c.cfg.Stats(ctx, address, node, req)
}

func (c callbacks) Diagnose(ctx context.Context, address, node string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	if c.cfg.Diagnose == nil {
		return nil, agents.ErrUnconfigured
	}
	return c.cfg.Diagnose(ctx, address, node, req)
}

func (c callbacks) Scan(ctx context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error) {
	if c.cfg.Look == nil {
		return nil, agents.ErrUnconfigured
	}
	return c.cfg.Look(ctx, address, node, req)
}

func (c callbacks) Lend(ctx context.Context, address, node string, req *pb.LendRequest) (*pb.LendResponse, error) {
	if c.cfg.Lend == nil {
		return nil, agents.ErrUnconfigured
	}
	return c.cfg.Lend(ctx, address, node, req)
}

func (c callbacks) Hash(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error {
	if c.cfg.Hash == nil {
		return agents.ErrUnconfigured
	}
	return c.cfg.Hash(ctx, address, node, req, progress)
}

func (c callbacks) Fetch(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error {
	if c.cfg.Fetch == nil {
		return agents.ErrUnconfigured
	}
	return c.cfg.Fetch(ctx, address, node, req, progress)
}

// agentError returns the error of a call to an agent as the RPC that asked for the call reports it.
func agentError(err error) error {
	if errors.Is(err, agents.ErrUnconfigured) {
		return toStatus(&InvalidError{err})
	}
	return err
}
