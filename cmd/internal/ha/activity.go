// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// activityTimeout limits how long an unresponsive coordinator delays the dashboard.
const activityTimeout = time.Second

// ActivityService gives other coordinators the runs of this coordinator's clients.
type ActivityService struct {
	pb.UnimplementedActivityServiceServer
	Marshal func() ([]byte, error)
}

// ListActivities implements pb.ActivityServiceServer.
func (s *ActivityService) ListActivities(ctx context.Context, _ *pb.ListActivitiesRequest) (*pb.ListActivitiesResponse, error) {
	if p, err := identity.PeerFromContext(ctx); err != nil || p.Role != identity.RoleCoordinator {
		return nil, status.Error(codes.PermissionDenied, "only a coordinator may list activities; use GET /v1/watch")
	}
	encoded, err := s.Marshal()
	if err != nil {
		return nil, status.Errorf(codes.Internal, "cannot encode the activities: %v", err)
	}
	return &pb.ListActivitiesResponse{Activities: encoded}, nil
}

// Activities returns the JSON of each other coordinator's activities. The entry of a coordinator
// that is unreachable is nil.
func (r *Relay) Activities(ctx context.Context) [][]byte {
	return askOthers(ctx, r, r.members.Records(), func(ctx context.Context, conn *grpc.ClientConn) ([]byte, error) {
		res, err := pb.NewActivityServiceClient(conn).ListActivities(ctx, &pb.ListActivitiesRequest{})
		return res.GetActivities(), err
	})
}

// Streams returns the video streams of the other coordinators that answer, by the coordinator's address.
func (r *Relay) Streams(ctx context.Context) map[string][]*pb.StreamStatus {
	members := r.members.Records()
	lists := askOthers(ctx, r, members, func(ctx context.Context, conn *grpc.ClientConn) (*pb.ListStreamsResponse, error) {
		return pb.NewStreamsClient(conn).List(ctx, &pb.ListStreamsRequest{})
	})
	byAddress := map[string][]*pb.StreamStatus{}
	for i, m := range members {
		if lists[i] != nil && len(m.Addresses) > 0 {
			byAddress[m.Addresses[0]] = lists[i].Streams
		}
	}
	return byAddress
}

// askOthers calls all other members at once. The result has the zero value for each that did not answer.
func askOthers[T any](ctx context.Context, r *Relay, members []*pb.CoordinatorRecord, call func(context.Context, *grpc.ClientConn) (T, error)) []T {
	ctx, cancel := context.WithTimeout(ctx, activityTimeout)
	defer cancel()
	out := make([]T, len(members))
	var calls sync.WaitGroup
	for i, m := range members {
		if m.Id == r.members.self {
			continue
		}
		calls.Go(func() {
			conn, err := r.connect(ctx, m.Id)
			if err != nil {
				return
			}
			if answer, err := call(ctx, conn); err == nil {
				out[i] = answer
			}
		})
	}
	calls.Wait()
	return out
}
