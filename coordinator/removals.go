// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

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
