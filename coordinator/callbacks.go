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

func (c callbacks) canProbe() bool { return c.cfg.Stats != nil }
func (c callbacks) canScan() bool  { return c.cfg.Look != nil }
func (c callbacks) canHash() bool  { return c.cfg.Hash != nil }

func (c callbacks) MeasureLink(ctx context.Context, address, node, peer string) (*pb.PeerLink, error) {
	return callIfSet(ctx, c.cfg.Link, address, node, peer)
}

func (c callbacks) Stats(ctx context.Context, address, node string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
	return callIfSet(ctx, c.cfg.Stats, address, node, req)
}

func (c callbacks) Diagnose(ctx context.Context, address, node string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	return callIfSet(ctx, c.cfg.Diagnose, address, node, req)
}

func (c callbacks) Scan(ctx context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error) {
	return callIfSet(ctx, c.cfg.Look, address, node, req)
}

func (c callbacks) FileHeader(ctx context.Context, address, node string, req *pb.FileHeaderRequest) (*pb.FileHeaderResponse, error) {
	return callIfSet(ctx, c.cfg.FileHeader, address, node, req)
}

func (c callbacks) ReadTensor(ctx context.Context, address, node string, req *pb.ReadTensorRequest) (*pb.ReadTensorResponse, error) {
	return callIfSet(ctx, c.cfg.ReadTensor, address, node, req)
}

func (c callbacks) Lend(ctx context.Context, address, node string, req *pb.LendRequest) (*pb.LendResponse, error) {
	return callIfSet(ctx, c.cfg.Lend, address, node, req)
}

func (c callbacks) ListCopies(ctx context.Context, address, node string, req *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	return callIfSet(ctx, c.cfg.ListCopies, address, node, req)
}

func (c callbacks) DeleteCopies(ctx context.Context, address, node string, req *pb.DeleteCopiesRequest) (*pb.DeleteCopiesResponse, error) {
	return callIfSet(ctx, c.cfg.DeleteCopies, address, node, req)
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

func callIfSet[Q, A any](ctx context.Context, call func(context.Context, string, string, Q) (*A, error), address, node string, req Q) (*A, error) {
	if call == nil {
		return nil, agents.ErrUnconfigured
	}
	return call(ctx, address, node, req)
}
