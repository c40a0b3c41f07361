// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/internal/modelfiles"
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
		was, is modelfiles.Version
		kept    bool
	}{
		"the same file":              {modelfiles.Version{Mark: "1", Sums: ""}, modelfiles.Version{Mark: "1", Sums: "s"}, true},
		"a copy that is whole":       {modelfiles.Version{Mark: "sums s", Sums: "s"}, modelfiles.Version{Mark: "2", Sums: "s"}, true},
		"a file that was changed":    {modelfiles.Version{Mark: "1", Sums: "s"}, modelfiles.Version{Mark: "2", Sums: "t"}, false},
		"a file that is not read":    {modelfiles.Version{Mark: "1", Sums: ""}, modelfiles.Version{Mark: "2", Sums: ""}, false},
		"a copy of another content":  {modelfiles.Version{Mark: "sums s", Sums: "s"}, modelfiles.Version{Mark: "sums t", Sums: "t"}, false},
		"a copy and an unknown file": {modelfiles.Version{Mark: "sums s", Sums: "s"}, modelfiles.Version{Mark: "2", Sums: ""}, false},
	} {
		closed := false
		before := &Deployment{Plan: p, Versions: map[string]modelfiles.Version{"model": {}, "second": tc.was}, Seats: store.Seats(p), Stages: []Stage{kept{func() { closed = true }}}}
		got := (&Deployment{Plan: p, Versions: map[string]modelfiles.Version{"model": {}, "second": tc.is, "added": {Mark: "3"}}, before: before}).HandOver([]store.Seat{{Stage: p.Stages[0]}})
		if (got[0] != nil) != tc.kept || closed == tc.kept {
			t.Errorf("%s: handed over: %v, freed: %v", name, got[0] != nil, closed)
		}
	}
}

// A load may evict the stages of other deployments whose plans were replaced too, and no others.
func TestFollowerOffersReplacedStagesForEviction(t *testing.T) {
	f := New(Config{})
	stageOf := func(name string) *stage.Stage {
		st := &stage.Stage{}
		f.loaded[name] = &Deployment{Plan: &pb.Plan{Deployment: name, Epoch: 1}, Stages: []Stage{&retired{st}}}
		return st
	}
	replaced := stageOf("replaced")
	stageOf("unchanged")
	sharedClosed := false
	f.loaded["shared"] = &Deployment{Plan: &pb.Plan{Epoch: 1}, Stages: []Stage{freed(func() { sharedClosed = true })}}
	outgoing := f.retireReplaced(map[string]*pb.Plan{"replaced": {Epoch: 2}, "shared": {Epoch: 2}, "unchanged": {Epoch: 1}})
	if len(outgoing) != 1 || outgoing[0] != replaced || !sharedClosed {
		t.Fatalf("%d stages are outgoing, shared stage closed: %v; want only the replaced stage, and true", len(outgoing), sharedClosed)
	}

	own, sibling := &stage.Stage{}, &stage.Stage{}
	got := (&Deployment{outgoing: outgoing}).Inherit(Handover{0: own, 1: sibling}, 0)
	if got.Previous != own || !slices.Equal(got.Outgoing, []*stage.Stage{replaced, sibling}) {
		t.Errorf("stage 0 inherits %+v, want its own previous stage and the two others as outgoing", got)
	}
}
