// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wire

import (
	"testing"

	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A process that was started again tells from its first event on, though it has more of
// them than were heard of the one before.
func TestTellAfterRestart(t *testing.T) {
	j := &event.Journal{}
	for range 5 {
		j.Emit(event.NodeChanged{On: nodename.Of("a", ""), Change: event.NodeJoined})
	}
	for _, c := range []struct {
		name string
		req  *pb.EventsRequest
		want int
	}{
		{"the same process", &pb.EventsRequest{After: 3, Incarnation: j.Incarnation()}, 2},
		{"the one before", &pb.EventsRequest{After: 3, Incarnation: (&event.Journal{}).Incarnation()}, 5},
		{"an earlier version asks", &pb.EventsRequest{After: 3}, 2},
		{"an earlier version asks after a restart", &pb.EventsRequest{After: 9}, 5},
	} {
		var got *pb.EventsResponse
		if err := Tell(t.Context(), j, "a", c.req, func(r *pb.EventsResponse) error { got = r; return nil }); err != nil {
			t.Fatal(err)
		}
		if len(got.Events) != c.want || got.Incarnation != j.Incarnation() {
			t.Errorf("%s: %d events of %q, want %d of %q", c.name, len(got.Events), got.Incarnation, c.want, j.Incarnation())
		}
	}
}
