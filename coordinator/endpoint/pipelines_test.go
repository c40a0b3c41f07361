// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// branch is a forward's answer in short.
func (w *stages) branch(t *testing.T, s *Server, run string, step, branch uint32) *Answer {
	t.Helper()
	f := w.forward(s, run, step)
	f.Branch = branch
	a, err := s.Ask(t.Context(), f)
	if err != nil {
		t.Fatalf("step %d, branch %d: %v", step, branch, err)
	}
	return a
}

// A plan serves by the pipeline that is loaded, and by the others as they come. Where they
// compute other bits than each other, each branch has its own, and the sentence says from
// which step on that is not so.
func TestPipelinesServeAsTheyLoad(t *testing.T) { synctest.Test(t, testPipelinesServeAsTheyLoad) }

func testPipelinesServeAsTheyLoad(t *testing.T) {
	s, w := newStages(t)
	pair := func(epoch uint64) *pb.Plan {
		p := planOf(epoch, "native/1/f32", "a", "b")
		p.Objective, p.Numerics = "pair", "stable for this plan"
		p.Stages[1].Pipeline, p.Stages[1].FirstBlock, p.Stages[1].NumericsClass = 1, 0, "torch/x/f32"
		return p
	}
	w.mu.Lock()
	w.now.Loading = []int{1}
	w.mu.Unlock()
	w.place(pair(2), "")
	for branch := range uint32(2) {
		if a := w.branch(t, s, "early", 0, branch); a.Pipeline != 0 || len(a.Stages) != 1 || a.Stages[0].Node != "a" {
			t.Errorf("branch %d was answered by pipeline %d, stages %v", branch, a.Pipeline, a.Stages)
		}
	}
	w.mu.Lock()
	w.now.Loading = nil
	w.mu.Unlock()
	w.place(pair(2), "")
	for end := time.Now().Add(waitLimit); w.branch(t, s, "probe", 0, 1).Pipeline != 1; {
		if time.Now().After(end) {
			t.Fatal("the other pipeline does not serve")
		}
	}
	for step := range uint32(3) {
		for branch := range uint32(2) {
			if a := w.branch(t, s, "later", step, branch); a.Pipeline != int(branch) || a.Numerics != "stable for this plan" || a.Class != "native/1/f32 | torch/x/f32" {
				t.Errorf("step %d, branch %d: pipeline %d, %s, class %s", step, branch, a.Pipeline, a.Numerics, a.Class)
			}
		}
	}
	w.kill("b")
	w.until("the endpoint to blame b", func() bool { return len(w.underSuspicion) > 0 })
	a := w.branch(t, s, "later", 3, 1)
	if want := "changed at step 4 (torch/x/f32 → native/1/f32, blocks 0-3)"; a.Pipeline != 0 || !strings.HasPrefix(a.Numerics, want) {
		t.Errorf("after b was lost: pipeline %d, %s, want %s", a.Pipeline, a.Numerics, want)
	}
}
