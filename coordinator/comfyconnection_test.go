// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestComfyConnection: a kept line goes on to work, and one that the cluster does not
// know is replaced.
func TestComfyConnection(t *testing.T) { simulate(t, testComfyConnection) }

func testComfyConnection(t *testing.T) {
	c := newCluster(t)
	co := c.new("one:1")
	secret := func(line string) string {
		t.Helper()
		parsed, err := identity.ParseConnection(line)
		if err != nil {
			t.Fatal(err)
		}
		return parsed.Secret
	}
	first, err := co.ComfyConnection(t.Context(), "comfyui", "")
	if err != nil {
		t.Fatal(err)
	}
	if again, err := co.ComfyConnection(t.Context(), "comfyui", first); err != nil || again != first {
		t.Errorf("the same again: %v, another line %t", err, again != first)
	}
	stored, err := store.Get(t.Context(), c.store, store.ClientKey("comfyui"))
	if err != nil {
		t.Fatal(err)
	}
	stored.Value.Scopes = []string{"run", "deploy", "lend"} // as an earlier release wrote it
	if _, err := store.Update(t.Context(), c.store, store.ClientKey("comfyui"), stored.Value, stored.Revision); err != nil {
		t.Fatal(err)
	}
	if again, err := co.ComfyConnection(t.Context(), "comfyui", first); err != nil || again != first {
		t.Errorf("after an upgrade: %v, another line %t", err, again != first)
	}
	if stored, err = store.Get(t.Context(), c.store, store.ClientKey("comfyui")); err != nil || len(stored.Value.GetScopes()) != len(Scopes()) {
		t.Errorf("scopes after an upgrade: %v, %v", stored.Value.GetScopes(), err)
	}
	moved := c.new("two:2")
	if again, err := moved.ComfyConnection(t.Context(), "comfyui", first); err != nil || again == first || secret(again) != secret(first) {
		t.Errorf("after a move: %v; want other addresses and the same secret", err)
	}
	lost, err := co.ComfyConnection(t.Context(), "comfyui", "")
	if err != nil || secret(lost) == secret(first) {
		t.Fatalf("a line that was lost: %v, want another secret", err)
	}
	if _, err := co.RevokeToken(c.as(identity.RoleOperator), &pb.RevokeTokenRequest{Client: "comfyui"}); err != nil {
		t.Fatal(err)
	}
	if again, err := co.ComfyConnection(t.Context(), "comfyui", lost); err != nil || secret(again) == secret(lost) {
		t.Errorf("one that was revoked: %v, want another secret", err)
	}
	if _, err := store.Get(t.Context(), c.store, store.ClientKey("comfyui")); err != nil {
		t.Error(err)
	}
}
