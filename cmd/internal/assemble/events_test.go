// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestNodeComesBack: a node whose lease ended while it lived says that it is there again.
func TestNodeComesBack(t *testing.T) { simulate(t, testNodeComesBack) }

func testNodeComesBack(t *testing.T) {
	cfg := testConfig(t.TempDir())
	co := startCoordinator(t, cfg)
	conn := operator(t, co)
	startAgent(t, "a", token(t, conn), t.TempDir())
	cluster, err := co.dir.Cluster()
	if err != nil {
		t.Fatal(err)
	}
	st := openState(t, cfg, cluster.Etcd)
	defer st.Close()
	all, err := st.ReadState(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for id, e := range all.Nodes {
		if err := store.Expire(t.Context(), st, store.NodeKey(id), e.Revision); err != nil {
			t.Fatal(err)
		}
	}
	ctx, end := context.WithTimeout(t.Context(), 30*time.Second)
	defer end()
	stream, err := pb.NewControlClient(conn).Events(ctx, &pb.EventsRequest{Follow: true})
	if err != nil {
		t.Fatal(err)
	}
	for joined := 0; joined < 2; {
		next, err := stream.Recv()
		if err != nil {
			t.Fatalf("%v, after it joined %d times", err, joined)
		}
		for _, e := range next.Events {
			if e.Text == "node a joined" {
				joined++
			}
		}
	}
}

// A coordinator tells what happened in all processes of the cluster, and goes on with
// those that come later. The same is counted.
func TestEvents(t *testing.T) { simulate(t, testEvents) }

func testEvents(t *testing.T) {
	counted := metrics.New("test")
	co := startCoordinator(t, testConfig(t.TempDir()), func(c *Coordinator) { c.Metrics = counted })
	conn := operator(t, co)
	a := startAgent(t, "a", token(t, conn), t.TempDir())
	deploy(t, conn)
	await(t, conn, "stages", ready)
	control := pb.NewControlClient(conn)
	ctx, end := context.WithCancel(t.Context())
	defer end()
	stream, err := control.Events(ctx, &pb.EventsRequest{Follow: true, All: true})
	if err != nil {
		t.Fatal(err)
	}
	first, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}
	var said []string
	for _, e := range first.Events {
		from, _, _ := strings.Cut(e.From, " ")
		said = append(said, from+": "+e.Text)
	}
	for _, want := range []string{"a: node a joined", "coordinator: demo is placed on a: first plan"} {
		if !slices.Contains(said, want) {
			t.Errorf("%q is not among %q", want, said)
		}
	}
	if !slices.ContainsFunc(said, func(s string) bool { return strings.HasPrefix(s, "a: node a loaded demo in ") }) {
		t.Errorf("not told that weights were loaded: %q", said)
	}
	if len(first.Silent) > 0 {
		t.Errorf("silent: %q", first.Silent)
	}

	// What comes: a node that was not there, and a picture.
	startAgent(t, "b", token(t, conn), t.TempDir())
	if _, _, err := runForward(t, conn); err != nil {
		t.Fatal(err)
	}
	missing := map[string]bool{"b node_changed": true, "coordinator forward_done": true, "coordinator run_ended": true}
	for len(missing) > 0 {
		next, err := stream.Recv()
		if err != nil {
			t.Fatalf("%v, without %v", err, missing)
		}
		for _, e := range next.Events {
			from, _, _ := strings.Cut(e.From, " ")
			delete(missing, from+" "+e.Kind)
		}
	}
	w := httptest.NewRecorder()
	counted.Handler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/metrics", nil))
	for _, want := range []string{
		`distorch_forwards_total{deployment="demo",outcome="done"}`, `distorch_nodes{state="ready"} 2`, `distorch_node_info{node="`, `distorch_deployment_ready{deployment="demo"} 1`,
		`distorch_link_sent_bytes_total{peer="a"}`, `distorch_runs_open{deployment="demo"} 0`, "etcd_server_has_leader 1",
	} {
		if !strings.Contains(w.Body.String(), "\n"+want) {
			t.Errorf("/metrics lacks %s", want)
		}
	}

	// A node's certificate is not enough to ask.
	creds, err := a.dir.Load(identity.SlotNode)
	if err != nil {
		t.Fatal(err)
	}
	node, err := network.NewClient(testContext(t), co.address, creds.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}}))
	if err != nil {
		t.Fatal(err)
	}
	defer node.Close()
	for _, alone := range []bool{false, true} {
		asked, err := pb.NewControlClient(node).Events(t.Context(), &pb.EventsRequest{Alone: alone})
		if err == nil {
			_, err = asked.Recv()
		}
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("a node asks, alone %v: %v", alone, err)
		}
	}
}
