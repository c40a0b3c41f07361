// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Who is at fault must not depend on how the connection to the next stage failed.
func TestStageThatDoesNotReachTheNext(t *testing.T) {
	plan := planOf(1, "native/1/f32", "a", "b")
	p := &pipeline{Deployment: Deployment{Plan: plan}, stages: plan.Stages}
	first := &session{pipeline: p, stage: p.Plan.Stages[0]}
	const attaching = "cannot attach to the next stage on b at 10.0.0.2:7800: "
	for said, want := range map[string]string{
		`connection error: desc = "transport: Error while dialing: dial tcp 10.0.0.2:7800: connect: connection refused"`: "connection refused",
		`connection error: desc = "transport: Error while dialing: dial tcp 10.0.0.2:7800: i/o timeout"`:                 "i/o timeout",
		"context deadline exceeded": "context deadline exceeded",
	} {
		f, down := first.explainEnd(withCause(codes.Unavailable, attaching+said, &pb.ErrorCause{Code: pb.ErrorCause_NEXT_STAGE_UNREACHABLE, Detail: want}))
		if down.Peer != "n-b" || f.Stage != 1 || !strings.HasSuffix(f.Reason, want) || !strings.Contains(f.Reason, "by node a: ") {
			t.Errorf("%s: it is node %s's fault, stage %d: %s", said, down.Peer, f.Stage, f.Reason)
		}
	}
	_, down := first.explainEnd(status.Error(codes.Unavailable, `connection error: desc = "transport: Error while dialing: dial tcp 10.0.0.1:7800: connect: connection refused"`))
	if down.Peer != "" || down.Cause != runcore.Refused {
		t.Errorf("a stage that refuses the endpoint itself: %+v", down)
	}
}

// A frozen PyTorch worker holds its forward while the agent's heartbeats go on.
func TestStageWithHeartbeatsIsNotCalledSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const why = "holds a forward and does not compute"
		plan := planOf(1, "native/1/f32", "a")
		o := &owner{server: &Server{}, refreshing: true} // It starts no lookup of its deployment.
		p := &pipeline{Deployment: Deployment{Plan: plan}, stages: plan.Stages, owner: o}
		s := &session{pipeline: p, stage: plan.Stages[0], up: true, lastHeard: time.Now()}
		p.sessions, o.plans = []*session{s}, map[pipelineID]*pipeline{{epoch: 1}: p}
		o.reportFailure(runcore.Blame{Epoch: 1, Node: "n-a", Why: why})
		if got := s.timeoutReason(); got != why {
			t.Errorf("with heartbeats: %q, want %q", got, why)
		}
		s.lastHeard = time.Now().Add(-2 * time.Second)
		if got := s.timeoutReason(); !strings.HasPrefix(got, "has been silent for 2.0 s") {
			t.Errorf("without heartbeats: %q", got)
		}
	})
}
