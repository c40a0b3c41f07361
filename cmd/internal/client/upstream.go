// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// dialTimeout is how long one coordinator may take to connect before the next is tried.
	dialTimeout = 3 * time.Second
	// maxAddresses bounds the coordinators' addresses that an Upstream remembers.
	maxAddresses = 32
)

// Upstream sends HTTPS requests to whichever coordinator answers. It presents no certificate and adds no token.
type Upstream struct {
	*http.Transport
	tls *tls.Config

	mu        sync.Mutex
	addresses []string // the one that answered last comes first; the slice is replaced, never changed
}

// NewUpstream returns a transport to the HTTPS endpoints at the addresses.
func NewUpstream(addresses []string, cfg *tls.Config) *Upstream {
	u := &Upstream{tls: cfg, addresses: addresses}
	u.Transport = &http.Transport{DialTLSContext: u.dial, DisableCompression: true, MaxIdleConnsPerHost: 6, IdleConnTimeout: time.Minute}
	return u
}

// RoundTrip implements http.RoundTripper. It learns the other coordinators from the response.
func (u *Upstream) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := u.Transport.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	if others := res.Header.Get("Distorch-Coordinators"); others != "" {
		u.mu.Lock()
		defer u.mu.Unlock()
		all := hostport.Union(u.addresses, strings.Split(others, ", "))
		u.addresses = all[:min(len(all), maxAddresses)]
	}
	return res, nil
}

// dial connects to the first coordinator that completes a handshake.
func (u *Upstream) dial(ctx context.Context, _, _ string) (net.Conn, error) {
	u.mu.Lock()
	addresses := u.addresses
	u.mu.Unlock()
	var failures []string
	for _, address := range addresses {
		conn, err := u.dialOne(ctx, address)
		if err != nil {
			failures = append(failures, fmt.Sprintf("%s: %v", address, err))
			continue
		}
		u.mu.Lock()
		u.addresses = hostport.Union([]string{address}, u.addresses)
		u.mu.Unlock()
		return conn, nil
	}
	return nil, &DialError{addresses, failures}
}

// DialError is the error of an Upstream that reaches no coordinator.
type DialError struct {
	Addresses []string
	Failures  []string // the address and the error of each attempt
}

func (e *DialError) Error() string {
	return fmt.Sprintf("no coordinator answers; start one with `distorch up` (%s)", strings.Join(e.Failures, "; "))
}

func (u *Upstream) dialOne(ctx context.Context, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	// TCP keep-alive ends a stream about 10 s after its coordinator has lost power.
	dialer := network.Dialer{KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: 4 * time.Second, Interval: 2 * time.Second, Count: 3}}
	raw, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, u.tls)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}

// UpstreamOf returns a transport to the cluster of a connection line.
func UpstreamOf(line identity.Connection) *Upstream {
	roots := x509.NewCertPool()
	roots.AddCert(line.CA)
	return NewUpstream(line.Addresses, &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: roots, ServerName: identity.WebHost, NextProtos: []string{identity.ALPNWeb}})
}

// ReadConnection reads a connection line from a file, where "-" means stdin.
func ReadConnection(stdin io.Reader, file string) (identity.Connection, error) {
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return identity.Connection{}, err
		}
		defer f.Close()
		stdin = f
	}
	raw, err := io.ReadAll(io.LimitReader(stdin, 4*identity.MaxConnectionBytes)) // Notepad may save UTF-16
	if err != nil {
		return identity.Connection{}, err
	}
	text, _ := plaintext.Decode(raw) //nolint:errcheck // the parser reports a bad line
	return identity.ParseConnection(text)
}
