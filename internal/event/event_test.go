// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package event

import (
	"bytes"
	"log/slog"
	"regexp"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/internal/base/nodename"
)

func sequences(all []Record, _ uint64) (out []uint64) {
	for _, r := range all {
		out = append(out, r.Sequence)
	}
	return out
}

// Events that come with every step leave those that people watch in the journal, and a
// follower sees all in order.
func TestJournal(t *testing.T) {
	var j Journal
	j.Emit(Leading{"a", true})
	for range 2 * keptSteps {
		j.Emit(ForwardDone{Outcome: OutcomeDone})
	}
	j.Emit(Leading{"a", false})
	last := uint64(2*keptSteps + 2)
	if diff := cmp.Diff([]uint64{1, last}, sequences(j.After(0, false))); diff != "" {
		t.Errorf("events to watch (-want +got):\n%s", diff)
	}
	all := sequences(j.After(0, true))
	if len(all) != keptSteps+2 || all[0] != 1 || all[1] != last-keptSteps || all[len(all)-1] != last {
		t.Errorf("all events: %d, %v …", len(all), all[:2])
	}
	if diff := cmp.Diff([]uint64{last - 1, last}, sequences(j.After(last-2, true))); diff != "" {
		t.Errorf("after a sequence (-want +got):\n%s", diff)
	}
	for range 3 * keptEvents {
		j.Emit(Leading{"a", true})
	}
	watched := sequences(j.After(0, false))
	if len(watched) != keptEvents || watched[0] != last+2*keptEvents+1 {
		t.Errorf("a full journal has %d events, the first is %d", len(watched), watched[0])
	}
}

func TestFloodKeepsOtherKinds(t *testing.T) {
	var j Journal
	j.Emit(StageLost{Deployment: "flux"})
	j.Emit(ForwardDone{Outcome: OutcomeDone, Repeats: 1})
	for range 3 * keptEvents {
		j.Emit(PromptQueued{})
	}
	got := sequences(j.After(0, false))
	if len(got) != keptEvents+2 || got[0] != 1 || got[1] != 2 {
		t.Errorf("%d events, beginning with %v; want the first two and %d of the flood", len(got), got[:2], keptEvents)
	}
}

func TestJournalNewer(t *testing.T) {
	var j Journal
	j.Emit(Leading{"a", true})
	<-j.Newer(0) // it is there already
	next := j.Newer(1)
	select {
	case <-next:
		t.Error("an event that is not there")
	default:
	}
	j.Emit(Leading{"a", false})
	<-next
	if _, last := j.After(1, false); last != 2 {
		t.Errorf("the newest is %d", last)
	}
}

func TestLog(t *testing.T) {
	var b bytes.Buffer
	var j Journal
	j.Emit(Leading{"a", true}) // before the log began
	end := j.Log(slog.New(slog.NewTextHandler(&b, nil)))
	j.Emit(PlanChanged{Deployment: "flux", Epoch: 3, Cause: CauseLeft, Why: "node b left the cluster", Nodes: []string{"a", "c"}})
	j.Emit(ForwardDone{Deployment: "flux"}) // debug: not shown
	end()
	got := regexp.MustCompile(`time=\S+ `).ReplaceAllString(b.String(), "")
	want := `level=INFO msg="plan changed" deployment=flux epoch=3 cause=node_left why="node b left the cluster" nodes="[a c]"` + "\n"
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// What people read.
func TestText(t *testing.T) {
	for _, tc := range []struct {
		event Event
		want  string
	}{
		{PlanChanged{Deployment: "flux", Cause: CauseLeft, Why: "node b left the cluster", Nodes: []string{"a", "c"}}, "flux is placed on a, c: node b left the cluster"},
		{PlanChanged{Deployment: "flux", Why: "first plan", Nodes: []string{"a", "c"}, Pipelines: 2, Split: "tokens"}, "flux is placed on a, c in 2 pipelines, with sequence parallelism: first plan"},
		{PlanChanged{Deployment: "flux", Cause: CauseLeft, Why: "node b left the cluster", NoRoom: "needs 24 GB"}, "flux cannot be placed (node b left the cluster): needs 24 GB"},
		{PlanChanged{Deployment: "flux", Cause: CauseRemoved, Why: "the deployment was removed"}, "flux has no plan any more: the deployment was removed"},
		{WeightsLoaded{Deployment: "flux", On: nodename.Of("a", ""), Seconds: 52.31}, "node a loaded flux in 52.3 s"},
		{WeightsLoaded{Deployment: "flux", On: nodename.Of("a", ""), Failed: "no such file"}, "node a could not load flux: no such file"},
		{WeightsCopied{Model: "m", On: nodename.Of("a", ""), From: "b", Bytes: 999_600_000, Seconds: 0.9996}, "node a copied 1 GB of m from b in 1 s"},
		{ForwardDone{Deployment: "flux", Step: 4, Outcome: OutcomeDone, Seconds: 123.4, Repeats: 2}, "flux step 5: done in 123 s, repeated 2 times"},
		{ForwardDone{Deployment: "flux", Step: 4, Outcome: OutcomeDone, Seconds: 123.4, Repeats: 1}, "flux step 5: done in 123 s, repeated once"},
		{NodeChanged{On: nodename.Of("b", ""), Change: NodeUnreachable, Peer: "a", Why: "no answer"}, "node b cannot be reached from node a: no answer"},
		{NodeChanged{On: nodename.Of("b", ""), Change: NodeReachable}, "node b can be reached again"},
		{NodeChanged{On: nodename.Of("b", ""), Change: NodeRemoved}, "node b was removed"},
		{NodeChanged{On: nodename.Of("b", ""), Change: NodeDrained}, "node b is being drained"},
		{MemoryLent{On: nodename.Of("a", ""), Device: "cuda:0", Bytes: 2e9}, "node a lends 1.9 GiB of cuda:0 to other programs"},
	} {
		if got := tc.event.Text(); got != tc.want {
			t.Errorf("%s: %q, want %q", tc.event.Kind(), got, tc.want)
		}
	}
}
