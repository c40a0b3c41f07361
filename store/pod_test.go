// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// TestClaimForPod: the next pod on a machine is the same node, and nobody else is.
func TestClaimForPod(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	s := b.coordinator(t)
	pod := func(c *identity.Credentials, uid, machine string) *distorchv1.PodRecord {
		return &distorchv1.PodRecord{KeyHash: c.Self().KeyHash, Account: "apps/agent", Pod: "agent-" + uid, PodUid: uid, Machine: machine}
	}
	claim := func(what string, p *distorchv1.PodRecord, want error) {
		t.Helper()
		if err := s.ClaimForPod(t.Context(), "m1", p); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", what, err, want)
		}
	}
	first, second := b.credentials(t, identity.RoleAgent, "m1"), b.credentials(t, identity.RoleAgent, "m1")
	claim("the first pod", pod(first, "1", "m1"), nil)
	claim("again", pod(first, "1", "m1"), nil)
	link, err := encode(LinkKey(first.Self().ID).name, &distorchv1.LinkRecord{Node: first.Self().ID})
	if err != nil {
		t.Fatal(err)
	}
	lease, err := s.client.Grant(t.Context(), 600)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.client.Put(t.Context(), LinkKey(first.Self().ID).name, link, clientv3.WithLease(lease.ID)); err != nil {
		t.Fatal(err)
	}
	claim("while the first measures its machine", pod(second, "2", "m1"), ErrHeld)
	if _, err := s.client.Revoke(t.Context(), lease.ID); err != nil {
		t.Fatal(err)
	}
	if _, err := Put(t.Context(), s, NodeKey(first.Self().ID), &distorchv1.NodeRecord{Id: first.Self().ID, Name: "m1"}); err != nil {
		t.Fatal(err)
	}
	if _, err := Put(t.Context(), s, CordonKey(first.Self().ID), &distorchv1.CordonRecord{Name: "m1", Drain: true}); err != nil {
		t.Fatal(err)
	}
	claim("while the first runs", pod(second, "2", "m1"), ErrHeld)
	if err := Delete(t.Context(), s, NodeKey(first.Self().ID), 0); err != nil {
		t.Fatal(err)
	}
	var taken *identity.NameTakenError
	if err := s.ClaimForPod(t.Context(), "m1", pod(second, "2", "m2")); !errors.As(err, &taken) {
		t.Errorf("a pod of another machine: got %v", err)
	}
	other := pod(second, "2", "m1")
	other.Account = "apps/other"
	if err := s.ClaimForPod(t.Context(), "m1", other); !errors.As(err, &taken) {
		t.Errorf("another service account: got %v", err)
	}
	claim("the next pod", pod(second, "2", "m1"), nil)
	if e, err := Get(t.Context(), s, CordonKey(second.Self().ID)); err != nil || !e.Value.GetDrain() {
		t.Errorf("the cordon did not stay with the node: %v, %v", e.Value, err)
	}
	if e, err := Get(t.Context(), s, RemovedKey(first.Self().ID)); err != nil || !e.Leased {
		t.Errorf("the pod before is not shut out for the time of its certificate: %v, %v", e, err)
	}
	if _, err := b.dial(t.Context(), first); !errors.Is(err, ErrDenied) {
		t.Errorf("the pod before may read on: %v", err)
	}

	if err := s.RemoveNode(t.Context(), "m1"); err != nil {
		t.Fatal(err)
	}
	claim("a pod that was removed", pod(second, "2", "m1"), ErrShutOut)
	third := b.credentials(t, identity.RoleAgent, "m1")
	for what, c := range map[string]*identity.Credentials{"its key": second, "another key": third} {
		if err := s.ClaimForPod(t.Context(), "m1_2", pod(c, "2", "m1")); !errors.Is(err, ErrShutOut) {
			t.Errorf("a pod that was removed came back under another name with %s: %v", what, err)
		}
	}
	claim("the one after it", pod(third, "3", "m1"), nil)
	known, err := Get(t.Context(), s, PodKey("m1"))
	if err != nil {
		t.Fatal(err)
	}
	if err := s.RemoveNode(t.Context(), "m1"); err != nil {
		t.Fatal(err)
	}
	for _, when := range []string{"after an operator removed the node", "after another coordinator did it"} {
		if err := s.RemovePodNode(t.Context(), known); err != nil {
			t.Errorf("%s: %v", when, err)
		}
	}
	if _, err := Get(t.Context(), s, PodKey("m1")); !errors.Is(err, ErrNotFound) {
		t.Errorf("a machine that is gone is still known: %v", err)
	}
}

// TestPodTakesNoOtherName: a machine that joined by a token keeps its name.
func TestPodTakesNoOtherName(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.agent(t, "m1")
	c := b.credentials(t, identity.RoleAgent, "m1")
	err := b.coordinator(t).ClaimForPod(t.Context(), "m1", &distorchv1.PodRecord{KeyHash: c.Self().KeyHash, Account: "apps/agent", PodUid: "1", Machine: "m1"})
	if _, taken := errors.AsType[*identity.NameTakenError](err); !taken {
		t.Errorf("got %v", err)
	}
}
