// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/distorch/distorch/coordinator/endpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

func TestRecordedForwardReportsOutOfMemory(t *testing.T) {
	r := newRecordedRig(t)
	r.onForward = func(context.Context, int, *endpoint.Forward) error {
		return transport.Errorf(codes.Unavailable, &pb.ErrorCause{Code: pb.ErrorCause_OUT_OF_MEMORY}, "other words")
	}
	if e := r.do("all", "POST", recordedPath, r.recordedBody(nil)).failure(t); e.Code != CodeOutOfMemory || e.Message != "other words" {
		t.Errorf("got %s: %s", e.Code, e.Message)
	}
}
