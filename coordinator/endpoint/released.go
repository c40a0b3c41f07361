// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Texts of releases up to 0.2.0-beta.2, which send no cause. Never change them. Those releases also
// match them, so today's errors must keep them while both can form one cluster.
const (
	releasedRestarted  = "was restarted since the plan"
	releasedNextStage  = "cannot attach to the next stage on "
	releasedDriven     = "is driven by another coordinator, node "
	releasedNoMemory   = "device memory: "
	releasedStopping   = "the endpoint is stopping"
	releasedDriverGone = "the coordinator that drove the stages is gone"
	releasedUnplaced   = "the deployment was not placed for this graph"
	releasedNotReady   = " is not ready: "
)

// releasedAgentCause derives the cause from the error that ended a released agent's stream, or
// returns nil.
func releasedAgentCause(err error) *pb.ErrorCause {
	s := status.Convert(err)
	if at, ok := strings.CutPrefix(s.Message(), releasedNextStage); ok && s.Code() == codes.Unavailable {
		if _, inner, found := strings.Cut(at, ": "); found { // skip the next stage's name and address
			at = inner
		}
		return &pb.ErrorCause{Code: pb.ErrorCause_NEXT_STAGE_UNREACHABLE, Detail: transport.Reason(errors.New(at))}
	}
	if _, after, ok := strings.Cut(s.Message(), releasedDriven); ok {
		id, _, _ := strings.Cut(after, ";")
		return &pb.ErrorCause{Code: pb.ErrorCause_DRIVEN_BY_OTHER, Node: id}
	}
	if strings.Contains(s.Message(), releasedRestarted) {
		return &pb.ErrorCause{Code: pb.ErrorCause_RESTARTED}
	}
	return nil
}

// releasedReplyCause derives the cause from a released agent's reply to a command, or returns nil.
func releasedReplyCause(text string) *pb.ErrorCause {
	if strings.Contains(text, releasedNoMemory) {
		return &pb.ErrorCause{Code: pb.ErrorCause_OUT_OF_MEMORY}
	}
	return nil
}

// releasedEndpointCause derives the cause from the error of a released endpoint, or returns nil.
func releasedEndpointCause(err error) *pb.ErrorCause {
	s := status.Convert(err)
	switch _, why, isNotReady := strings.Cut(s.Message(), releasedNotReady); {
	case s.Code() == codes.InvalidArgument && strings.Contains(s.Message(), releasedUnplaced):
		return &pb.ErrorCause{Code: pb.ErrorCause_UNPLACED}
	case s.Code() != codes.Unavailable:
	case s.Message() == releasedStopping:
		return &pb.ErrorCause{Code: pb.ErrorCause_STOPPING}
	case strings.Contains(s.Message(), releasedDriverGone):
		return &pb.ErrorCause{Code: pb.ErrorCause_DRIVER_GONE}
	case isNotReady:
		return &pb.ErrorCause{Code: pb.ErrorCause_NOT_READY, Detail: why}
	}
	return nil
}
