// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestAbsentNode: what ran on a node that is gone is placed on another long before
// its lease ends. One that was only silent stays; one that lives behind a closed port
// registers again and is left alone.
func TestAbsentNode(t *testing.T) { simulate(t, testAbsentNode) }

func testAbsentNode(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 1e9})
	b := nodeRecord("b", 4e9)
	registered := make(chan struct{}, 4)
	lease, err := c.open().NewLease(store.LeaseConfig{TTL: time.Hour, Self: store.NodeKey("n-b"), OnRegister: func(bool) { registered <- struct{}{} }})
	if err != nil {
		t.Fatal(err)
	}
	put(c, store.LinkKey("n-b"), linkRecord("b"))
	put(c, store.HolderKey("m1", "n-b"), &pb.HolderRecord{Model: "m1", Node: "n-b"})
	ctx, end := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- lease.Run(ctx) }()
	defer func() {
		end()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}()
	if err := store.PutLeased(t.Context(), lease, store.NodeKey("n-b"), b); err != nil {
		t.Fatal(err)
	}
	<-registered

	var closed atomic.Bool
	called := make(chan string, 64)
	co := c.new("one:1")
	co.monitor.RefusesConnections = func(_ context.Context, address string) bool {
		called <- address
		return closed.Load()
	}
	co.cfg.Stats = func(_ context.Context, address, _ string, _ *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		if address == b.Address && closed.Load() {
			return nil, status.Error(codes.Unavailable, "connection refused")
		}
		return &pb.StageStatsResponse{}, nil
	}
	run, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- co.Run(run) }()
	defer func() {
		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}()
	<-co.Loaded()
	pin := func(s *pb.DeploymentSpec) { s.Excludes = []string{"a"} }
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1", pin)}); err != nil {
		t.Fatal(err)
	}
	c.until("a plan on b", planned("demo", 1))

	co.Suspect("n-b")
	if _, err := store.Get(t.Context(), c.store, store.NodeKey("n-b")); err != nil {
		t.Errorf("a node that answers: %v", err)
	}
	closed.Store(true)
	for gone := false; !gone; { // a case that is under way is not opened twice
		co.Suspect("n-b")
		select {
		case <-registered: // it lives
			gone = true
		case got := <-called:
			if got != b.Address {
				t.Errorf("called %s", got)
			}
		}
	}
	c.until("the plan without b", planned("demo", 2))
}

// TestBlame: a deployment leaves a node that cannot be reached though its record is there,
// and comes back for the next process alone. Two that do not reach each other are no neighbours.
func TestBlame(t *testing.T) { simulate(t, testBlame) }

func testBlame(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9})
	co, _ := c.run("one:1")
	<-co.Loaded()
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1", byLayers)}); err != nil {
		t.Fatal(err)
	}
	st := c.until("a plan", planned("demo", 1))
	before := st.Plans["demo"].Value
	first := before.Stages[0]
	co.Blame(endpoint.Blame{Node: first.Node, Incarnation: "another", Why: "it is gone"})
	co.Blame(endpoint.Blame{Node: first.Node, Incarnation: first.Incarnation, Why: "connection refused", Silent: true})
	st = c.until("a plan without the first node", planned("demo", 2))
	p := st.Plans["demo"].Value
	if p.Stages[0].Node == first.Node || p.Cause != "node "+first.NodeName+" lost" {
		t.Errorf("placed on %v because %q", stageNames(p), p.Cause)
	}
	if _, here := st.Nodes[first.Node]; !here || len(st.Blames) != 1 {
		t.Errorf("the record is there: %v, blames: %v", here, st.Blames)
	}
	if got, want := readiness.Outage(st, before), "node "+first.NodeName+" at "+first.Address+": connection refused; "; !strings.HasPrefix(got, want) || readiness.Outage(st, p) != "" {
		t.Errorf("where nothing else fits, status says %q", got)
	}
	answer, err := co.Status(c.as(identity.RoleOperator), &pb.StatusRequest{Name: "demo"})
	if err != nil {
		t.Fatal(err)
	}
	if got, want := answer.Deployments[0].Message, fmt.Sprintf("node %s lost, loading ", first.NodeName); !strings.HasPrefix(got, want) || !strings.Contains(got, " on "+p.Stages[0].NodeName) {
		t.Errorf("status says %q", got)
	}
}

// TestBlameOfNextPeer: what is known of the way to a process is not known of the next one. The
// event is of the node that is not reached, by all its names.
func TestBlameOfNextPeer(t *testing.T) { simulate(t, testBlameOfNextPeer) }

func testBlameOfNextPeer(t *testing.T) {
	c := newCluster(t)
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9})
	co, told := c.new("one:1"), make(chan event.NodeChanged, 2)
	co.monitor.Events = func(e event.Event) {
		if n, ok := e.(event.NodeChanged); ok && n.Change == event.NodeUnreachable {
			told <- n
		}
	}
	c.start(co)
	<-co.Loaded()
	for _, incarnation := range []string{"b1", "b2"} {
		b := nodeRecord("b", 4e9)
		b.Incarnation = incarnation
		put(c, store.NodeKey("n-b"), b)
		for newer := co.Changed(); co.state.Latest().Nodes["n-b"].Value.GetIncarnation() != incarnation; newer = co.Changed() {
			<-newer
		}
		co.monitor.Detect(t.Context(), health.Report{Node: "n-a", Incarnation: "a1", Peer: "n-b", Reason: "no route"})
		c.until("the way to "+incarnation, func(st *store.State) bool {
			return st.Blames[store.NodeOf{Of: "n-a", Node: "n-b"}].Value.GetPeerIncarnation() == incarnation
		})
		if e := <-told; e.On != nodename.Of("b", "n-b") || e.Peer != "a" || e.PeerID != "n-a" {
			t.Errorf("told is %+v", e)
		}
	}
}

// TestNotGiven: a node that no other gives a model's files has no part in plans that need
// them for a while, and longer the next time.
func TestNotGiven(t *testing.T) { simulate(t, testNotGiven) }

func testNotGiven(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 4e9})
	put(c, store.HolderKey("m1", "n-a"), &pb.HolderRecord{Model: "m1", Node: "n-a", Verified: true, Content: "c", Sums: "s"})
	b := nodeRecord("b", 4e9)
	put(c, store.LinkKey("n-b"), linkRecord("b"))
	put(c, store.NodeKey("n-b"), b)
	co, _ := c.run("one:1")
	<-co.Loaded()
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1", func(s *pb.DeploymentSpec) { s.Excludes = []string{"a"} })}); err != nil {
		t.Fatal(err)
	}
	way, length := store.NodeOf{Of: "n-b", Node: "m1"}, time.Duration(0)
	for epoch := uint64(1); epoch < 4; epoch += 2 {
		p := c.until("a plan on b", planned("demo", epoch)).Plans["demo"].Value
		if len(p.Stages) != 1 {
			t.Fatalf("epoch %d has no stage: %s", epoch, p.Infeasible)
		}
		put(c, store.ObservedKey("demo", "n-b"), &pb.Observed{
			Deployment: "demo", DeploymentId: p.DeploymentId, Node: "n-b", Epoch: epoch, Incarnation: "b1",
			State: pb.Observed_FAILED, Message: "a cannot be reached", File: store.CopiedFile("m1"),
		})
		st := c.until("a plan without it", planned("demo", epoch+1))
		if p := st.Plans["demo"].Value; len(p.Stages) > 0 || !strings.Contains(p.Infeasible, "a cannot be reached") || st.Blames[way].Value == nil {
			t.Fatalf("placed on %v, refused with %q, blames %v", stageNames(p), p.Infeasible, st.Blames)
		}
		if length = backoff.Next(length); st.Blames[way].Value.GetDuration().AsDuration() != length {
			t.Errorf("quarantined for %v, want %v", st.Blames[way].Value.GetDuration().AsDuration(), length)
		}
		if err := store.Expire(t.Context(), c.store, store.BlameKey("n-b", "m1"), st.Blames[way].Revision); err != nil {
			t.Fatal(err)
		}
	}
}
