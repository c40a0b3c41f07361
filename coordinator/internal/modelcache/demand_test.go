// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/holds"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestLargestDemandCountsUntilItExpires(t *testing.T) {
	cl := &Cache{demands: map[demandKey]timedDemand{}}
	spec, start := &pb.DeploymentSpec{Name: "d", Client: "comfy"}, time.Unix(0, 0)
	cl.SetDemand(spec, "comfy", &pb.Demand{Ready: 8, Expected: 170, AnyClass: true}, start)
	cl.SetDemand(spec, "comfy", &pb.Demand{Ready: 2, Expected: 40}, start.Add(demandLifetime))
	cl.SetDemand(&pb.DeploymentSpec{Name: "of an operator"}, "comfy", &pb.Demand{Ready: 2, Expected: 40}, start)
	for i, want := range []*pb.Demand{{Ready: 8, Expected: 160, AnyClass: true}, {Ready: 2, Expected: 40}, nil} {
		got := cl.largestDemands(start.Add(time.Duration(i+1) * demandLifetime))
		if !proto.Equal(got["d"], want) || len(got) > 1 {
			t.Errorf("after %d lifetimes the demands are %v, want %v", i+1, got, want)
		}
	}
}

func TestEntryIsSharedWhileAnotherClientUsesIt(t *testing.T) {
	cl := &Cache{Config: Config{Self: "one"}, users: map[userKey]time.Time{}}
	st := &store.State{Claims: map[store.NodeOf]store.Entry[*pb.ClaimRecord]{
		{Of: "claimed", Node: "two"}: {Value: &pb.ClaimRecord{Clients: []string{"attic"}}},
	}}
	for i, use := range []struct {
		entry, client string
		at            time.Duration
		want          bool
	}{
		{"d", "den", 0, false},
		{"d", "den", 0, false},
		{"other", "attic", 0, false},
		{"claimed", "den", 0, true},
		{"d", "attic", time.Minute, true},
		{"d", "den", sharingTime, true},
		{"d", "den", sharingTime + 2*time.Minute, false},
	} {
		if got := cl.RecordUse(st, &pb.DeploymentSpec{Name: use.entry}, use.client, time.Unix(0, 0).Add(use.at)); got != use.want {
			t.Errorf("use %d, %+v: shared is %v", i, use, got)
		}
	}
}

func TestDemandOfAnImageOutlastsALongStep(t *testing.T) {
	cl, start := &Cache{demands: map[demandKey]timedDemand{}}, time.Unix(0, 0)
	run := holds.Key{Entry: "d", Client: "comfy", Run: "video"}
	cl.holds.Begin(run)
	cl.holds.Admit(run)
	cl.SetDemand(&pb.DeploymentSpec{Name: "d", Client: "comfy"}, "comfy", &pb.Demand{Ready: 2, Expected: 40}, start)
	if cl.largestDemands(start.Add(time.Hour))["d"] == nil {
		t.Error("the demand expired during a forward")
	}
	cl.holds.Finish(run, start)
	if cl.EndRun("comfy", "video"); len(cl.largestDemands(start.Add(time.Hour))) > 0 {
		t.Error("the demand outlasts its run")
	}
}
