// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sessions issues the one-time codes of links to the page, and exchanges them for sessions.
//
// A session is a client record with a short lifetime. The store holds only hashes of codes and
// tokens, and every coordinator accepts both. Only coordinator/web imports this package.
package sessions

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// CodeTTL is how long a link works.
	CodeTTL = 2 * time.Minute
	// TTL is how long a session works.
	TTL = 12 * time.Hour
	// MaxPerIssuer limits the unused codes, and the sessions, of one client or of all operators
	// together. A further one evicts the oldest.
	MaxPerIssuer = 128

	codeBytes  = 16
	tokenBytes = 32
)

// Errors of Redeem. The page shows them.
var (
	ErrMalformed = errors.New("this link is incomplete; copy the whole link, or run `distorch open` for a new one")
	ErrUnknown   = errors.New("this link was already used or has expired; run `distorch open` for a new one")
	ErrExpired   = errors.New("this link has expired, because a link works for two minutes; run `distorch open` for a new one")
	ErrOrphaned  = errors.New("the connection line that made this link was revoked or has expired; get another with `distorch token create --client NAME --scopes watch`")
)

type (
	record = *pb.ClientRecord
	entry  = store.Entry[record]
)

// Manager keeps codes and sessions in a store. It has no state of its own.
type Manager struct {
	Store *store.Store
	Now   func() time.Time
}

// Issuer is the client that asks for a link. The zero value is an operator.
type Issuer struct {
	Name       string
	SecretHash []byte
}

// Session is a browser's sign-in.
type Session struct {
	Name    string
	Token   string
	Scopes  []string
	Expires time.Time
}

// CreateCode returns a one-time code for a session with the scopes, and the code's expiry. The
// caller has checked that the issuer may grant them.
func (m Manager) CreateCode(ctx context.Context, by Issuer, scopes []string) (code string, expires time.Time, err error) {
	codes, err := store.List(ctx, m.Store, store.Codes())
	if err == nil {
		err = m.deleteAll(ctx, store.CodeKey, excess(codes.Entries, by.SecretHash))
	}
	if err != nil {
		return "", time.Time{}, fmt.Errorf("create a link: %w", err)
	}
	name := "page-" + hex.EncodeToString(randomBytes(5))
	if by.Name != "" {
		name = fmt.Sprintf("%.40s-%s", by.Name, name)
	}
	now := m.Now()
	code, expires = hex.EncodeToString(randomBytes(codeBytes)), now.Add(CodeTTL).Truncate(time.Second)
	_, err = store.Create(ctx, m.Store, codeKey(code), &pb.ClientRecord{
		Name: name, Scopes: scopes, CreatedUnix: now.Unix(), ExpiresUnix: expires.Unix(), Session: true, ParentHash: by.SecretHash,
	})
	if err != nil {
		return "", time.Time{}, fmt.Errorf("create a link: %w", err)
	}
	return code, expires, nil
}

// Redeem exchanges a code for a session, which gets only those of the code's scopes that are in
// allowed. One transaction deletes the code and creates the session, so exactly one caller wins.
func (m Manager) Redeem(ctx context.Context, code string, allowed []string) (Session, error) {
	if raw, err := hex.DecodeString(code); err != nil || len(raw) != codeBytes {
		return Session{}, ErrMalformed
	}
	link, err := store.Get(ctx, m.Store, codeKey(code))
	now := m.Now()
	switch {
	case errors.Is(err, store.ErrNotFound):
		return Session{}, ErrUnknown
	case err != nil:
		return Session{}, fmt.Errorf("sign in: %w", err)
	case isExpired(link.Value, now):
		return Session{}, ErrExpired
	}
	clients, err := store.List(ctx, m.Store, store.Clients())
	if err != nil {
		return Session{}, fmt.Errorf("sign in: %w", err)
	}
	token := base64.RawURLEncoding.EncodeToString(randomBytes(tokenBytes))
	session, err := newSession(link.Value, token, allowed, clients.Entries, now)
	if err != nil {
		return Session{}, err
	}
	if err := m.deleteAll(ctx, store.ClientKey, excess(clients.Entries, session.ParentHash)); err != nil {
		return Session{}, fmt.Errorf("sign in: %w", err)
	}
	_, err = store.UpdateAll(ctx, m.Store,
		store.Write[record]{Key: codeKey(code), Revision: link.Revision},
		store.Write[record]{Key: store.ClientKey(session.Name), Value: session})
	if errors.Is(err, store.ErrConflict) {
		return Session{}, ErrUnknown
	}
	if err != nil {
		return Session{}, fmt.Errorf("sign in: %w", err)
	}
	return Session{Name: session.Name, Token: token, Scopes: session.Scopes, Expires: time.Unix(session.ExpiresUnix, 0)}, nil
}

// newSession returns the record of a link's session. It ends no later than the client that made the link.
func newSession(link record, token string, allowed []string, clients []entry, now time.Time) (record, error) {
	hash := identity.SecretHash(token)
	session := &pb.ClientRecord{
		Name: link.GetName(), SecretHash: hash[:], CreatedUnix: now.Unix(), ExpiresUnix: now.Add(TTL).Unix(), Session: true, ParentHash: link.GetParentHash(),
		Scopes: slices.DeleteFunc(slices.Clone(link.GetScopes()), func(s string) bool { return !slices.Contains(allowed, s) }),
	}
	if len(session.ParentHash) == 0 {
		return session, nil
	}
	parent := findByHash(clients, session.ParentHash)
	if parent == nil || isExpired(parent, now) {
		return nil, ErrOrphaned
	}
	session.ExpiresUnix = min(session.ExpiresUnix, parent.GetExpiresUnix())
	return session, nil
}

// End deletes the session with a name.
func (m Manager) End(ctx context.Context, name string) error {
	return store.Delete(ctx, m.Store, store.ClientKey(name), 0)
}

// Sweep deletes expired codes, expired sessions, and the sessions of revoked clients.
func (m Manager) Sweep(ctx context.Context) error {
	codes, err := store.List(ctx, m.Store, store.Codes())
	if err != nil {
		return err
	}
	clients, err := store.List(ctx, m.Store, store.Clients())
	if err != nil {
		return err
	}
	now := m.Now()
	stale := func(all []entry) []entry {
		return slices.DeleteFunc(slices.Clone(all), func(e entry) bool {
			isOrphan := len(e.Value.GetParentHash()) > 0 && findByHash(clients.Entries, e.Value.GetParentHash()) == nil
			return !e.Value.GetSession() || !isExpired(e.Value, now) && !isOrphan
		})
	}
	return errors.Join(m.deleteAll(ctx, store.CodeKey, stale(codes.Entries)), m.deleteAll(ctx, store.ClientKey, stale(clients.Entries)))
}

// excess returns the oldest records of an issuer that must go before it gets another one.
func excess(all []entry, issuerHash []byte) []entry {
	own := slices.DeleteFunc(slices.Clone(all), func(e entry) bool {
		return !e.Value.GetSession() || !bytes.Equal(e.Value.GetParentHash(), issuerHash)
	})
	slices.SortFunc(own, func(a, b entry) int { return cmp.Compare(a.Created, b.Created) })
	return own[:max(0, len(own)-MaxPerIssuer+1)]
}

// deleteAll deletes records. A record that another coordinator has deleted meanwhile is no error.
func (m Manager) deleteAll(ctx context.Context, key func(string) store.Key[record], all []entry) error {
	for _, e := range all {
		if err := store.Delete(ctx, m.Store, key(e.Part(1)), e.Revision); err != nil && !errors.Is(err, store.ErrConflict) {
			return err
		}
	}
	return nil
}

// findByHash returns the client with a secret's hash, or nil.
func findByHash(clients []entry, hash []byte) record {
	for _, e := range clients {
		if bytes.Equal(e.Value.GetSecretHash(), hash) {
			return e.Value
		}
	}
	return nil
}

func isExpired(r record, now time.Time) bool { return now.Unix() >= r.GetExpiresUnix() }

func codeKey(code string) store.Key[record] {
	hash := identity.SecretHash(code)
	return store.CodeKey(hex.EncodeToString(hash[:]))
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b) // crypto/rand never returns an error
	return b
}
