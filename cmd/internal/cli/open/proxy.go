// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/internal/network"
	"github.com/distorch/distorch/internal/sameorigin"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// dialTimeout is how long one coordinator may take to connect before the next is tried.
	dialTimeout = 3 * time.Second
	// maxAddresses bounds the coordinators' addresses that the proxy remembers.
	maxAddresses = 32
)

// upstream sends requests to whichever coordinator answers. It presents no certificate and adds no token.
type upstream struct {
	*http.Transport
	tls *tls.Config

	mu        sync.Mutex
	addresses []string // the one that answered last comes first; the slice is replaced, never changed
}

func newUpstream(addresses []string, cfg *tls.Config) *upstream {
	u := &upstream{tls: cfg, addresses: addresses}
	u.Transport = &http.Transport{DialTLSContext: u.dial, DisableCompression: true, MaxIdleConnsPerHost: 6, IdleConnTimeout: time.Minute}
	return u
}

// RoundTrip implements http.RoundTripper. It learns the other coordinators from the response.
func (u *upstream) RoundTrip(r *http.Request) (*http.Response, error) {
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
func (u *upstream) dial(ctx context.Context, _, _ string) (net.Conn, error) {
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
	return nil, fmt.Errorf("no coordinator answers; start one with `distorch up` (%s)", strings.Join(failures, "; "))
}

func (u *upstream) dialOne(ctx context.Context, address string) (net.Conn, error) {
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

// newProxy returns the handler of the loopback port. It keeps the browser's Host, so that the
// coordinator can compare it with Origin too.
func newProxy(up http.RoundTripper) http.Handler {
	proxy := &httputil.ReverseProxy{
		Rewrite:       func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "https", identity.WebHost },
		Transport:     up,
		FlushInterval: -1, // streams are not buffered
		ErrorLog:      slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug),
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			writeError(w, http.StatusServiceUnavailable, "unavailable", err)
		},
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := new(sameorigin.Policy).Check(r); err != nil {
			writeError(w, http.StatusForbidden, "forbidden", err)
			return
		}
		proxy.ServeHTTP(w, r)
	})
}

// writeError answers in the endpoint's schema Error.
func writeError(w http.ResponseWriter, status int, code string, err error) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]any{"error": map[string]string{"code": code, "message": err.Error()}}) // the browser may have gone
}
