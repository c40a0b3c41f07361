// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// A step may be under way on a drained node that does not answer, until plans do without it.
func TestDrivenSilently(t *testing.T) {
	var wrong error
	stats := func(context.Context, string, string, *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		return nil, wrong
	}
	c := newOffline(Config{Stats: stats})
	st := &store.State{
		Nodes:  map[string]store.Entry[*pb.NodeRecord]{"n-a": {Value: &pb.NodeRecord{Id: "n-a", Incarnation: "a1"}}},
		Plans:  map[string]store.Entry[*pb.Plan]{"demo": {Value: &pb.Plan{Relieves: 1, Stages: []*pb.Stage{{Node: "n-b"}}}}},
		Blames: map[store.NodeOf]store.Entry[*pb.BlameRecord]{},
	}
	driven := func(what string, want ...string) {
		t.Helper()
		if got := c.statuses.stats.supersededInUse(t.Context(), st, "n-a"); !slices.Equal(got, want) {
			t.Errorf("%s: %v, want %v", what, got, want)
		}
	}
	driven("it has no stages any more")
	wrong = status.Error(codes.DeadlineExceeded, "no answer")
	driven("it does not answer", "demo")
	st.Blames[store.NodeOf{Of: "n-a", Node: store.PeerPart("")}] = store.Entry[*pb.BlameRecord]{Value: &pb.BlameRecord{Incarnation: "a1"}}
	driven("plans do without it")
}
