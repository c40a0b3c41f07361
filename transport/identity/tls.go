// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/distorch/distorch/internal/base/network"
)

// The ALPN protocols that share a node's port.
const (
	ALPNControl = "h2"
	ALPNBulk    = "distorch-bulk/1"
	ALPNGossip  = "distorch-gossip/1"
	// ALPNJoin, ALPNPair and ALPNWeb are the only protocols that need no client certificate.
	ALPNJoin = "distorch-join/1"
	// ALPNPair is negotiated only while a Mux has an open listener for it.
	ALPNPair = "distorch-pair/1"
	// ALPNWeb is also the default for clients that offer no protocol.
	ALPNWeb = "http/1.1"
)

// Expect restricts the peers that a connection accepts. The peer's certificate must always come from the same CA.
type Expect struct {
	Roles []Role // empty: any
	ID    string // the peer's node id; empty: any
}

func (e Expect) check(p Peer, cluster string) error {
	switch {
	case p.Cluster != cluster:
		return fmt.Errorf("peer %s is of cluster %s, this is %s", p, p.Cluster, cluster)
	case len(e.Roles) > 0 && !slices.Contains(e.Roles, p.Role):
		return fmt.Errorf("peer %s has the role %s, want one of %v", p, p.Role, e.Roles)
	case e.ID != "" && p.ID != e.ID:
		return fmt.Errorf("peer is %s, want %s: another machine answers at this address", p, e.ID)
	}
	return nil
}

// ServerTLS returns the configuration of a listener for the given protocols. Every client must present a
// certificate with one of the roles. Without roles, any role is accepted.
func (c *Credentials) ServerTLS(protocols []string, roles ...Role) *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		GetCertificate:         c.serverCertificate,
		ClientAuth:             tls.RequireAndVerifyClientCert,
		ClientCAs:              c.pool,
		NextProtos:             protocols,
		SessionTicketsDisabled: true,
		VerifyConnection:       c.verify(Expect{Roles: roles}),
	}
}

// ServerTLSWithJoin is ServerTLS that also admits clients without a certificate
// when they offer ALPNJoin and nothing else.
func (c *Credentials) ServerTLSWithJoin(protocols []string, roles ...Role) *tls.Config {
	cfg := c.ServerTLS(protocols, roles...)
	join := anonymousConfig(cfg, ALPNJoin)
	cfg.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if len(hello.SupportedProtos) == 1 && hello.SupportedProtos[0] == ALPNJoin {
			return join, nil
		}
		return nil, nil
	}
	return cfg
}

// ServerTLSWithWeb is ServerTLSWithJoin that also serves ALPNWeb without a client certificate. That applies
// to clients that include ALPNWeb in their offer, and to clients that offer no protocol.
func (c *Credentials) ServerTLSWithWeb(protocols []string, roles ...Role) *tls.Config {
	cfg := c.ServerTLSWithJoin(protocols, roles...)
	others, web := cfg.GetConfigForClient, anonymousConfig(cfg, ALPNWeb)
	cfg.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if len(hello.SupportedProtos) == 0 || slices.Contains(hello.SupportedProtos, ALPNWeb) {
			return web, nil
		}
		return others(hello)
	}
	return cfg
}

// anonymousConfig returns a server configuration for one protocol that requests no client certificate.
func anonymousConfig(cfg *tls.Config, protocol string) *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		GetCertificate:         cfg.GetCertificate,
		ClientAuth:             tls.NoClientCert,
		NextProtos:             []string{protocol},
		SessionTicketsDisabled: true,
	}
}

// ClientTLS returns the configuration for dialling a peer with one protocol.
func (c *Credentials) ClientTLS(protocol string, want Expect) *tls.Config {
	return &tls.Config{
		MinVersion:       tls.VersionTLS13,
		RootCAs:          c.pool,
		ServerName:       serverName,
		NextProtos:       []string{protocol},
		VerifyConnection: c.verify(want),

		GetClientCertificate: c.clientCertificate,
	}
}

func (c *Credentials) verify(want Expect) func(tls.ConnectionState) error {
	return func(state tls.ConnectionState) error {
		p, err := PeerFrom(state)
		if err != nil {
			return err
		}
		if err := want.check(p, c.peer.Cluster); err != nil {
			return err
		}
		return c.checkNotRemoved(p)
	}
}

// Dial connects to a peer, completes the handshake and checks the protocol.
func (c *Credentials) Dial(ctx context.Context, address, protocol string, want Expect) (*tls.Conn, error) {
	conn, err := network.DialTLS(ctx, address, c.ClientTLS(protocol, want))
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", address, explainTLSError(err))
	}
	if conn.ConnectionState().NegotiatedProtocol != protocol {
		return nil, errors.Join(fmt.Errorf("dial %s: it does not speak %s", address, protocol), conn.Close())
	}
	if err := c.trackConn(conn); err != nil {
		return nil, errors.Join(fmt.Errorf("dial %s: %w", address, err), conn.Close())
	}
	return conn, nil
}

// BulkClient completes the handshake of a bulk connection over raw.
func (c *Credentials) BulkClient(ctx context.Context, raw net.Conn, want Expect) (*tls.Conn, error) {
	conn := tls.Client(raw, c.ClientTLS(ALPNBulk, want))
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, explainTLSError(err)
	}
	return conn, c.trackConn(conn)
}

// explainTLSError adds the likely cause to common certificate errors.
func explainTLSError(err error) error {
	var unknown x509.UnknownAuthorityError
	var invalid x509.CertificateInvalidError
	switch {
	case errors.As(err, &unknown):
		return fmt.Errorf("its certificate is from another cluster's CA: %w", err)
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired:
		return fmt.Errorf("certificate is expired or not yet valid; check this machine's clock: %w", err)
	}
	return err
}

// ClientCredentials returns gRPC transport credentials for dialling a peer.
func (c *Credentials) ClientCredentials(want Expect) credentials.TransportCredentials {
	return trackingCredentials{credentials.NewTLS(c.ClientTLS(ALPNControl, want)), c}
}

// AcceptedCredentials returns gRPC transport credentials for a server behind a Mux, which has already done
// the handshake.
func AcceptedCredentials() credentials.TransportCredentials { return acceptedCredentials{} }

type acceptedCredentials struct{}

func (acceptedCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	tlsConn, ok := conn.(*tls.Conn)
	if !ok {
		return nil, nil, fmt.Errorf("connection of type %T did not come from a Mux", conn)
	}
	state := tlsConn.ConnectionState()
	if !state.HandshakeComplete || len(state.VerifiedChains) == 0 {
		return nil, nil, ErrNoIdentity
	}
	return conn, credentials.TLSInfo{
		State:          state,
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}

func (acceptedCredentials) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("accepted credentials are for servers; dial with ClientCredentials")
}

func (acceptedCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (a acceptedCredentials) Clone() credentials.TransportCredentials { return a }

func (acceptedCredentials) OverrideServerName(string) error { return nil }

// PeerFromContext returns the identity of the caller of a gRPC method.
func PeerFromContext(ctx context.Context) (Peer, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return Peer{}, ErrNoIdentity
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return Peer{}, ErrNoIdentity
	}
	return PeerFrom(info.State)
}
