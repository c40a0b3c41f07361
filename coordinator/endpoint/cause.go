// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/recording"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// localCause returns the cause of an error of this process. It is never nil.
func localCause(err error) *pb.ErrorCause {
	fault, isFault := errors.AsType[*Fault](err)
	switch notReady, isNotReady := errors.AsType[*NotReadyError](err); {
	case errors.Is(err, errStopped):
		return &pb.ErrorCause{Code: pb.ErrorCause_STOPPING}
	case errors.Is(err, recording.ErrUnplaced):
		return &pb.ErrorCause{Code: pb.ErrorCause_UNPLACED}
	case errors.Is(err, ErrDriverGone):
		return &pb.ErrorCause{Code: pb.ErrorCause_DRIVER_GONE}
	case errors.Is(err, causal.ErrMissingState):
		return &pb.ErrorCause{Code: pb.ErrorCause_MISSING_STATE}
	case isNotReady:
		return &pb.ErrorCause{Code: pb.ErrorCause_NOT_READY, Detail: notReady.Why}
	case isFault && fault.cause.GetCode() == pb.ErrorCause_OUT_OF_MEMORY:
		return fault.cause
	}
	return &pb.ErrorCause{}
}

// causeOf returns the cause of an endpoint's error, local or received over gRPC, or nil.
func causeOf(err error) *pb.ErrorCause {
	if cause := localCause(err); cause.Code != pb.ErrorCause_CODE_UNSPECIFIED {
		return cause
	}
	return transport.CauseOf(err)
}

// IsOutOfMemory reports whether an error, local or received over gRPC, means that a stage ran out of
// memory.
func IsOutOfMemory(err error) bool {
	return causeOf(err).GetCode() == pb.ErrorCause_OUT_OF_MEMORY
}

// NotReadyReason returns why a deployment is not running, if an error, local or received over gRPC,
// is a NotReadyError.
func NotReadyReason(err error) (reason string, ok bool) {
	cause := causeOf(err)
	return cause.GetDetail(), cause.GetCode() == pb.ErrorCause_NOT_READY
}
