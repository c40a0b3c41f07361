// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func failInEngine(code pb.ErrorCause_Code) error {
	return fault{&pb.StageFault{Kind: pb.StageFault_ENGINE, Culprit: "n-b", Message: "boom", Cause: &pb.ErrorCause{Code: code}}}
}

// expectNodeFault also checks the error that a relaying coordinator receives.
func expectNodeFault(t *testing.T, err error, stage string, isFinal bool) {
	t.Helper()
	want := &pb.NodeFault{Stage: stage, Node: "b", Cause: "boom", Final: isFinal}
	for _, e := range []error{err, status.Convert(toStatus(err)).Err()} {
		if got := NodeFaultOf(e); !proto.Equal(got, want) {
			t.Errorf("the fault of %v is %v, want %v", e, got, want)
		}
	}
}

func TestFailedForwardNamesItsFault(t *testing.T) {
	refusal := fault{&pb.StageFault{Kind: pb.StageFault_REFUSED, Culprit: "n-b", Message: "boom"}}
	for name, c := range map[string]struct {
		err     error
		code    codes.Code
		stage   string
		isFinal bool
	}{
		"an exception":    {failInEngine(pb.ErrorCause_CODE_UNSPECIFIED), codes.Unavailable, "compute", true},
		"no memory":       {failInEngine(pb.ErrorCause_OUT_OF_MEMORY), codes.Unavailable, "memory", false},
		"one crash":       {failInEngine(pb.ErrorCause_DEVICE_LOST), codes.Unavailable, "device", false},
		"a refused graph": {refusal, codes.InvalidArgument, "compute", true},
	} {
		runVirtual(t, name, func(t *testing.T) {
			s, w := newStages(t)
			w.onWrite = func(int) error {
				return fault{proto.CloneOf(c.err.(fault).StageFault)} //nolint:errorlint // the table has only this type
			}
			_, err := s.Ask(t.Context(), w.forward(s, "r", 0))
			if expectNodeFault(t, err, c.stage, c.isFinal); Code(err) != c.code {
				t.Errorf("the code is %s, want %s", Code(err), c.code)
			}
		})
	}
}

func TestForwardThatCrashesEveryPlanEnds(t *testing.T) {
	runVirtual(t, "crashes", func(t *testing.T) {
		s, w := newStages(t)
		w.onWrite = func(n int) error {
			if n > 2*maxFailedPlans {
				return nil
			}
			w.place(planOf(uint64(n+1), "native/1/f32", "a", "b"), "")
			return failInEngine(pb.ErrorCause_DEVICE_LOST)
		}
		_, err := s.Ask(t.Context(), w.forward(s, "r", 0))
		if expectNodeFault(t, err, "device", true); w.writes != maxFailedPlans {
			t.Errorf("it was sent %d times, want %d", w.writes, maxFailedPlans)
		}
	})
}
