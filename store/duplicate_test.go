// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"testing"
	"time"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// TestTwins: two processes have one identity. The second takes the record, the first
// is told, leaves it alone, and has it back when the second ends.
func TestTwins(t *testing.T) { simulate(t, testTwins) }

func testTwins(t *testing.T, b *bench) {
	admin := b.coordinator(t)
	c := b.credentials(t, identity.RoleAgent, "pc1")
	id := c.Self().ID
	if err := admin.ClaimName(t.Context(), "pc1", c.Self().KeyHash); err != nil {
		t.Fatal(err)
	}
	at := func(address string) {
		t.Helper()
		until(t, admin, Nodes(), func(have map[string]*distorchv1.NodeRecord) bool {
			return have[NodeKey(id).name].GetAddress() == address
		})
	}
	taken := make(chan string, 8)
	begin := func(address string) (*Lease, context.CancelFunc, <-chan error) {
		l, err := b.open(t, c).NewLease(LeaseConfig{
			TTL: 5 * time.Second, Self: NodeKey(id),
			OnTaken: func(by *distorchv1.NodeRecord) { taken <- address + " by " + by.GetAddress() },
		})
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- l.Run(ctx) }()
		if err := PutLeased(t.Context(), l, ObservedKey("demo", id), &distorchv1.Observed{Message: address}); err != nil {
			t.Fatal(err)
		}
		if err := PutLeased(t.Context(), l, NodeKey(id), node(id, address)); err != nil {
			t.Fatal(err)
		}
		return l, cancel, done
	}
	first, endFirst, firstDone := begin("first:1")
	at("first:1")
	_, endSecond, secondDone := begin("second:1")
	if got := <-taken; got != "first:1 by second:1" {
		t.Error(got)
	}
	if err := PutLeased(t.Context(), first, NodeKey(id), node(id, "first:2")); err != nil {
		t.Error(err)
	}
	if err := DeleteLeased(t.Context(), first, ObservedKey("demo", id)); err != nil {
		t.Error(err)
	}
	at("second:1")
	if o, err := Get(t.Context(), admin, ObservedKey("demo", id)); err != nil || o.Value.GetMessage() != "second:1" {
		t.Errorf("the first one changed what the second says: %v, %v", o.Value, err)
	}
	endSecond()
	if err := <-secondDone; err != nil {
		t.Error(err)
	}
	at("first:2")

	// Somebody else removes the record: it comes back, unless the node was removed.
	if err := Delete(t.Context(), admin, NodeKey(id), 0); err != nil {
		t.Fatal(err)
	}
	at("first:2")
	if err := admin.RemoveNode(t.Context(), "pc1"); err != nil {
		t.Fatal(err)
	}
	if err := <-firstDone; !errors.Is(err, ErrDenied) {
		t.Errorf("a removed node ends with %v", err)
	}
	endFirst()
	if len(taken) > 0 {
		t.Errorf("told again: %s", <-taken)
	}
}
