// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// attended is a state in which nodes have names, each with its id.
func attended(t *testing.T, names ...string) (*store.State, map[string]string) {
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

func here(st *store.State, id, name string) {
	st.Nodes[id] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: id, Name: name, Address: name + ":7800"}}
}

// Those who ask for a node that is away, or for room while one is about to come, are
// told.
func TestAbsent(t *testing.T) {
	t.Parallel()
	st, ids := attended(t, "a", "b", "c", "d")
	here(st, ids["a"], "a")
	st.Left[ids["b"]] = store.Entry[*pb.LeftRecord]{Value: &pb.LeftRecord{Name: "b", Address: "b:7800", SinceUnix: 1000}}
	st.Links[ids["c"]] = store.Entry[*pb.LinkRecord]{Value: &pb.LinkRecord{Name: "c", MeasuringUnix: 2000}}
	want := []*pb.AbsentNode{
		{Name: "b", Id: ids["b"], Address: "b:7800", SinceUnix: 1000}, {Name: "c", Id: ids["c"], SinceUnix: 2000, Measuring: true}, {Name: "d", Id: ids["d"]},
	}
	if diff := cmp.Diff(want, clusterstate.Absent(st), protocmp.Transform()); diff != "" {
		t.Error(diff)
	}
	for name, text := range map[string]string{"a": "", "b": `no node "b" here: it is missing for `, "c": "still calibrating the machine", "d": "it is missing; start", "e": `no node "e" here`} {
		if _, err := findNode(st, name); text == "" && err != nil || text != "" && !strings.Contains(fmt.Sprint(err), text) {
			t.Errorf("%s: %v", name, err)
		}
	}
	room := &reconcile.Proposal{Err: errors.New("does not fit")}
	if err := mentionAbsent(st, room, nil); err != nil || !strings.Contains(room.Plan.Infeasible, "does not fit; c is still measuring") {
		t.Errorf("%v, %q", err, room.Plan.Infeasible)
	}
	for _, unknown := range []*UnknownError{{Kind: kindModel, Name: "x", Advice: "no node has one"}, {Kind: kindModel, Name: "x", Known: []string{"y"}}} {
		if err := mentionAbsent(st, nil, unknown); !strings.Contains(fmt.Sprint(err), "c is still measuring") {
			t.Error(err)
		}
	}
	delete(st.Links, ids["c"])
	unknown := &UnknownError{Kind: kindModel, Name: "x", Advice: "no node has one"}
	if err := mentionAbsent(st, nil, unknown); !strings.Contains(fmt.Sprint(err), "; missing: b, c, d (`distorch nodes`)") {
		t.Error(err)
	}
	if err := errors.New("x"); !errors.Is(mentionAbsent(st, nil, err), err) {
		t.Error("an error that has nothing to do with it has changed")
	}
}

// A node that has joined and is not registered may be starting: it is told of as that, can be
// excluded, and has its id when it is removed.
func TestNodeThatIsAway(t *testing.T) { simulate(t, testNodeThatIsAway) }

func testNodeThatIsAway(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 1e9})
	co, op, journal := c.new("one:1"), c.as(identity.RoleOperator), &event.Journal{}
	co.nodes.events = journal.Emit
	creds, err := c.ca.Issue(identity.Subject{Role: identity.RoleAgent, Name: "t"}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if err := c.store.ClaimName(t.Context(), "t", creds.Self().KeyHash); err != nil {
		t.Fatal(err)
	}
	put(c, store.LeftKey(creds.Self().ID), &pb.LeftRecord{Name: "t", SinceUnix: time.Now().Unix()})
	if _, err := co.Diagnose(op, &pb.DiagnoseRequest{Node: "t"}); !strings.Contains(fmt.Sprint(err), "try again in a few seconds") {
		t.Errorf("diagnose: %v", err)
	}
	if _, err := co.Deploy(op, &pb.DeployRequest{Spec: spec("demo", "m1", func(s *pb.DeploymentSpec) { s.Excludes = []string{"t"} })}); err != nil {
		t.Errorf("exclude: %v", err)
	}
	if _, err := co.RemoveNode(op, &pb.RemoveNodeRequest{Name: "t"}); err != nil {
		t.Fatal(err)
	}
	records, _ := journal.After(0, false)
	if e, _ := records[len(records)-1].Event.(event.NodeChanged); e.Change != event.NodeRemoved || e.NodeID != creds.Self().ID {
		t.Errorf("removed: %+v", e)
	}
}

func TestStoppedNodeIsNoWarning(t *testing.T) {
	t.Parallel()
	for gossip, want := range map[string]slog.Level{"left": slog.LevelInfo, "alive": slog.LevelInfo, "failed": slog.LevelWarn} {
		co := &departureRecorder{gossip: func(string) string { return gossip }}
		if got := co.nodeLeft("n-b", &pb.LeftRecord{Name: "b"}).Level(); got != want {
			t.Errorf("a node that gossip knows as %s leaves at level %v, want %v", gossip, got, want)
		}
	}
}

func TestMissingFileNamesAbsentNodes(t *testing.T) {
	t.Parallel()
	st, _ := attended(t, "den")
	st.Models = map[string]store.Entry[*pb.ModelRecord]{"id1": {Value: &pb.ModelRecord{Id: "id1", Name: "sdxl.safetensors"}}}
	index := newOffline(Config{}).catalog.indexer.Index(st)
	for name, want := range map[string]string{
		"sdxl.safetensors": fileGone + "; missing: den",
		"other":            "missing: den",
	} {
		if err := missingFile(st, index, "checkpoints", name, nil); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", name, err, want)
		}
	}
	if err := (&UnknownError{Kind: kindFile, Name: "x", Nearest: "y"}); !strings.Contains(err.Error(), "`distorch models`") {
		t.Errorf("%v does not name the command that lists files", err)
	}
}

func TestModelWithoutFileIsUsableWhileLoaded(t *testing.T) {
	simulate(t, testModelWithoutFileIsUsableWhileLoaded)
}

func testModelWithoutFileIsUsableWhileLoaded(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m"), modelRecord("m", "tiny.safetensors", tiny, tensor.F32))
	co, operator := c.new("one:1"), c.as(identity.RoleOperator)
	for plan, isUsable := range map[*pb.Plan]bool{
		{Model: "m", Stages: []*pb.Stage{{}}}:                   true,
		{Model: "m", Eviction: &pb.Eviction{InRam: &pb.Plan{}}}: true,
		{Model: "m", Eviction: &pb.Eviction{}}:                  false,
		{Model: "other", Stages: []*pb.Stage{{}}}:               false,
	} {
		put(c, store.PlanKey("d"), plan)
		check, err := co.CheckModel(operator, "tiny.safetensors", "")
		if isUsable && check.ID != "m" || !isUsable && !strings.Contains(fmt.Sprint(err), fileGone) {
			t.Errorf("with the plan %v: got %+v, %v", plan, check, err)
		}
	}
}
