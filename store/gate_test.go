// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// newGateBench has its agents come through a gate, to an etcd that others use, too.
func newGateBench(t *testing.T) *bench {
	t.Helper()
	b := newBench(t)
	b.prefix = "/team-a"
	c, err := b.ca.Issue(identity.Subject{Role: identity.RoleEtcd, Name: "etcd"}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	b.gate, err = b.coordinator(t).OpenGate(t.Context(), GateConfig{
		Address: "127.0.0.1:0", TLS: c.ServerTLS([]string{identity.ALPNControl}), Cluster: b.ca.Cluster(),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = b.gate.Close() })
	return b
}

// TestGateGuards: an etcd of one's own protects agents' keys as the embedded one does.
func TestGateGuards(t *testing.T) {
	t.Parallel()
	agentWritesItsOwnKeysOnly(t, newGateBench(t))
}

// TestGate: an agent registers, watches and goes, and all keys have the prefix.
func TestGate(t *testing.T) {
	t.Parallel()
	b := newGateBench(t)
	admin := b.coordinator(t)
	agent, id := b.agent(t, "pc1")
	ctx := t.Context()
	registered := make(chan bool, 8)
	lease, err := agent.NewLease(LeaseConfig{Self: NodeKey(id), OnRegister: func(again bool) { registered <- again }})
	if err != nil {
		t.Fatal(err)
	}
	if err := SetLeased(lease, NodeKey(id), &distorchv1.NodeRecord{Id: id, Name: "pc1"}); err != nil {
		t.Fatal(err)
	}
	seen := make(chan error, 1)
	go func() {
		found := errors.New("found")
		err := Watch(ctx, agent, Plans(), func(c Change[*distorchv1.Plan]) error {
			if len(c.Entries) > 0 {
				return found
			}
			return nil
		})
		if errors.Is(err, found) {
			err = nil
		}
		seen <- err
	}()
	done := make(chan error, 1)
	go func() { done <- lease.Run(ctx) }()
	wait := func(what string, c <-chan bool) {
		t.Helper()
		select {
		case <-c:
		case err := <-done:
			t.Fatalf("%s: the lease ended: %v", what, err)
		case <-time.After(patience):
			t.Fatalf("waited too long for %s", what)
		}
	}
	wait("the registration", registered)
	if e, err := Get(ctx, admin, NodeKey(id)); err != nil || e.Value.GetName() != "pc1" || !e.Leased {
		t.Errorf("the coordinator reads %v, %v", e, err)
	}
	if _, err := Put(ctx, admin, PlanKey("demo"), &distorchv1.Plan{Deployment: "demo"}); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-seen:
		if err != nil {
			t.Errorf("watch: %v", err)
		}
	case <-time.After(patience):
		t.Error("the agent sees no plan")
	}

	b.prefix = ""
	all, err := b.coordinator(t).client.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithKeysOnly())
	if err != nil || len(all.Kvs) == 0 {
		t.Fatalf("%d keys, %v", len(all.Kvs), err)
	}
	for _, kv := range all.Kvs {
		if !strings.HasPrefix(string(kv.Key), "/team-a"+root) {
			t.Errorf("key %s is not below the prefix", kv.Key)
		}
	}

	if err := admin.RemoveNode(ctx, "pc1"); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-done:
		if !errors.Is(err, ErrDenied) {
			t.Errorf("the lease of a node that was removed: %v", err)
		}
	case <-time.After(patience):
		t.Error("a node that was removed stays registered")
	}
}
