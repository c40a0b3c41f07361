// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestApart: coordinators on machines of one name are told apart.
func TestApart(t *testing.T) {
	all := []*pb.CoordinatorStatus{
		{Record: &pb.CoordinatorRecord{Id: "0123456789", Name: "box"}},
		{Record: &pb.CoordinatorRecord{Id: "abcdefabcd", Name: "box"}},
		{Record: &pb.CoordinatorRecord{Id: "9876543210", Name: "den"}},
	}
	for i, want := range []string{"box (01234567)", "box (abcdefab)", "den"} {
		if got := uniqueName(newCoordinatorView(all[i]), all); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// TestWhatMayBeLost: with most coordinators away nothing can be removed, so that is not
// what is advised.
func TestWhatMayBeLost(t *testing.T) {
	three := func(states ...string) (v coordinatorsView) {
		for _, s := range states {
			v.Coordinators = append(v.Coordinators, coordinatorView{State: s, Votes: true})
		}
		return v
	}
	if text := quorumSummary(three("leads", "ready", nodeMissing)); !strings.Contains(text, "coordinators remove") {
		t.Errorf("one is missing: %s", text)
	}
	if text := quorumSummary(three("ready", nodeMissing, nodeMissing)); !strings.Contains(text, "distorch backup") || strings.Contains(text, "coordinators remove") {
		t.Errorf("two are missing: %s", text)
	}
}
