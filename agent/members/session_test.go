// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// told is a stream on which the first member has said all that it says.
type told struct {
	pb.StageService_MeetServer
	left []*pb.MeetCommand
}

func (s *told) Recv() (*pb.MeetCommand, error) {
	if len(s.left) == 0 {
		return nil, io.EOF
	}
	c := s.left[0]
	s.left = s.left[1:]
	return c, nil
}

// A forward that takes long must hear that it is given up, whatever was said before.
func TestCancelBehindHeartbeats(t *testing.T) {
	ctx, end := context.WithCancelCause(t.Context())
	defer end(nil)
	stream := &told{}
	for range 2 * maxQueued {
		stream.left = append(stream.left, &pb.MeetCommand{Command: &pb.MeetCommand_Heartbeat{}})
	}
	stream.left = append(stream.left, &pb.MeetCommand{Command: &pb.MeetCommand_Cancel{Cancel: 7}})
	s := &session{ctx: ctx, end: end, work: make(chan *pb.MeetCommand, 1)} // nobody takes them: it computes
	s.read(stream)
	if s.cancelled != 7 {
		t.Errorf("attempt 7 goes on; given up is %d", s.cancelled)
	}
}

// A member that cannot keep a conditioning says so to the forward that needs it, and goes on
// with others.
func TestConditioningThatIsNotKept(t *testing.T) {
	ctx, end := context.WithCancelCause(t.Context())
	defer end(nil)
	r := &followerRun{conditioning: map[[32]byte]engine.Buffer{}}
	for i := range maxConditioning {
		r.conditioning[[32]byte{byte(i)}] = nil
	}
	s := &session{ctx: ctx, end: end, runs: map[string]*followerRun{"1": r}}
	for _, run := range []string{"1", "ended"} {
		s.command(&pb.MeetCommand{Command: &pb.MeetCommand_Conditioning{Conditioning: &pb.MemberConditioning{Run: run, Digest: strings.Repeat("ab", 32)}}})
	}
	if r.refused == nil || !strings.Contains(r.refused.Error(), "the limit") || ctx.Err() != nil {
		t.Errorf("refused: %v; session: %v", r.refused, context.Cause(ctx))
	}
}
