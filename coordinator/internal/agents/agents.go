// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package agents defines the calls that the coordinator makes to the agents.
//
// The coordinator and package monitor import it.
package agents

import (
	"context"
	"errors"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ErrUnconfigured is the error of a call that this coordinator was given no way to make.
var ErrUnconfigured = errors.New("this coordinator cannot ask agents")

// Client calls the agent of a node, which is given by its address and id.
type Client interface {
	// MeasureLink has the agent measure its link to the node with the id peer.
	MeasureLink(ctx context.Context, address, node, peer string) (*pb.PeerLink, error)
	// Stats returns the statistics of the agent's stages.
	Stats(ctx context.Context, address, node string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error)
	// Diagnose returns the agent's diagnosis of its machine.
	Diagnose(ctx context.Context, address, node string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error)
	// Scan has the agent scan its model folders.
	Scan(ctx context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error)
	// FileHeader returns the header of the agent's file of a model.
	FileHeader(ctx context.Context, address, node string, req *pb.FileHeaderRequest) (*pb.FileHeaderResponse, error)
	// ReadTensor returns a tensor of the agent's file of a model.
	ReadTensor(ctx context.Context, address, node string, req *pb.ReadTensorRequest) (*pb.ReadTensorResponse, error)
	// Lend has the agent leave memory of a device to other programs.
	Lend(ctx context.Context, address, node string, req *pb.LendRequest) (*pb.LendResponse, error)
	// Hash has the agent hash its file of a model.
	Hash(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error
	// Fetch has the agent copy a model from other nodes.
	Fetch(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error
}
