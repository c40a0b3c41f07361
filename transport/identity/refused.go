// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"weak"

	"github.com/go-json-experiment/json"
	"google.golang.org/grpc/credentials"
)

// refusedFile keeps the list for the next start, which may come before etcd answers.
const refusedFile = "removed.json"

// ErrRemoved is in the error of every connection to or from a member that was removed.
var ErrRemoved = errors.New("it was removed from the cluster; to add it back, join it again with a new token")

// refusals are the members that were removed, and the connections of all: certificates
// last for years, so that whoever holds one is kept out by name.
type refusals struct {
	mu    sync.Mutex
	ids   []string
	conns map[string][]weak.Pointer[tls.Conn] // open ones, and some that are not any more
}

// Refuse takes the ids of all members that were removed. Their connections end, in
// either direction, and no other begins.
func (c *Credentials) Refuse(ids []string) {
	r := c.refused
	r.mu.Lock()
	r.ids = slices.Clone(ids)
	var end []weak.Pointer[tls.Conn]
	for _, id := range ids {
		end = append(end, r.conns[id]...)
		delete(r.conns, id)
	}
	r.mu.Unlock()
	for _, p := range end {
		if conn := p.Value(); conn != nil {
			_ = conn.NetConn().Close() // its user learns of it
		}
	}
}

// refuses is an error for a member that was removed.
func (c *Credentials) refuses(p Peer) error {
	c.refused.mu.Lock()
	defer c.refused.mu.Unlock()
	if slices.Contains(c.refused.ids, p.ID) {
		return fmt.Errorf("%s: %w", p, ErrRemoved)
	}
	return nil
}

// hold remembers a connection as long as somebody uses it; an error if its peer was
// removed since the handshake.
func (c *Credentials) hold(conn *tls.Conn) error {
	p, err := PeerFrom(conn.ConnectionState())
	if err != nil {
		return err
	}
	r := c.refused
	r.mu.Lock()
	r.conns[p.ID] = append(slices.DeleteFunc(r.conns[p.ID], func(w weak.Pointer[tls.Conn]) bool { return w.Value() == nil }), weak.Make(conn))
	r.mu.Unlock()
	return c.refuses(p)
}

// heldCredentials remember the connections that a gRPC client makes.
type heldCredentials struct {
	credentials.TransportCredentials
	by *Credentials
}

// plainConn hides that a connection is a socket: gRPC's credentials wrap the *tls.Conn of
// one into a type of their own, which cannot be held.
type plainConn struct{ net.Conn }

func (h heldCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := h.TransportCredentials.ClientHandshake(ctx, authority, plainConn{raw})
	if t, ok := conn.(*tls.Conn); ok && err == nil {
		err = h.by.hold(t)
	}
	if err != nil && conn != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	return conn, info, err
}

func (h heldCredentials) Clone() credentials.TransportCredentials {
	return heldCredentials{h.TransportCredentials.Clone(), h.by}
}

// Refused is the list that SaveRefused kept; none if there is no file.
func (d Dir) Refused() ([]string, error) {
	raw, err := d.read(refusedFile, false)
	if errors.Is(err, ErrNotJoined) {
		return nil, nil
	}
	var ids []string
	if err == nil {
		err = json.Unmarshal(raw, &ids)
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", d.file(refusedFile), err)
	}
	return ids, nil
}

// SaveRefused keeps the ids of members that were removed.
func (d Dir) SaveRefused(ids []string) error {
	raw, err := json.Marshal(ids)
	if err != nil {
		return fmt.Errorf("write %s: %w", d.file(refusedFile), err)
	}
	return d.write(refusedFile, append(raw, '\n'))
}
