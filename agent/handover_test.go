// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// kept is a stage that can be given up without being freed.
type kept struct{ freed }

func (kept) Release() *stage.Stage { return &stage.Stage{} }

// TestHandOver: stages go over to the next plan where the file that it reads holds the same,
// if it was copied from others before and is this node's own by now, too.
func TestHandOver(t *testing.T) {
	p := &pb.Plan{Stages: []*pb.Stage{{Device: "cpu", Blocks: 8}}}
	for name, tc := range map[string]struct {
		was, is fileBytes
		kept    bool
	}{
		"the same file":              {fileBytes{"1", ""}, fileBytes{"1", "s"}, true},
		"a copy that is whole":       {fileBytes{"sums s", "s"}, fileBytes{"2", "s"}, true},
		"a file that was changed":    {fileBytes{"1", "s"}, fileBytes{"2", "t"}, false},
		"a file that is not read":    {fileBytes{"1", ""}, fileBytes{"2", ""}, false},
		"a copy of another content":  {fileBytes{"sums s", "s"}, fileBytes{"sums t", "t"}, false},
		"a copy and an unknown file": {fileBytes{"sums s", "s"}, fileBytes{"2", ""}, false},
	} {
		closed := false
		before := &held{plan: p, bytes: tc.was, indices: []int{0}, stages: []hosted{kept{func() { closed = true }}}}
		got := (&held{plan: p, bytes: tc.is, before: before}).handOver([]store.Seat{{Stage: p.Stages[0]}})
		if (got[0] != nil) != tc.kept || closed == tc.kept {
			t.Errorf("%s: handed over: %v, freed: %v", name, got[0] != nil, closed)
		}
	}
}

// A load may evict the stages of other deployments whose plans were replaced too, and no others.
func TestFollowerOffersReplacedStagesForEviction(t *testing.T) {
	f := newFollower()
	stageOf := func(name string) *stage.Stage {
		st := &stage.Stage{}
		f.held[name] = &held{plan: &pb.Plan{Deployment: name, Epoch: 1}, stages: []hosted{&retired{st}}}
		return st
	}
	replaced := stageOf("replaced")
	stageOf("unchanged")
	sharedClosed := false
	f.held["shared"] = &held{plan: &pb.Plan{Epoch: 1}, stages: []hosted{freed(func() { sharedClosed = true })}}
	outgoing := f.retireReplaced(map[string]*pb.Plan{"replaced": {Epoch: 2}, "shared": {Epoch: 2}, "unchanged": {Epoch: 1}})
	if len(outgoing) != 1 || outgoing[0] != replaced || !sharedClosed {
		t.Fatalf("%d stages are outgoing, shared stage closed: %v; want only the replaced stage, and true", len(outgoing), sharedClosed)
	}

	own, sibling := &stage.Stage{}, &stage.Stage{}
	got := (&held{outgoing: outgoing}).inherit(handed{0: own, 1: sibling}, 0)
	if got.previous != own || !slices.Equal(got.outgoing, []*stage.Stage{replaced, sibling}) {
		t.Errorf("stage 0 inherits %+v, want its own previous stage and the two others as outgoing", got)
	}
}
