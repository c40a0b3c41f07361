// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/history"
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

type clientKey struct{}

// OnBehalf is for a call within this process that the HTTPS endpoint makes for a
// client that it has admitted, with the scope that the call takes.
func OnBehalf(ctx context.Context, client string) context.Context {
	return context.WithValue(ctx, clientKey{}, client)
}

type operatorKey struct{}

// AsOperator gives a call within this process an operator's rights. The HTTPS endpoint uses it
// after it has checked the dashboard's scope for that call.
func AsOperator(ctx context.Context) context.Context {
	return context.WithValue(context.WithValue(ctx, clientKey{}, nil), operatorKey{}, true)
}

// Client is the client that a call is made for, with OnBehalf.
func Client(ctx context.Context) (name string, ok bool) {
	name, ok = ctx.Value(clientKey{}).(string)
	return name, ok
}

// createClient makes a client's token, or another in the place of one that
// expired.
func (c *Coordinator) createClient(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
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
	all, err := store.List(ctx, c.cfg.Store, store.Clients())
	if err != nil {
		return nil, err
	}
	now := time.Now()
	before := int64(0)
	for _, e := range all.Entries {
		switch {
		case e.Value.GetName() != name:
		case now.Unix() < e.Value.GetExpiresUnix():
			return nil, fmt.Errorf("client %s has a token already; `distorch token create --client %s` makes one for another client, and `distorch token revoke %s` ends this one: %w",
				name, unusedClientName(name, all.Entries), name, store.ErrExists)
		default:
			before = e.Revision
		}
	}
	if len(all.Entries) >= maxClients {
		return nil, invalid("the limit of %d client tokens is reached; revoke some with `distorch token revoke`", len(all.Entries))
	}
	connection, err := c.cfg.Credentials.NewConnection(c.cfg.Addresses())
	if err != nil {
		return nil, fmt.Errorf("create token: %w", err)
	}
	text, err := connection.Text()
	if err != nil {
		return nil, fmt.Errorf("create token: %w", err)
	}
	hash := identity.SecretHash(connection.Secret)
	_, err = store.Update(ctx, c.cfg.Store, store.ClientKey(name), &pb.ClientRecord{
		Name: name, SecretHash: hash[:], Scopes: scopes, CreatedUnix: now.Unix(), ExpiresUnix: now.Add(ttl).Unix(),
	}, before)
	if err != nil {
		return nil, err
	}
	c.log.Info("client token created", "client", name, "scopes", scopes, "ttl", ttl)
	c.cfg.Events.Emit(history.TokenChanged{Role: "client", Client: name})
	return &pb.CreateTokenResponse{Token: text, Caution: c.cfg.Caution(false)}, nil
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

// ListTokens lists the clients of the HTTPS endpoint by name, without secrets.
func (c *Coordinator) ListTokens(ctx context.Context, _ *pb.ListTokensRequest) (*pb.ListTokensResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	all, err := store.List(ctx, c.cfg.Store, store.Clients())
	if err != nil {
		return nil, toStatus(err)
	}
	out := &pb.ListTokensResponse{}
	for _, e := range all.Entries {
		e.Value.SecretHash, e.Value.ParentHash = nil, nil
		out.Clients = append(out.Clients, e.Value)
	}
	slices.SortFunc(out.Clients, func(a, b *pb.ClientRecord) int { return cmp.Compare(a.Name, b.Name) })
	return out, nil
}

// RevokeToken ends a client's token at once.
func (c *Coordinator) RevokeToken(ctx context.Context, req *pb.RevokeTokenRequest) (*pb.RevokeTokenResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	name := req.GetClient()
	if err := identity.ValidName(name); err != nil {
		return nil, toStatus(invalid("client: %w", err))
	}
	all, err := store.List(ctx, c.cfg.Store, store.Clients())
	if err != nil {
		return nil, toStatus(err)
	}
	var names []string
	for _, e := range all.Entries {
		if e.Value.GetName() != name {
			names = append(names, e.Value.GetName())
			continue
		}
		err := store.Delete(ctx, c.cfg.Store, store.ClientKey(name), e.Revision)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return nil, toStatus(err)
		}
		if err := c.forgetClientMachine(ctx, name); err != nil {
			c.log.Warn("cannot remove the record of a revoked client's machine", "client", name, "error", err)
		}
		c.log.Info("client token revoked", "client", name)
		c.cfg.Events.Emit(history.TokenChanged{Role: "client", Client: name, Revoked: true})
		return &pb.RevokeTokenResponse{}, nil
	}
	return nil, toStatus(&UnknownError{Kind: kindToken, Name: name, Nearest: nearest(name, names)})
}

// clientOf returns the client that a call is made for, or "" for an operator's call.
func clientOf(ctx context.Context) string {
	name, _ := Client(ctx)
	return name
}

// grantAllScopes adds to a stored token the scopes that did not exist when it was created.
func (c *Coordinator) grantAllScopes(ctx context.Context, e store.Entry[*pb.ClientRecord]) error {
	all, err := parseScopes(nil)
	if err != nil || slices.Equal(all, e.Value.GetScopes()) {
		return err
	}
	e.Value.Scopes = all
	_, err = store.Update(ctx, c.cfg.Store, store.ClientKey(e.Value.GetName()), e.Value, e.Revision)
	return err
}
