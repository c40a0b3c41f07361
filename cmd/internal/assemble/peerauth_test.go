// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"errors"
	"slices"
	"testing"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestMembers: what runs on a drained node moves to the other; one that is removed is
// refused by every peer, also by one that has just started.
func TestMembers(t *testing.T) { simulate(t, testMembers) }

func testMembers(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	control := pb.NewControlClient(conn)
	cfg := testConfig(t.TempDir())
	nodes := map[string]*process{"a": startAgentWith(t, "a", token(t, conn), cfg), "b": startAgent(t, "b", token(t, conn), t.TempDir())}
	deploy(t, conn)
	from := await(t, conn, "a deployment", ready).Plan.Stages[0].NodeName
	if _, err := control.Cordon(t.Context(), &pb.CordonRequest{Node: from, Drain: true}); err != nil {
		t.Fatal(err)
	}
	on := func(p *pb.Plan, node string) bool {
		return slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return s.NodeName == node })
	}
	await(t, conn, "another node to take it over", func(d *pb.DeploymentStatus) bool { return d.Ready && !on(d.Plan, from) })
	for end := time.Now().Add(time.Minute); ; <-time.After(20 * time.Millisecond) { // until the endpoint has let go
		res, err := control.Cordon(t.Context(), &pb.CordonRequest{Node: from, Look: true})
		if err == nil && len(res.Staying) == 0 {
			break
		}
		if time.Now().After(end) {
			t.Fatalf("left on the drained node: %v, %v", res, err)
		}
	}
	if _, err := control.Cordon(t.Context(), &pb.CordonRequest{Node: from, Lift: true}); err != nil {
		t.Error(err)
	}
	all, err := control.ListNodes(t.Context(), &pb.ListNodesRequest{Signs: true})
	if err != nil || len(all.Nodes) != 2 {
		t.Fatalf("%v, %v", all, err)
	}
	for _, n := range all.Nodes {
		if s := n.Signs; n.Cordoned || s.GetLeaseSeconds() == 0 || s.GetHeartbeat() != "answers" || s.GetGossip() != "alive" && s.GetGossip() != "unknown" {
			t.Errorf("%s: %v", n.Record.Name, n)
		}
	}

	a, b := nodes["a"], nodes["b"]
	creds, err := b.dir.Load(identity.SlotNode)
	if err != nil {
		t.Fatal(err)
	}
	// taken says whether somebody's port takes b.
	taken := func(address, protocol string) bool {
		c, err := creds.Dial(testContext(t), address, protocol, identity.Expect{})
		if err != nil {
			return false
		}
		defer func() { _ = c.Close() }()
		if err := c.SetReadDeadline(time.Now().Add(200 * time.Millisecond)); err != nil {
			t.Fatal(err)
		}
		_, err = c.Read(make([]byte, 1))
		timeout, ok := errors.AsType[interface {
			error
			Timeout() bool
		}](err)
		return err == nil || ok && timeout.Timeout()
	}
	if !taken(a.address, identity.ALPNGossip) || !taken(co.address, identity.ALPNGossip) {
		t.Fatal("b is refused before it is removed")
	}
	if _, err := control.RemoveNode(t.Context(), &pb.RemoveNodeRequest{Name: "b"}); err != nil {
		t.Fatal(err)
	}
	if err := <-b.done; !errors.Is(err, store.ErrDenied) {
		t.Errorf("its agent ended: %v", err)
	}
	b.done <- nil
	for end := time.Now().Add(time.Minute); taken(a.address, identity.ALPNGossip) || taken(co.address, identity.ALPNControl); {
		if time.Now().After(end) {
			t.Fatal("b is taken a minute after it was removed")
		}
	}
	a.stop()
	co.stop() // whom a could ask
	if ids, err := a.dir.Refused(); err != nil || !slices.Equal(ids, []string{creds.Self().ID}) {
		t.Errorf("a keeps %v, %v", ids, err)
	}
}
