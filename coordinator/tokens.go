// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Scope is a part of the HTTPS endpoint that a client may use.
type Scope string

// Scopes.
const (
	ScopeRun    Scope = "run"    // lists, plans, blobs, forwards
	ScopeDeploy Scope = "deploy" // deployments that a client made
	ScopeLend   Scope = "lend"   // memory of devices
	ScopeRecord Scope = "record" // recorded graphs, in deployments and forwards

	ScopeWatch   Scope = "watch"   // the dashboard's views
	ScopeOperate Scope = "operate" // cordon, drain, unload and change any deployment
	ScopeInvite  Scope = "invite"  // join tokens for agents
)

// Scopes returns the scopes that a new client token has by default.
func Scopes() []Scope { return []Scope{ScopeRun, ScopeDeploy, ScopeLend, ScopeRecord} }

const (
	// DefaultClientTTL is how long a client's token works.
	DefaultClientTTL = 365 * 24 * time.Hour
	maxClientTTL     = 10 * 365 * 24 * time.Hour
	maxClients       = 10_000
)

// tokenService creates, lists and revokes join tokens and client tokens.
type tokenService struct {
	store       *store.Store
	credentials *identity.Credentials
	addresses   func() []string
	caution     func(joining bool) string
	events      event.Sink
	log         *slog.Logger
}

// createClient creates a client's token. It replaces an expired or suspended token of the same name.
func (t *tokenService) createClient(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	name, ttl := req.GetClient(), DefaultClientTTL
	if err := identity.ValidName(name); err != nil {
		return nil, invalid("client: %w", err)
	}
	if req.GetUses() != 0 {
		return nil, invalid("a client token has no limit on its uses: it works until it expires or is revoked")
	}
	if req.GetTtl() != nil {
		ttl = req.GetTtl().AsDuration()
	}
	if ttl < time.Second || ttl > maxClientTTL {
		return nil, invalid("client token lifetime (--ttl) is out of range: use 1s to %.0fd", maxClientTTL.Hours()/24)
	}
	scopes, err := parseScopes(req.GetScopes())
	if err != nil {
		return nil, err
	}
	all, err := store.List(ctx, t.store, store.Clients())
	if err != nil {
		return nil, err
	}
	now := time.Now()
	before := int64(0)
	for _, e := range all.Entries {
		switch {
		case e.Value.GetName() != name:
		case now.Unix() < e.Value.GetExpiresUnix() && !e.Value.GetSuspended():
			return nil, fmt.Errorf("client %s has a token already; `distorch token create --client %s` makes one for another client, and `distorch token revoke %s` ends this one: %w",
				name, unusedClientName(name, all.Entries), name, store.ErrExists)
		default:
			before = e.Revision
		}
	}
	if len(all.Entries) >= maxClients {
		return nil, invalid("the limit of %d client tokens is reached; revoke some with `distorch token revoke`", len(all.Entries))
	}
	connection, err := t.credentials.NewConnection(t.addresses())
	if err != nil {
		return nil, fmt.Errorf("create token: %w", err)
	}
	text, err := connection.Text()
	if err != nil {
		return nil, fmt.Errorf("create token: %w", err)
	}
	hash := identity.SecretHash(connection.Secret)
	_, err = store.Update(ctx, t.store, store.ClientKey(name), &pb.ClientRecord{
		Name: name, SecretHash: hash[:], Scopes: scopes, CreatedUnix: now.Unix(), ExpiresUnix: now.Add(ttl).Unix(),
	}, before)
	if err != nil {
		return nil, err
	}
	t.log.Info("client token created", "client", name, "scopes", scopes, "ttl", ttl)
	t.events.Emit(history.TokenChanged{Role: "client", Client: name})
	return &pb.CreateTokenResponse{Token: text, Caution: t.caution(false)}, nil
}

// unusedClientName returns the name with the lowest number behind it that no client has.
func unusedClientName(name string, clients []store.Entry[*pb.ClientRecord]) string {
	for n := 2; ; n++ {
		numbered := fmt.Sprintf("%.50s-%d", name, n)
		if !slices.ContainsFunc(clients, func(e store.Entry[*pb.ClientRecord]) bool { return e.Value.GetName() == numbered }) {
			return numbered
		}
	}
}

// parseScopes returns the requested scopes of a client token, in order and without duplicates.
// None means Scopes.
func parseScopes(asked []string) ([]string, error) {
	var out []string
	allowed := append(Scopes(), ScopeWatch)
	for _, s := range allowed {
		if len(asked) == 0 && s != ScopeWatch || slices.Contains(asked, string(s)) {
			out = append(out, string(s))
		}
	}
	for _, s := range asked {
		if Scope(s) == ScopeOperate || Scope(s) == ScopeInvite {
			return nil, invalid("scope %s is not for client tokens; only an operator's link from `distorch open` has it", s)
		}
		if !slices.Contains(allowed, Scope(s)) {
			return nil, invalid("scope %.40q: use %v", s, allowed)
		}
	}
	return out, nil
}

// listTokens implements [Coordinator.ListTokens].
func (t *tokenService) listTokens(ctx context.Context, _ *pb.ListTokensRequest) (*pb.ListTokensResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	all, err := store.List(ctx, t.store, store.Clients())
	if err != nil {
		return nil, toStatus(err)
	}
	out := &pb.ListTokensResponse{}
	for _, e := range all.Entries {
		e.Value.SecretHash, e.Value.ParentHash = nil, nil
		out.Clients = append(out.Clients, e.Value)
	}
	slices.SortFunc(out.Clients, func(a, b *pb.ClientRecord) int { return cmp.Compare(a.Name, b.Name) })
	if out.JoinTokens, err = t.store.ListJoinTokens(ctx); err != nil {
		return nil, toStatus(err)
	}
	for _, token := range out.JoinTokens {
		token.SecretHash = nil
	}
	return out, nil
}

// revokeToken implements [Coordinator.RevokeToken].
func (t *tokenService) revokeToken(ctx context.Context, req *pb.RevokeTokenRequest) (*pb.RevokeTokenResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	if id := req.GetJoinTokenId(); id != "" {
		return &pb.RevokeTokenResponse{}, toStatus(t.revokeJoinToken(ctx, id))
	}
	name := req.GetClient()
	e, err := t.findClient(ctx, name)
	if err != nil {
		return nil, toStatus(err)
	}
	if err := store.Delete(ctx, t.store, store.ClientKey(name), e.Revision); err != nil {
		return nil, toStatus(err)
	}
	if err := t.forgetClientMachine(ctx, name); err != nil {
		t.log.Warn("cannot remove the record of a revoked client's machine", "client", name, "error", err)
	}
	t.log.Info("client token revoked", "client", name)
	t.events.Emit(history.TokenChanged{Role: "client", Client: name, Revoked: true})
	return &pb.RevokeTokenResponse{}, nil
}

// revokeJoinToken revokes a join token that still admits a machine.
func (t *tokenService) revokeJoinToken(ctx context.Context, id string) error {
	usable, err := t.store.ListJoinTokens(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(usable, func(token *pb.TokenRecord) bool { return token.GetId() == id })
	if i < 0 {
		return &UnknownError{Kind: "join token", Name: id, Advice: "it may be used up or expired; `distorch token list` shows those that work"}
	}
	if err := t.store.RevokeJoinToken(ctx, id); err != nil {
		return err
	}
	role := "agent"
	if usable[i].GetCoordinator() {
		role = "coordinator"
	}
	t.log.Info("join token revoked", "token_id", id)
	t.events.Emit(history.TokenChanged{Role: role, Revoked: true})
	return nil
}

// resumeToken implements [Coordinator.ResumeToken].
func (t *tokenService) resumeToken(ctx context.Context, req *pb.ResumeTokenRequest) (*pb.ResumeTokenResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	name := req.GetClient()
	e, err := t.findClient(ctx, name)
	if err != nil || !e.Value.GetSuspended() {
		return &pb.ResumeTokenResponse{}, toStatus(err)
	}
	e.Value.Suspended = false
	if _, err := store.Update(ctx, t.store, store.ClientKey(name), e.Value, e.Revision); err != nil {
		return nil, toStatus(err)
	}
	t.log.Info("client token resumed", "client", name)
	t.events.Emit(history.TokenChanged{Role: "client", Client: name, Resumed: true})
	return &pb.ResumeTokenResponse{}, nil
}

// findClient returns a client's record, or an error that suggests the nearest name.
func (t *tokenService) findClient(ctx context.Context, name string) (found store.Entry[*pb.ClientRecord], _ error) {
	if err := identity.ValidName(name); err != nil {
		return found, invalid("client: %w", err)
	}
	all, err := store.List(ctx, t.store, store.Clients())
	if err != nil {
		return found, err
	}
	var names []string
	for _, e := range all.Entries {
		if e.Value.GetName() == name {
			return e, nil
		}
		names = append(names, e.Value.GetName())
	}
	return found, &UnknownError{Kind: kindToken, Name: name, Nearest: nearest(name, names)}
}

// grantAllScopes adds to a stored token the scopes that did not exist when it was created.
func (t *tokenService) grantAllScopes(ctx context.Context, e store.Entry[*pb.ClientRecord]) error {
	all, err := parseScopes(nil)
	if err != nil || slices.Equal(all, e.Value.GetScopes()) {
		return err
	}
	e.Value.Scopes = all
	_, err = store.Update(ctx, t.store, store.ClientKey(e.Value.GetName()), e.Value, e.Revision)
	return err
}

// forgetClientMachine removes the record of a client whose token is revoked.
func (t *tokenService) forgetClientMachine(ctx context.Context, client string) error {
	e, err := store.Get(ctx, t.store, store.ClientMachineKey(client))
	if err == nil {
		err = store.Delete(ctx, t.store, store.ClientMachineKey(client), e.Revision)
	}
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	return err
}

// comfyConnection implements [Coordinator.ComfyConnection].
func (t *tokenService) comfyConnection(ctx context.Context, client, kept string) (string, error) {
	all, err := store.List(ctx, t.store, store.Clients())
	if err != nil {
		return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
	}
	for _, e := range all.Entries {
		if e.Value.GetName() != client {
			continue
		}
		old, err := identity.ParseConnection(kept)
		hash := identity.SecretHash(old.Secret)
		isValid := err == nil && !e.Value.GetSuspended() && bytes.Equal(hash[:], e.Value.GetSecretHash())
		if isValid && time.Until(time.Unix(e.Value.GetExpiresUnix(), 0)) > renewClient {
			line, err := t.credentials.NewConnection(t.addresses())
			if err != nil {
				return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
			}
			if err := t.grantAllScopes(ctx, e); err != nil {
				return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
			}
			line.Secret = old.Secret
			return line.Text()
		}
		if err := store.Delete(ctx, t.store, store.ClientKey(client), e.Revision); err != nil && !errors.Is(err, store.ErrNotFound) {
			return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
		}
	}
	made, err := t.createClient(ctx, &pb.CreateTokenRequest{Client: client})
	if err != nil {
		return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
	}
	return made.GetToken(), nil
}

// maxTokenTTL is the longest lifetime of a join token.
const maxTokenTTL = 30 * 24 * time.Hour

// createToken implements [Coordinator.CreateToken].
func (t *tokenService) createToken(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	if req.GetClient() != "" {
		made, err := t.createClient(ctx, req)
		return made, toStatus(err)
	}
	ttl := identity.DefaultTokenTTL
	if req.GetTtl() != nil {
		ttl = req.GetTtl().AsDuration()
	}
	if ttl < time.Second || ttl > maxTokenTTL {
		return nil, toStatus(invalid("token lifetime (--ttl) is out of range: use 1s to %.0fd", maxTokenTTL.Hours()/24))
	}
	token, err := t.credentials.NewToken(t.addresses())
	if err != nil {
		return nil, toStatus(fmt.Errorf("create token: %w", err))
	}
	text, err := token.Text()
	if err != nil {
		return nil, toStatus(fmt.Errorf("create token: %w", err))
	}
	uses := max(1, int(req.GetUses()))
	if uses > store.MaxTokenUses {
		return nil, toStatus(invalid("a token for %d machines: at most %d", uses, store.MaxTokenUses))
	}
	create, role := t.store.CreateToken, "agent"
	if req.GetCoordinator() {
		create, role = t.store.CreateCoordinatorToken, "coordinator"
	}
	if err := create(ctx, token.ID, token.SecretHash(), ttl, uses); err != nil {
		return nil, toStatus(err)
	}
	t.log.Info("token created", "token_id", token.ID, "ttl", ttl, "uses", uses, "coordinator", req.GetCoordinator())
	t.events.Emit(history.TokenChanged{Role: role})
	return &pb.CreateTokenResponse{Token: text, Caution: t.caution(true)}, nil
}
