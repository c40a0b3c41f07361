// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// sharedPlan has one stage, whose tokens these nodes share.
func sharedPlan(ids map[string]string, names ...string) *pb.Plan {
	s := &pb.Stage{Node: ids[names[0]], NodeName: names[0], Incarnation: "1", Split: "tokens"}
	for _, name := range names {
		s.Members = append(s.Members, &pb.Member{Node: ids[name], NodeName: name, Incarnation: "1"})
	}
	return &pb.Plan{Deployment: "tok", Epoch: 2, Stages: []*pb.Stage{s}}
}

// A leader that is idle knows of no problem; the cluster does.
func TestGoneMembersHaveAProblem(t *testing.T) {
	st, ids := attended(t, "a", "b", "c", "d")
	for _, name := range []string{"a", "b", "d"} {
		here(st, ids[name], name)
		st.Nodes[ids[name]].Value.Incarnation = "1"
	}
	st.Blames = map[store.NodeOf]store.Entry[*pb.BlameRecord]{{Of: ids["d"], Node: store.PeerPart("")}: {Value: &pb.BlameRecord{Incarnation: "1", Why: "it is frozen"}}}
	var got []string
	for _, m := range readiness.AddMemberProblems(st, sharedPlan(ids, "a", "b", "c", "d"), []*pb.StageStats{{Members: []*pb.MemberStats{{}, {}, {}, {}}}})[0].Members {
		got = append(got, m.Problem)
	}
	if diff := cmp.Diff([]string{"", "", "the node left the cluster; start its agent again", "it is frozen"}, got); diff != "" {
		t.Error(diff)
	}
}

func TestPlanChangedNamesMembers(t *testing.T) {
	e := convert.PlanEvent(sharedPlan(map[string]string{"a": "n-a", "b": "n-b"}, "a", "b"))
	if diff := cmp.Diff([]nodename.On{nodename.Of("a", "n-a"), nodename.Of("b", "n-b")}, e.PlacedOn); diff != "" || len(e.Nodes) != 2 {
		t.Errorf("%v: %s", e.Nodes, diff)
	}
}

func TestRecoveryWithNothingToRead(t *testing.T) {
	st, ids := attended(t, "a", "b")
	for name, id := range ids {
		here(st, id, name)
		st.Nodes[id].Value.Incarnation = "1"
	}
	p := sharedPlan(ids, "a", "b")
	p.Cause = "node c lost"
	if got, want := readiness.Recovery(st, p), "node c lost, continuing on a, b"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
}
