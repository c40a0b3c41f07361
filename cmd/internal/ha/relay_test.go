// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/endpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestGivenUpElsewhere: a forward that another coordinator has repeated and given up is not
// handed on again, as one is whose coordinator is lost.
func TestGivenUpElsewhere(t *testing.T) {
	final, err := status.New(codes.Unavailable, "stage 1 on node b: out of memory").WithDetails(&pb.StageFault{})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		err  error
		gone bool
	}{{final.Err(), false}, {status.Error(codes.Unavailable, "connection refused"), true}, {status.Error(codes.Canceled, "the connection is closing"), true}, {status.Error(codes.InvalidArgument, "x"), false}} {
		got := NewRelay(nil, nil).classify(t.Context(), "n", c.err)
		if !errors.Is(got, c.err) || errors.Is(got, endpoint.ErrDriverGone) != c.gone {
			t.Errorf("%v is told as %v", c.err, got)
		}
	}
}

// TestRelayIsWell: a coordinator that does not reach the driver either keeps its connection,
// on which it answers other forwards.
func TestRelayIsWell(t *testing.T) {
	r := NewRelay(nil, nil)
	conn, err := grpc.NewClient("passthrough:///relay", grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	r.conns["relay"] = conn
	defer r.Close()
	gone, _ := status.New(codes.Unavailable, "coordinator a does not answer").WithDetails(&pb.ErrorCause{Code: pb.ErrorCause_DRIVER_GONE})
	told := gone.Err()
	if got := r.classify(t.Context(), "relay", told); !errors.Is(got, endpoint.ErrDriverGone) || r.conns["relay"] == nil {
		t.Errorf("%v; connections: %d", got, len(r.conns))
	}
	if got := r.classify(t.Context(), "relay", status.Error(codes.Unavailable, "connection refused")); !errors.Is(got, endpoint.ErrDriverGone) || r.conns["relay"] != nil {
		t.Errorf("%v; connections: %d", got, len(r.conns))
	}
}

// A coordinator that has a forward and is frozen or cut off is given up; one that misses a
// question now and then is not.
func TestWhileThere(t *testing.T) {
	for _, c := range []struct {
		name    string
		answers []bool // the last one again and again
		gone    bool
	}{{"well", []bool{true}, false}, {"busy", []bool{false, true, false, true}, false}, {"frozen", []bool{true, false}, true}} {
		synctest.Test(t, func(t *testing.T) {
			asked, gone := 0, 0
			call, stop := withHeartbeat(t.Context(), func(context.Context) bool {
				asked++
				return c.answers[min(asked, len(c.answers))-1]
			}, func() { gone++ })
			<-time.After(10*heartbeatInterval + heartbeatInterval/2)
			synctest.Wait()
			if etcdDone := call.Err() != nil; etcdDone != c.gone || (gone == 1) != c.gone {
				t.Errorf("%s: ended is %v, gone %d times", c.name, etcdDone, gone)
			}
			stop()
		})
	}
}
