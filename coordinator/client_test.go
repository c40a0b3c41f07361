// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

func TestClientTokens(t *testing.T) { simulate(t, testClientTokens) }

func testClientTokens(t *testing.T) {
	c := newCluster(t)
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	for name, tc := range map[string]struct {
		req  *pb.CreateTokenRequest
		text string
	}{
		"name":     {&pb.CreateTokenRequest{Client: "a/b"}, "client: name"},
		"scope":    {&pb.CreateTokenRequest{Client: "a", Scopes: []string{"run", "all"}}, `scope "all": use [run deploy lend record watch]`},
		"operate":  {&pb.CreateTokenRequest{Client: "a", Scopes: []string{"watch", "operate"}}, "scope operate is not for client tokens"},
		"invite":   {&pb.CreateTokenRequest{Client: "a", Scopes: []string{"invite"}}, "scope invite is not for client tokens"},
		"lifetime": {&pb.CreateTokenRequest{Client: "a", Ttl: durationpb.New(time.Millisecond)}, "use 1s to"},
		"forever":  {&pb.CreateTokenRequest{Client: "a", Ttl: durationpb.New(100 * 365 * 24 * time.Hour)}, "use 1s to"},
	} {
		if _, err := co.CreateToken(op, tc.req); status.Code(err) != codes.InvalidArgument || !strings.Contains(fmt.Sprint(err), tc.text) {
			t.Errorf("%s: %v, want %q", name, err, tc.text)
		}
	}
	made, err := co.CreateToken(op, &pb.CreateTokenRequest{Client: "comfy", Scopes: []string{"lend", "run", "run"}})
	if err != nil {
		t.Fatal(err)
	}
	line, err := identity.ParseConnection(made.Token)
	if err != nil || line.Addresses[0] != "one:1" || !line.CA.Equal(c.ca.Certificate()) {
		t.Fatalf("%v, %v", line, err)
	}
	e, err := store.Get(t.Context(), c.store, store.ClientKey("comfy"))
	if err != nil {
		t.Fatal(err)
	}
	hash := identity.SecretHash(line.Secret)
	if r := e.Value; string(r.SecretHash) != string(hash[:]) || strings.Join(r.Scopes, ",") != "run,lend" || r.ExpiresUnix-r.CreatedUnix != int64(DefaultClientTTL/time.Second) {
		t.Errorf("record %v", r)
	}
	if _, err := co.CreateToken(op, &pb.CreateTokenRequest{Client: "comfy"}); status.Code(err) != codes.AlreadyExists || !strings.Contains(err.Error(), "distorch token revoke comfy") {
		t.Errorf("a second one: %v", err)
	}
	// One that expired makes place.
	e.Value.ExpiresUnix = time.Now().Add(-time.Minute).Unix()
	if _, err := store.Update(t.Context(), c.store, store.ClientKey("comfy"), e.Value, e.Revision); err != nil {
		t.Fatal(err)
	}
	if _, err := co.CreateToken(op, &pb.CreateTokenRequest{Client: "comfy"}); err != nil {
		t.Errorf("in the place of one that expired: %v", err)
	}
	if _, err := co.RevokeToken(op, &pb.RevokeTokenRequest{Client: "comfi"}); status.Code(err) != codes.NotFound || !strings.Contains(err.Error(), `did you mean "comfy"? (`+"`distorch token list` lists them)") {
		t.Errorf("another name: %v", err)
	}
	if _, err := co.RevokeToken(op, &pb.RevokeTokenRequest{Client: "comfy"}); err != nil {
		t.Error(err)
	}
}

func TestSuspendedTokens(t *testing.T) { simulate(t, testSuspendedTokens) }

func testSuspendedTokens(t *testing.T) {
	c := newCluster(t)
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	record := func() *pb.ClientRecord {
		t.Helper()
		e, err := store.Get(t.Context(), c.store, store.ClientKey("pack"))
		if err != nil {
			t.Fatal(err)
		}
		return e.Value
	}
	line, err := co.ComfyConnection(t.Context(), "pack", "")
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		name        string
		call        func() error
		keepsSecret bool
	}{
		{"resuming", func() error { _, err := co.ResumeToken(op, &pb.ResumeTokenRequest{Client: "pack"}); return err }, true},
		{"a worker's request", func() error { _, err := co.ComfyConnection(t.Context(), "pack", line); return err }, false},
		{"creating", func() error { _, err := co.CreateToken(op, &pb.CreateTokenRequest{Client: "pack"}); return err }, false},
	} {
		if err := c.store.SuspendUnconfirmed(t.Context(), store.Revocations{}); err != nil {
			t.Fatal(err)
		}
		before := record()
		if err := step.call(); err != nil {
			t.Fatalf("%s: %v", step.name, err)
		}
		after := record()
		if keeps := string(after.SecretHash) == string(before.SecretHash); !before.Suspended || after.Suspended || keeps != step.keepsSecret {
			t.Errorf("%s: suspended %t and then %t, with the same secret: %t", step.name, before.Suspended, after.Suspended, keeps)
		}
	}
}

func TestJoinTokensAreListedAndRevoked(t *testing.T) { simulate(t, testJoinTokensAreListedAndRevoked) }

func testJoinTokensAreListedAndRevoked(t *testing.T) {
	c := newCluster(t)
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	create := func() identity.Token {
		t.Helper()
		made, err := co.CreateToken(op, &pb.CreateTokenRequest{})
		if err != nil {
			t.Fatal(err)
		}
		token, err := identity.ParseToken(made.Token)
		if err != nil {
			t.Fatal(err)
		}
		return token
	}
	redeem := func(token identity.Token) error {
		return c.store.RedeemToken(t.Context(), identity.Redemption{TokenID: token.ID, SecretHash: token.SecretHash(), Name: "den", KeyHash: "key", NodeID: "id"})
	}
	open, revoked, used := create(), create(), create()
	if _, err := co.RevokeToken(op, &pb.RevokeTokenRequest{JoinTokenId: revoked.ID}); err != nil {
		t.Fatal(err)
	}
	if err := redeem(revoked); !errors.Is(err, identity.ErrTokenExpired) {
		t.Errorf("joining with a revoked token: %v", err)
	}
	if err := redeem(used); err != nil {
		t.Fatal(err)
	}
	list, err := co.ListTokens(op, &pb.ListTokensRequest{})
	if all := list.GetJoinTokens(); err != nil || len(all) != 1 || all[0].Id != open.ID || all[0].SecretHash != nil {
		t.Errorf("the list has %v (%v), want only %s without its hash", all, err, open.ID)
	}
	if _, err := co.RevokeToken(op, &pb.RevokeTokenRequest{JoinTokenId: "a/b"}); status.Code(err) != codes.NotFound {
		t.Errorf("revoking an unknown token: %v", err)
	}
}
