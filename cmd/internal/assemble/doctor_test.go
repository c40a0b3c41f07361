// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// TestDiagnose asks nodes what is wrong with them, through the coordinator.
func TestDiagnose(t *testing.T) { simulate(t, testDiagnose) }

func testDiagnose(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	control := pb.NewControlClient(conn)
	for _, name := range []string{"a", "b"} {
		startAgent(t, name, token(t, conn), t.TempDir())
	}
	res, err := control.Diagnose(t.Context(), &pb.DiagnoseRequest{Node: "a"})
	if err != nil {
		t.Fatal(err)
	}
	var facts diagnose.Facts
	if err := json.Unmarshal(res.Facts, &facts); err != nil {
		t.Fatal(err)
	}
	if res.Node != "a" || res.UnixNanos == 0 || facts.Node != "a" || facts.RAM.Total <= 0 || !facts.RAM.Running || facts.Certificate.Until.IsZero() {
		t.Errorf("%+v, %+v", res, facts)
	}
	checks := map[string]pb.Finding_Severity{}
	for _, f := range res.Findings {
		checks[f.Check] = f.Severity
	}
	for _, c := range []string{diagnose.CheckMemory, diagnose.CheckModels, diagnose.CheckDisk, diagnose.CheckClock, diagnose.CheckPort} {
		if checks[c] == pb.Finding_SEVERITY_UNSPECIFIED {
			t.Errorf("no finding of %s in %v", c, res.Findings)
		}
	}
	if len(res.Peers) != 1 || res.Peers[0].Name != "b" || res.Peers[0].Failure != "" || res.Peers[0].RoundTrip.AsDuration() <= 0 {
		t.Errorf("peers: %v", res.Peers)
	}

	one, err := control.Diagnose(t.Context(), &pb.DiagnoseRequest{Node: "b", Reach: "a"})
	if err != nil || len(one.Findings) != 0 || len(one.Facts) != 0 || len(one.Peers) != 1 || one.Peers[0].Name != "a" || one.Peers[0].Failure != "" {
		t.Errorf("%v, %v", one, err)
	}
	for _, r := range []*pb.DiagnoseRequest{{Node: "c"}, {Node: "a", Reach: "c"}} {
		if _, err := control.Diagnose(t.Context(), r); status.Code(err) != codes.NotFound || !strings.Contains(err.Error(), `no node "c" here`) {
			t.Errorf("%v: %v", r, err)
		}
	}

	nodes, err := control.ListNodes(t.Context(), &pb.ListNodesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes.Nodes { // what cards this machine has is its own affair
		for _, s := range n.Record.SeenDevices {
			if s.Model == "" || len(s.Sources) == 0 || s.UsedAs == "" && s.Reason == "" {
				t.Errorf("%v", s)
			}
		}
	}

	// A node answers a coordinator, nobody else.
	creds, err := co.dir.Load(identity.SlotOperator)
	if err != nil {
		t.Fatal(err)
	}
	agent, err := network.NewClient(testContext(t), nodes.Nodes[0].Record.Address, creds.ClientCredentials(identity.Expect{}))
	if err != nil {
		t.Fatal(err)
	}
	defer agent.Close()
	if _, err := pb.NewNodeServiceClient(agent).Diagnose(t.Context(), &pb.DiagnoseRequest{}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("an operator's call: %v", err)
	}
	if _, err := pb.NewSupportClient(agent).Collect(t.Context(), &pb.CollectRequest{}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("an operator's call of an agent's Support: %v", err)
	}
	checkCollect(t, co, pb.NewSupportClient(conn), nodes.Nodes[1].Record.Id)
}

// checkCollect checks that a coordinator relays an operator's requests for logs and settings, and
// refuses those of other roles.
func checkCollect(t *testing.T, co *process, support pb.SupportClient, nodeB string) {
	self, err := co.dir.Load(identity.SlotCoordinator)
	if err != nil {
		t.Fatal(err)
	}
	if res, err := support.Collect(t.Context(), &pb.CollectRequest{Node: nodeB}); !strings.Contains(res.GetSettings(), "agent.name: b\n") {
		t.Errorf("node b: %v, %v", res, err)
	}
	eventually(t, "the coordinator to see its own record", func() bool {
		_, err := support.Collect(t.Context(), &pb.CollectRequest{Coordinator: self.Self().ID})
		return status.Code(err) != codes.NotFound
	})
	if res, err := support.Collect(t.Context(), &pb.CollectRequest{Coordinator: self.Self().ID}); !strings.Contains(res.GetSettings(), "agent.name:\n") {
		t.Errorf("the coordinator: %v, %v", res, err)
	}
	for _, req := range []*pb.CollectRequest{{Node: "c"}, {Coordinator: "c"}} {
		if _, err := support.Collect(t.Context(), req); status.Code(err) != codes.NotFound {
			t.Errorf("%v: %v", req, err)
		}
	}
	ca, err := co.dir.CA()
	if err != nil {
		t.Fatal(err)
	}
	for _, role := range []identity.Role{identity.RoleAgent, identity.RoleClient} {
		dir, err := identity.OpenDir(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		creds, err := dir.Ensure(ca, identity.SlotNode, identity.Subject{Role: role, Name: "other"}, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		conn, err := network.NewClient(testContext(t), co.address, creds.ClientCredentials(identity.Expect{}))
		if err != nil {
			t.Fatal(err)
		}
		for _, req := range []*pb.CollectRequest{{}, {Node: nodeB}} {
			if _, err := pb.NewSupportClient(conn).Collect(t.Context(), req); status.Code(err) != codes.PermissionDenied {
				t.Errorf("role %s, request %v: %v", role, req, err)
			}
		}
		conn.Close()
	}
}

// TestNoPyTorch: a Python without PyTorch is named, and what is wrong with it.
func TestNoPyTorch(t *testing.T) {
	got := findTorch(t.Context(), torch.Search{Python: "/nonexistent/python"})
	if got.Problem != diagnose.TorchFailed && got.Problem != diagnose.TorchAbsent || got.Python != "/nonexistent/python" || got.Error == "" {
		t.Errorf("%+v", got)
	}
}
