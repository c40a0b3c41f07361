// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// The causes that agents send are tested with real agents, in cmd/internal/assemble.
func TestCausesOfEndpoints(t *testing.T) { synctest.Test(t, testCausesOfEndpoints) }

func testCausesOfEndpoints(t *testing.T) {
	s, w := newStages(t, func(c *Config) {
		c.Driven = func(context.Context, string, *Forward, []*pb.Tensor) (*Answer, error) { return nil, ErrDriverGone }
	})
	w.dead["a"] = transport.Errorf(codes.ResourceExhausted, &pb.ErrorCause{Code: pb.ErrorCause_DRIVEN_BY_OTHER, Node: "n-other"}, "busy")
	relayed := w.forward(s, "r", 0)
	relayed.Relayed = true
	_, driverGone := s.Ask(t.Context(), relayed)
	_, unplaced := (&Recording{}).Bind(w.now)
	isLoading := func(err error) bool {
		reason, ok := NotReadyReason(err)
		return ok && reason == "loading"
	}
	cases := []struct {
		err      error
		decides  func(error) bool
		released string
	}{
		{errStopped, IsStopping, "the endpoint is stopping"},
		{driverGone, IsDriverGone, "coordinator a does not answer: the coordinator that drove the stages is gone"},
		{unplaced, IsUnplaced, "the deployment was not placed for this graph: it needs weight w"},
		{&NotReadyError{"d", "loading"}, isLoading, "deployment d is not ready: loading"},
	}
	for i, c := range cases {
		sent := status.Convert(toStatus(c.err))
		reworded := sent.Proto()
		reworded.Message = "other words"
		for form, received := range map[string]error{
			"reworded": status.ErrorProto(reworded),
		} {
			for k, other := range cases {
				if other.decides(received) != (k == i) {
					t.Errorf("%v, %s: decision %d is %v", c.err, form, k, k != i)
				}
			}
		}
		if quoting := toStatus(&statusError{sent.Code(), errors.New(c.released)}); c.decides(status.Convert(quoting).Err()) {
			t.Errorf("an error without a cause was recognised by the text %q", c.released)
		}
	}
}
