// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"testing"
	"testing/synctest"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The first answer without a member says so, whether it was lost in that forward or before.
func TestLostMemberIsToldOnce(t *testing.T) { synctest.Test(t, testLostMemberIsToldOnce) }

func testLostMemberIsToldOnce(t *testing.T) {
	s, w := newStages(t)
	w.now.Plan.Stages[0].Members = []*pb.Member{{Node: "n-a", NodeName: "a", Share: 0.5}, {Node: "n-c", NodeName: "c", Share: 0.5}}
	const absent = "node c is not taking part; the others compute its tokens too (`distorch status d` says why)"
	for step, c := range []struct {
		run     string
		without []uint32
		lost    []*pb.LostMember
		want    string
	}{
		{run: "r"},
		{"r", []uint32{1}, []*pb.LostMember{{Node: "n-c", Why: "it is frozen"}}, "node c lost; the others compute its tokens too (it is frozen)"},
		{run: "r", without: []uint32{1}},
		{run: "r"},
		{"r", []uint32{1}, nil, absent},
		{"next", []uint32{1}, nil, absent},
	} {
		w.done = func(d *pb.StageDone) { d.Without, d.Lost = c.without, c.lost }
		a := must(t, s, w.forward(s, c.run, uint32(step)))
		if a.Delay != c.want {
			t.Errorf("step %d: %q, want %q", step, a.Delay, c.want)
		}
		if (absentees{}).reportChanges(a); c.want != "" && a.Delay != c.want {
			t.Errorf("step %d, by a coordinator that has handed it on: %q", step, a.Delay)
		}
	}
}

func TestDelayNamesTheNodeInsteadOfTheStage(t *testing.T) {
	got := describeDelay(&Fault{Deployment: "d", Stage: 1, Node: "attic", Blocks: "blocks 4-7", Reason: "out of memory"})
	if want := "it was repeated, because node attic failed (out of memory)"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
}
