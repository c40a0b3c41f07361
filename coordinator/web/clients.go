// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Client is who a request's token belongs to.
type Client struct {
	Name    string
	Scopes  []coordinator.Scope
	Expires time.Time

	isSuspended bool   // by a restore
	isSession   bool   // a browser's sign-in
	parent      []byte // the hash of the client that made a session's link; empty: an operator did
}

type secretHash = [sha256.Size]byte

// Clients finds a client by the hash of its secret.
type Clients interface {
	Client(secretHash [sha256.Size]byte) (Client, bool)
}

// Directory is the clients that the store has; a token that is revoked there
// stops working at once.
type Directory struct {
	loaded chan struct{}

	mu     sync.Mutex
	byHash map[[sha256.Size]byte]Client
	hashes map[string][sha256.Size]byte // by key
}

// NewDirectory is empty until Run has read the store.
func NewDirectory() *Directory {
	return &Directory{loaded: make(chan struct{}), byHash: map[[sha256.Size]byte]Client{}, hashes: map[string][sha256.Size]byte{}}
}

// Loaded is closed when Run has read all clients; until then nobody is known.
func (d *Directory) Loaded() <-chan struct{} { return d.loaded }

// Run follows the store until ctx ends.
func (d *Directory) Run(ctx context.Context, s *store.Store) error {
	var first sync.Once
	err := store.Watch(ctx, s, store.Clients(), func(c store.Change[*pb.ClientRecord]) error {
		d.take(c)
		first.Do(func() { close(d.loaded) })
		return nil
	})
	if err != nil {
		return fmt.Errorf("follow the clients' tokens: %w", err)
	}
	return nil
}

func (d *Directory) take(c store.Change[*pb.ClientRecord]) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if c.Reset {
		clear(d.byHash)
		clear(d.hashes)
	}
	drop := func(key string) {
		delete(d.byHash, d.hashes[key])
		delete(d.hashes, key)
	}
	for _, key := range c.Deleted {
		drop(key)
	}
	for _, e := range c.Entries {
		drop(e.Key)
		if len(e.Value.GetSecretHash()) != sha256.Size {
			continue
		}
		client := Client{Name: e.Value.GetName(), Expires: time.Unix(e.Value.GetExpiresUnix(), 0), isSession: e.Value.GetSession(), parent: e.Value.GetParentHash()}
		client.isSuspended = e.Value.GetSuspended()
		for _, scope := range e.Value.GetScopes() {
			client.Scopes = append(client.Scopes, coordinator.Scope(scope))
		}
		hash := [sha256.Size]byte(e.Value.GetSecretHash())
		d.byHash[hash], d.hashes[e.Key] = client, hash
	}
}

// Client implements Clients. A hash that is looked up tells nobody anything by
// the time that it takes.
func (d *Directory) Client(secretHash [sha256.Size]byte) (Client, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	c, ok := d.byHash[secretHash]
	if ok && len(c.parent) == sha256.Size { // a session ends with the client that made its link
		_, ok = d.byHash[[sha256.Size]byte(c.parent)]
	}
	return c, ok
}

const maxAuthorization = 256

// bearerHash returns the hash of a request's token, or false if it has none.
func bearerHash(r *http.Request) (secretHash, bool) {
	header := r.Header.Get("Authorization")
	kind, secret, _ := strings.Cut(header, " ")
	if !strings.EqualFold(kind, "bearer") || secret == "" || len(header) > maxAuthorization {
		return secretHash{}, false
	}
	return identity.SecretHash(strings.TrimSpace(secret)), true
}

// authenticate returns the client of a request, if its token has the scope. An empty scope
// accepts every token.
func (s *Server) authenticate(r *http.Request, scope coordinator.Scope) (Client, error) {
	hash, ok := bearerHash(r)
	if !ok {
		return Client{}, fail(CodeUnauthenticated, "the request has no token; send the header Authorization: Bearer SECRET, with the secret from the connection line that `distorch token create --client NAME` prints")
	}
	c, ok := s.cfg.Clients.Client(hash)
	switch {
	case !ok:
		return Client{}, fail(CodeUnauthenticated, "the token is unknown to this cluster, or was revoked; get another with `distorch token create --client NAME`")
	case time.Now().After(c.Expires) && c.isSession:
		return Client{}, fail(CodeUnauthenticated, "this page's session has expired; run `distorch open` for a new link")
	case time.Now().After(c.Expires):
		return Client{}, fail(CodeUnauthenticated, "the token of client %s expired on %s; get another with `distorch token create --client %s`", c.Name, c.Expires.UTC().Format(time.DateOnly), c.Name)
	case c.isSuspended:
		return Client{}, fail(CodeUnauthenticated, "the token of client %s is suspended, because the cluster was restored from a backup; on the coordinator, run `distorch token resume %[1]s`", c.Name)
	}
	if err := s.checkSource(r, c, scope); err != nil {
		return Client{}, err
	}
	if isPlainHTTP(r) {
		if scope != "" && scope != coordinator.ScopeWatch {
			return Client{}, fail(CodeForbidden, "page.listen is not encrypted, so it allows only the scope watch and not %s; use `distorch open`", scope)
		}
		c.Scopes = slices.DeleteFunc(slices.Clone(c.Scopes), func(s coordinator.Scope) bool { return s != coordinator.ScopeWatch })
	}
	if err := c.requireScope(scope); err != nil {
		return Client{}, err
	}
	return c, nil
}

// checkSource checks Host and Origin for browsers. Programs with a client token use any Host, so
// only their Origin is checked, and only on the page's routes.
func (s *Server) checkSource(r *http.Request, c Client, scope coordinator.Scope) error {
	if c.isSession || isPlainHTTP(r) {
		return s.checkBrowser(r)
	}
	if !slices.Contains(pageScopes(), string(scope)) {
		return nil
	}
	if err := s.originPolicy(r).CheckOrigin(r); err != nil {
		return fail(CodeForbidden, "%v", err)
	}
	return nil
}

// requireScope returns an error unless the client's token has the scope. Every token has the empty scope.
func (c Client) requireScope(scope coordinator.Scope) error {
	if scope == "" || slices.Contains(c.Scopes, scope) {
		return nil
	}
	if scope == coordinator.ScopeOperate || scope == coordinator.ScopeInvite {
		return fail(CodeForbidden, "this needs the scope %s, which only an operator's link has; run `distorch open` on the coordinator's machine", scope)
	}
	if c.isSession {
		return fail(CodeForbidden, "a page's session has no scope %s; use a connection line from `distorch token create --client NAME`", scope)
	}
	return fail(CodeForbidden, "the token of client %s has no scope %s (it has %s); on the coordinator, run `distorch token revoke %[1]s` and then `distorch token create --client %[1]s --scopes %[4]s`, and give this client the new connection line",
		c.Name, scope, scopeList(c.Scopes), scopeList(append(slices.Clone(c.Scopes), scope)))
}

func scopeList(scopes []coordinator.Scope) string {
	var out []string
	for _, s := range scopes {
		out = append(out, string(s))
	}
	return strings.Join(out, ",")
}
