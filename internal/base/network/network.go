// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package network is the one place where distorch opens TCP listeners and connections.
//
// It uses the operating system's sockets and returns them unwrapped. A test can substitute
// another network, such as test/support/memnet, by passing a context made by With.
//
// Any package may import it. It imports nothing of this module.
package network

import (
	"context"
	"crypto/tls"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/tap"
)

// Network replaces the operating system's TCP stack. Addresses are host:port.
type Network interface {
	Listen(address string) (net.Listener, error)
	Dial(ctx context.Context, address string) (net.Conn, error)
}

type contextKey struct{}

// With returns a context in which this package uses n. Nil selects the operating system.
func With(ctx context.Context, n Network) context.Context {
	return context.WithValue(ctx, contextKey{}, n)
}

// From returns the network that With set, or nil for the operating system.
func From(ctx context.Context) Network {
	n, _ := ctx.Value(contextKey{}).(Network)
	return n
}

type probeKey struct{}

// ForProbe marks the connections dialed with the returned context as bandwidth probes.
// A virtual network must limit their rate, because copying takes no virtual time.
func ForProbe(ctx context.Context) context.Context { return context.WithValue(ctx, probeKey{}, true) }

// IsProbe reports whether ForProbe has marked ctx.
func IsProbe(ctx context.Context) bool { return ctx.Value(probeKey{}) != nil }

// ListenConfig is a net.ListenConfig that listens on the context's network.
type ListenConfig net.ListenConfig

// Listen opens a listener, as net.ListenConfig.Listen does.
func (c ListenConfig) Listen(ctx context.Context, protocol, address string) (net.Listener, error) {
	if n := From(ctx); n != nil {
		return n.Listen(address)
	}
	return (*net.ListenConfig)(&c).Listen(ctx, protocol, address)
}

// Dialer is a net.Dialer that dials on the context's network.
type Dialer net.Dialer

// DialContext opens a connection, as net.Dialer.DialContext does. It fits http.Transport.
func (d Dialer) DialContext(ctx context.Context, protocol, address string) (net.Conn, error) {
	if n := From(ctx); n != nil {
		return n.Dial(ctx, address)
	}
	return (*net.Dialer)(&d).DialContext(ctx, protocol, address)
}

// DialTLS opens a connection and completes the TLS handshake. If cfg has no ServerName, the
// host of address is used.
func DialTLS(ctx context.Context, address string, cfg *tls.Config) (*tls.Conn, error) {
	raw, err := Dialer{}.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	if host, _, err := net.SplitHostPort(address); err == nil && cfg.ServerName == "" {
		cfg = cfg.Clone()
		cfg.ServerName = host
	}
	conn := tls.Client(raw, cfg)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close() //nolint:errcheck // a cancelled handshake has closed it already
		return nil, err
	}
	return conn, nil
}

// NewClient returns a gRPC client of one address. It uses no proxy and no service
// configuration from DNS. ctx only selects the network: the client lives until it is closed.
func NewClient(ctx context.Context, address string, creds credentials.TransportCredentials, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	base := []grpc.DialOption{DialOption(ctx), grpc.WithTransportCredentials(creds), grpc.WithNoProxy(), grpc.WithDisableServiceConfig()}
	return grpc.NewClient("passthrough:///"+address, append(base, options...)...)
}

// DialOption makes a gRPC client dial on the context's network.
func DialOption(ctx context.Context) grpc.DialOption {
	if n := From(ctx); n != nil {
		return grpc.WithContextDialer(n.Dial)
	}
	return grpc.EmptyDialOption{}
}

// ServerOption passes the context's network on to the handlers of a gRPC server.
func ServerOption(ctx context.Context) grpc.ServerOption {
	if n := From(ctx); n != nil {
		return grpc.InTapHandle(func(ctx context.Context, _ *tap.Info) (context.Context, error) { return With(ctx, n), nil })
	}
	return grpc.EmptyServerOption{}
}
