// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"context"
	"crypto/tls"
	"encoding/json/v2"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"weak"

	"google.golang.org/grpc/credentials"
)

// refusedFile stores the revocation list for the next start, when etcd may not be available yet. removalsFile
// cannot replace it: a damaged removalsFile is ignored, and the oldest data directories have none.
const refusedFile = "removed.json"

// ErrRemoved is wrapped by the error of every connection to or from a removed member.
var ErrRemoved = errors.New("it was removed from the cluster; to add it back, join it again with a new token")

// revocationList holds the ids of removed members, and the connections of all peers so that they can be
// closed. Certificates last for years, so a removed member must be refused by its id.
type revocationList struct {
	mu    sync.Mutex
	ids   []string
	conns map[string][]weak.Pointer[tls.Conn] // by peer id; may include closed connections
}

// Refuse replaces the list of removed members. It closes their incoming and outgoing connections, and refuses
// new ones.
func (c *Credentials) Refuse(ids []string) {
	r := c.revoked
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
			_ = conn.NetConn().Close() // its user gets an error from the next read or write
		}
	}
}

// checkNotRemoved returns ErrRemoved for a member that was removed.
func (c *Credentials) checkNotRemoved(p Peer) error {
	c.revoked.mu.Lock()
	defer c.revoked.mu.Unlock()
	if slices.Contains(c.revoked.ids, p.ID) {
		return fmt.Errorf("%s: %w", p, ErrRemoved)
	}
	return nil
}

// trackConn records a connection by a weak pointer, so that Refuse can close it. It returns an error if the
// peer was removed since the handshake.
func (c *Credentials) trackConn(conn *tls.Conn) error {
	p, err := PeerFrom(conn.ConnectionState())
	if err != nil {
		return err
	}
	r := c.revoked
	r.mu.Lock()
	r.conns[p.ID] = append(slices.DeleteFunc(r.conns[p.ID], func(w weak.Pointer[tls.Conn]) bool { return w.Value() == nil }), weak.Make(conn))
	r.mu.Unlock()
	return c.checkNotRemoved(p)
}

// trackingCredentials call trackConn for each connection of a gRPC client.
type trackingCredentials struct {
	credentials.TransportCredentials
	owner *Credentials
}

// plainConn hides that a connection is a socket. For a socket, gRPC's credentials would wrap the *tls.Conn in
// a private type, which trackConn cannot use.
type plainConn struct{ net.Conn }

func (h trackingCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := h.TransportCredentials.ClientHandshake(ctx, authority, plainConn{raw})
	if t, ok := conn.(*tls.Conn); ok && err == nil {
		err = h.owner.trackConn(t)
	}
	if err != nil && conn != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	return conn, info, err
}

func (h trackingCredentials) Clone() credentials.TransportCredentials {
	return trackingCredentials{h.TransportCredentials.Clone(), h.owner}
}

// Refused returns the ids that SaveRefused stored, or nil if there is no such file.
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

// SaveRefused stores the ids of the removed members.
func (d Dir) SaveRefused(ids []string) error {
	raw, err := json.Marshal(ids)
	if err != nil {
		return fmt.Errorf("write %s: %w", d.file(refusedFile), err)
	}
	return d.write(refusedFile, append(raw, '\n'))
}
