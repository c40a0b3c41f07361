// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// A node that goes is written down once, with the time at which it was seen to be gone,
// and forgotten when it is back or its name is taken away.
func TestAttendance(t *testing.T) {
	st, ids := joined(t, "a", "b", "c")
	seen, now := &presenceTracker{}, time.Unix(1000, 0)
	for name, id := range ids {
		register(st, id, name)
	}
	seen.observe(st, now)
	if got := seen.changes(st); len(got) != 0 {
		t.Errorf("all are there, and yet %v", got)
	}
	delete(st.Nodes, ids["b"])
	seen.observe(st, now)
	seen.observe(st, now.Add(time.Hour)) // before anybody leads
	want := map[string]*pb.LeftRecord{ids["b"]: {Name: "b", Address: "b:7800", SinceUnix: 1000}}
	if diff := cmp.Diff(want, seen.changes(st), protocmp.Transform()); diff != "" {
		t.Error(diff)
	}
	st.Left[ids["b"]] = store.Entry[*pb.LeftRecord]{Value: want[ids["b"]]}
	if got := seen.changes(st); len(got) != 0 {
		t.Errorf("written again: %v", got)
	}
	register(st, ids["b"], "b")
	seen.observe(st, now)
	if got := seen.changes(st); len(got) != 1 || got[ids["b"]] != nil {
		t.Errorf("b is back: %v", got)
	}
	delete(st.Nodes, ids["b"])
	delete(st.Left, ids["b"])
	again := &presenceTracker{} // another coordinator, which never saw b
	again.observe(st, now)
	if diff := cmp.Diff(map[string]*pb.LeftRecord{ids["b"]: {Name: "b", SinceUnix: 1000}}, again.changes(st), protocmp.Transform()); diff != "" {
		t.Error(diff)
	}
	st.Links[ids["b"]] = store.Entry[*pb.LinkRecord]{Value: &pb.LinkRecord{MeasuringUnix: 1}}
	if got := again.changes(st); len(got) != 0 {
		t.Errorf("b is about to come: %v", got)
	}
	st.Left[ids["b"]] = store.Entry[*pb.LeftRecord]{Value: want[ids["b"]]}
	delete(st.Names, "b")
	seen.observe(st, now)
	if got := seen.changes(st); len(got) != 1 || got[ids["b"]] != nil || len(seen.seen) != 2 {
		t.Errorf("b was removed: %v", got)
	}
}

// A node that starts again is waited for, whatever its clock says, and not for ever.
func TestComing(t *testing.T) {
	st, ids := joined(t, "b")
	co, now := &presenceTracker{}, time.Unix(100_000, 0)
	st.Nodes[ids["b"]] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Name: "b", Incarnation: "b1"}}
	co.observe(st, now)
	delete(st.Nodes, ids["b"])
	co.observe(st, now)
	if got := co.pending(st, now.Add(time.Second)); len(got) != 1 || got[0].Sure {
		t.Errorf("just gone: %+v", got)
	}
	if got := co.pending(st, now.Add(restartGrace)); len(got) != 0 {
		t.Errorf("gone for long: %+v", got)
	}
	for _, clock := range []int64{1, 1 << 40} { // far behind, far ahead
		delete(st.Links, ids["b"])
		co.observe(st, now)
		now = now.Add(time.Hour)
		st.Links[ids["b"]] = store.Entry[*pb.LinkRecord]{Value: &pb.LinkRecord{MeasuringUnix: clock}}
		co.observe(st, now)
		if got := co.pending(st, now.Add(time.Second)); len(got) != 1 || !got[0].Sure || got[0].Seconds != (calibrationTime-time.Second).Seconds() {
			t.Errorf("it has started, its clock says %d: %+v", clock, got)
		}
		if got := co.pending(st, now.Add(2*calibrationTime)); len(got) != 0 {
			t.Errorf("it does not get ready: %+v", got)
		}
	}
}

// A coordinator that begins knows that the agent of its own process comes.
func TestComingBeside(t *testing.T) {
	st, ids := joined(t, "a", "b")
	co, now := &presenceTracker{local: ids["a"]}, time.Unix(100_000, 0)
	co.observe(st, now)
	if got := co.pending(st, now.Add(time.Second)); len(got) != 1 || got[0].Node != ids["a"] || !got[0].Sure || !got[0].Own {
		t.Errorf("just begun: %+v", got)
	}
	if got := co.pending(st, now.Add(calibrationTime)); len(got) != 0 {
		t.Errorf("it does not get ready: %+v", got)
	}
	st.Nodes[ids["a"]] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Name: "a", Incarnation: "a1"}}
	co.observe(st, now)
	delete(st.Nodes, ids["a"])
	co.observe(st, now)
	if got := co.pending(st, now.Add(time.Second)); len(got) != 1 || got[0].Sure {
		t.Errorf("it was there, and is gone: %+v", got)
	}
}

// joined is a state in which nodes have names, each with its id.
func joined(t *testing.T, names ...string) (*store.State, map[string]string) {
	t.Helper()
	st, ids := &store.State{
		Nodes: map[string]store.Entry[*pb.NodeRecord]{}, Links: map[string]store.Entry[*pb.LinkRecord]{},
		Names: map[string]store.Entry[*wrapperspb.StringValue]{}, Left: map[string]store.Entry[*pb.LeftRecord]{},
	}, map[string]string{}
	for i, name := range names {
		hash := fmt.Sprintf("sha256:%02x%062x", i+1, 0)
		id, err := identity.NodeIDOf(hash)
		if err != nil {
			t.Fatal(err)
		}
		st.Names[name], ids[name] = store.Entry[*wrapperspb.StringValue]{Value: wrapperspb.String(hash)}, id
	}
	return st, ids
}

func register(st *store.State, id, name string) {
	st.Nodes[id] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: id, Name: name, Address: name + ":7800"}}
}
