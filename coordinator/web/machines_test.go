// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/machines"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// machineCluster has the busy node a, the idle node b and the missing node gone.
type machineCluster struct {
	*cluster
	cordons  []*pb.CordonRequest
	removed  []string
	examined []string
	onDoctor func()
}

func (c *machineCluster) State(context.Context) (*store.State, <-chan struct{}, error) {
	st := &store.State{
		Nodes: map[string]store.Entry[*pb.NodeRecord]{},
		Names: map[string]store.Entry[*wrapperspb.StringValue]{"gone": {Value: wrapperspb.String("sha256:" + strings.Repeat("1", 64))}},
	}
	for _, name := range []string{"a", "b"} {
		st.Nodes["n-"+name] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: "n-" + name, Name: name, Devices: []*pb.Device{
			{Name: "cpu", MemoryTotalBytes: 100, ReserveBytes: 10}, {Name: "cuda:0", Kind: "cuda", MemoryTotalBytes: 24},
		}}}
	}
	return st, c.Changed(), nil
}

func (*machineCluster) NodeUsage(_ context.Context, n *pb.NodeRecord) (*pb.NodeUsage, error) {
	return &pb.NodeUsage{InUse: n.Name == "a", Devices: []*pb.DeviceUsage{{Name: "cuda:0", OthersBytes: 4}}}, nil
}

func (c *machineCluster) Cordon(_ context.Context, r *pb.CordonRequest) (*pb.CordonResponse, error) {
	switch r.Node {
	case "nothing":
		return nil, status.Error(codes.NotFound, "no node nothing")
	case "pod":
		return nil, status.Error(codes.InvalidArgument, "it is cordoned in Kubernetes")
	}
	c.change(func() { c.cordons = append(c.cordons, r) })
	return &pb.CordonResponse{Node: r.Node, Staying: []*pb.Staying{{Deployment: "d", Reason: "it fits nowhere else"}}}, nil
}

func (c *machineCluster) RemoveNode(_ context.Context, r *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	c.change(func() { c.removed = append(c.removed, r.Name) })
	return &pb.RemoveNodeResponse{}, nil
}

func (*machineCluster) Check(context.Context) ([]Finding, error) { return nil, nil }

func (c *machineCluster) Diagnose(_ context.Context, names []string) ([]Finding, error) {
	var hook func()
	c.change(func() { c.examined, hook = names, c.onDoctor })
	if hook != nil {
		hook()
	}
	return []Finding{{Severity: "ok", Check: "disk", Machine: "b", Text: "fine"}, {Severity: "broken", Check: "port", Text: "closed", Fix: "open it"}}, nil
}

func newMachineRig(t *testing.T) (*rig, *machineCluster) {
	t.Helper()
	c := &machineCluster{cluster: newCluster()}
	operators := clients{identity.SecretHash("operator"): {Name: "operator", Scopes: []coordinator.Scope{coordinator.ScopeOperate}, Expires: time.Now().Add(time.Hour)}}
	return newRig(t, func(cfg *Config) { cfg.Control, cfg.Dashboard.Doctor, cfg.Clients = c, c, operators }), c
}

// machineAnswers gets every documented answer of the routes of machines, and checks their effects.
func (r *rig) machineAnswers() {
	m, c := newMachineRig(r.T)
	m.api = r.api
	expect := func(method, path string, want int, text string) {
		if a := m.do("operator", method, path, nil); a.status != want || !strings.Contains(string(a.body), text) {
			r.Errorf("%s %s: %d %s, want %d with %q", method, path, a.status, a.body, want, text)
		}
	}
	for _, verb := range []string{"cordon", "drain", "uncordon"} {
		expect("POST", "/v1/machines/a/"+verb, 200, "it fits nowhere else")
		expect("POST", "/v1/machines/nothing/"+verb, 404, "nothing")
	}
	expect("POST", "/v1/machines/pod/uncordon", 400, "Kubernetes")
	expect("DELETE", "/v1/machines/a", 409, "only a missing machine can be forgotten")
	expect("DELETE", "/v1/machines/nothing", 404, "there is no machine")
	expect("DELETE", "/v1/machines/gone", 204, "")
	expect("POST", "/v1/doctor?machine=nothing", 404, "there is no machine")
	c.change(func() { c.onDoctor = func() { expect("POST", "/v1/doctor", 409, "another check is running") } })
	expect("POST", "/v1/doctor", 200, "Found 1 problem. a was skipped")

	c.mu.Lock()
	defer c.mu.Unlock()
	var flags [][2]bool
	for _, req := range c.cordons {
		flags = append(flags, [2]bool{req.Drain, req.Lift})
	}
	if !slices.Equal(flags, [][2]bool{{false, false}, {true, false}, {false, true}}) {
		r.Errorf("drain and lift of cordon, drain and uncordon: %v", flags)
	}
	if !slices.Equal(c.removed, []string{"gone"}) || !slices.Equal(c.examined, []string{"b", "gone"}) {
		r.Errorf("removed %v and examined %v; want gone, and all but the busy a", c.removed, c.examined)
	}
}

func TestMachineObjectsMatchTheirSchemas(t *testing.T) {
	r, c := newMachineRig(t)
	plan := planOf(1, "native/1/f32", "a", "b")
	plan.Stages[0].Forecast = &pb.StageForecast{PeakBytes: 20, HopSeconds: 0.25}
	c.plan, c.specs["d"] = plan, &pb.DeploymentSpec{Name: "d"}
	in, err := machines.Read(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	v := machines.Build(in)
	for schema, objects := range map[string][]any{"Cluster": {v.Cluster}, "Machine": {v.Machines[0], v.Machines[2]}, "Link": {v.Links[0], v.Links[1]}} {
		for _, object := range objects {
			text, err := json.Marshal(object)
			if err == nil {
				err = r.api.validate("/components/schemas/"+schema, text)
			}
			if err != nil {
				t.Errorf("%s: %v", text, err)
			}
		}
	}
}
