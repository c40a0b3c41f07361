// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/protocol"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Directory gives the cluster's machines its addresses, and agents the facts about their own nodes.
type Directory struct {
	pb.UnimplementedDirectoryServer
	// Cluster returns the addresses at which the calling machine reaches the cluster.
	Cluster func(ctx context.Context) identity.Cluster
	// Left returns the deployments that are still on a node, by its id.
	Left func(ctx context.Context, node string) ([]*pb.Staying, error)
	// Machine returns the labels of a node's machine, by the node's name. It may be nil.
	Machine func(ctx context.Context, name string) (map[string]string, error)
	// Keep stores a node's calibration by the node's name or, when given none, returns the stored
	// one. It may be nil.
	Keep func(ctx context.Context, name string, keep *pb.Measurements) (*pb.Measurements, error)
}

// Addresses implements distorchv1.DirectoryServer.
func (d *Directory) Addresses(ctx context.Context, _ *pb.AddressesRequest) (*pb.AddressesResponse, error) {
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return nil, status.Error(codes.Unauthenticated, err.Error())
	}
	if p.Role != identity.RoleAgent && p.Role != identity.RoleOperator {
		return nil, status.Errorf(codes.PermissionDenied, "%s may not read the cluster's addresses: only agents and operators may", p)
	}
	c := d.Cluster(ctx)
	return &pb.AddressesResponse{Coordinators: c.Coordinators, Etcd: c.Etcd, Protocol: protocol.Version}, nil
}

// callingAgent returns the caller, which must be an agent.
func callingAgent(ctx context.Context) (identity.Peer, error) {
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return p, status.Error(codes.Unauthenticated, err.Error())
	}
	if p.Role != identity.RoleAgent {
		return p, status.Errorf(codes.PermissionDenied, "%s is not a node: only a node may make this call, about itself", p)
	}
	return p, nil
}

// Staying implements distorchv1.DirectoryServer.
func (d *Directory) Staying(ctx context.Context, _ *pb.StayingRequest) (*pb.StayingResponse, error) {
	p, err := callingAgent(ctx)
	if err != nil {
		return nil, err
	}
	staying, err := d.Left(ctx, p.ID)
	return &pb.StayingResponse{Staying: staying}, err
}

// Labels implements distorchv1.DirectoryServer.
func (d *Directory) Labels(ctx context.Context, _ *pb.LabelsRequest) (*pb.LabelsResponse, error) {
	p, err := callingAgent(ctx)
	if err != nil || d.Machine == nil {
		return &pb.LabelsResponse{}, err
	}
	labels, err := d.Machine(ctx, p.Name)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &pb.LabelsResponse{Labels: labels}, nil
}

// Measured implements distorchv1.DirectoryServer.
func (d *Directory) Measured(ctx context.Context, req *pb.MeasuredRequest) (*pb.MeasuredResponse, error) {
	p, err := callingAgent(ctx)
	if err != nil || d.Keep == nil {
		return &pb.MeasuredResponse{}, err
	}
	kept, err := d.Keep(ctx, p.Name, req.GetKeep())
	return &pb.MeasuredResponse{Kept: kept}, toStatus(err)
}

// maxReportedRemovals bounds the work of one report.
const maxReportedRemovals = 10_000

// Removals accepts from nodes the entries of the revocation list that a restore has lost.
type Removals struct {
	pb.UnimplementedRemovalsServer
	Store *store.Store
}

// ReportRemovals implements distorchv1.RemovalsServer.
func (r *Removals) ReportRemovals(ctx context.Context, req *pb.ReportRemovalsRequest) (*pb.ReportRemovalsResponse, error) {
	if _, err := callingAgent(ctx); err != nil {
		return nil, err
	}
	if n := len(req.GetRemovals()); n > maxReportedRemovals {
		return nil, status.Errorf(codes.InvalidArgument, "%d removals in one report; the limit is %d", n, maxReportedRemovals)
	}
	removed, err := r.Repeat(ctx, req.GetRemovals())
	return &pb.ReportRemovalsResponse{Removed: removed}, toStatus(err)
}

// Repeat applies the removals, given by id, and returns the ids of those that are in force.
func (r *Removals) Repeat(ctx context.Context, removals map[string]*pb.RemovedRecord) (removed []string, err error) {
	for _, id := range slices.Sorted(maps.Keys(removals)) {
		inForce, err := r.Store.RepeatRemoval(ctx, id, removals[id])
		if err != nil {
			return nil, err
		}
		if inForce {
			removed = append(removed, id)
		}
	}
	return removed, nil
}
