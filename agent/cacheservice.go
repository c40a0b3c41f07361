// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/internal/modelfiles"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// cacheService implements pb.FileCacheServer for coordinators.
type cacheService struct {
	pb.UnimplementedFileCacheServer
	files *modelfiles.Manager
}

// List returns the copies in this node's file cache.
func (s *cacheService) List(ctx context.Context, _ *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	if _, err := authorize(ctx, identity.RoleCoordinator, "list cached copies"); err != nil {
		return nil, err
	}
	return &pb.ListCopiesResponse{Copies: s.files.ListCopies()}, nil
}

// Delete deletes the copies of one model.
func (s *cacheService) Delete(ctx context.Context, req *pb.DeleteCopiesRequest) (*pb.DeleteCopiesResponse, error) {
	if _, err := authorize(ctx, identity.RoleCoordinator, "delete cached copies"); err != nil {
		return nil, err
	}
	deleted, err := s.files.DeleteCopies(ctx, req.GetModel())
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, validUTF8(err.Error()))
	}
	return &pb.DeleteCopiesResponse{Deleted: deleted}, nil
}
