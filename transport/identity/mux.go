// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/time/rate"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/oserror"
)

const (
	defaultHandshakeTimeout = 5 * time.Second
	defaultMaxHandshakes    = 512
	defaultMaxPerHost       = 128
	acceptBacklog           = 128
	maxAcceptDelay          = time.Second
	refusalLogInterval      = time.Minute
	refusalLogBurst         = 5
)

// MuxConfig configures a Mux. The zero value of each limit means its default.
type MuxConfig struct {
	Listener net.Listener // TCP; the Mux owns it
	TLS      *tls.Config  // from ServerTLS, ServerTLSWithJoin or ServerTLSWithWeb
	Logger   *slog.Logger
	// Credentials are the source of TLS, or nil. If they are set, a connection is closed when they revoke its peer.
	Credentials *Credentials

	HandshakeTimeout time.Duration // default 5 s
	MaxHandshakes    int           // concurrent handshakes; default 512
	MaxPerHost       int           // concurrent handshakes from one address; default 128
}

// Mux routes the TLS connections of one port by their ALPN protocol. A slow or unresponsive client occupies
// one handshake slot for at most HandshakeTimeout, and delays no other client.
type Mux struct {
	cfg             MuxConfig
	refusalLogLimit *rate.Limiter // limits the log lines about refused connections

	mu      sync.Mutex
	subs    map[string]*subListener
	pending map[string]int
	total   int
	closed  bool
}

// NewMux returns a Mux over a listener. Call Listen for each protocol, then Run.
func NewMux(cfg MuxConfig) (*Mux, error) {
	if cfg.Listener == nil || cfg.TLS == nil {
		return nil, errors.New("mux needs a listener and a TLS configuration")
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.HandshakeTimeout <= 0 {
		cfg.HandshakeTimeout = defaultHandshakeTimeout
	}
	if cfg.MaxHandshakes <= 0 {
		cfg.MaxHandshakes = defaultMaxHandshakes
	}
	if cfg.MaxPerHost <= 0 {
		cfg.MaxPerHost = defaultMaxPerHost
	}
	m := &Mux{cfg: cfg, refusalLogLimit: rate.NewLimiter(rate.Every(refusalLogInterval), refusalLogBurst), subs: map[string]*subListener{}, pending: map[string]int{}}
	m.cfg.TLS = m.withPairing(cfg.TLS)
	return m, nil
}

// withPairing returns a copy of base that also admits clients without a certificate if they offer only
// ALPNPair, and that protocol has an open listener.
func (m *Mux) withPairing(base *tls.Config) *tls.Config {
	cfg := base.Clone()
	cfg.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if slices.Equal(hello.SupportedProtos, []string{ALPNPair}) && m.isListening(ALPNPair) {
			return anonymousConfig(base, ALPNPair), nil
		}
		if base.GetConfigForClient == nil {
			return nil, nil
		}
		return base.GetConfigForClient(hello)
	}
	return cfg
}

func (m *Mux) isListening(protocol string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	sub := m.subs[protocol]
	return sub != nil && !sub.isClosed()
}

// Addr returns the address of the port.
func (m *Mux) Addr() net.Addr { return m.cfg.Listener.Addr() }

// Listen returns a listener for one protocol, restricted to the roles if any are given. Its Accept returns a
// *tls.Conn with a completed handshake, or net.ErrClosed after the Mux has stopped or the listener was
// closed.
func (m *Mux) Listen(protocol string, roles ...Role) (net.Listener, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return nil, fmt.Errorf("listen for %s: %w", protocol, net.ErrClosed)
	}
	if old := m.subs[protocol]; old != nil && !old.isClosed() {
		return nil, fmt.Errorf("listen for %s: the protocol already has a listener", protocol)
	}
	sub := &subListener{
		addr:  m.cfg.Listener.Addr(),
		want:  Expect{Roles: roles},
		conns: make(chan *tls.Conn, acceptBacklog),
		done:  make(chan struct{}),
	}
	m.subs[protocol] = sub
	return sub, nil
}

// Run accepts connections until ctx ends, then closes the port and all its listeners. Connections that were
// already accepted stay open.
func (m *Mux) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer m.close()
	defer cancel()
	stop := context.AfterFunc(ctx, func() { _ = m.cfg.Listener.Close() })
	defer stop()

	delay := backoff.Retry{First: 5 * time.Millisecond, Max: maxAcceptDelay}
	for {
		conn, err := m.cfg.Listener.Accept()
		if ctx.Err() != nil {
			if conn != nil {
				_ = conn.Close()
			}
			return nil
		}
		if err != nil {
			if errors.Is(err, net.ErrClosed) {
				return fmt.Errorf("accept on %s: %w", m.Addr(), err)
			}
			// The process is out of file descriptors, or a client has left. Retry with backoff.
			m.cfg.Logger.Warn("accept failed", "address", m.Addr().String(), "error", err)
			if !delay.Wait(ctx) {
				return nil
			}
			continue
		}
		delay.Reset()
		host := hostOf(conn)
		if !m.acquireSlot(host) {
			_ = conn.Close()
			continue
		}
		wg.Go(func() { m.serve(ctx, conn, host) })
	}
}

func hostOf(conn net.Conn) string {
	host, _, err := net.SplitHostPort(conn.RemoteAddr().String())
	if err != nil {
		return conn.RemoteAddr().String()
	}
	return host
}

func (m *Mux) acquireSlot(host string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.total >= m.cfg.MaxHandshakes || m.pending[host] >= m.cfg.MaxPerHost {
		return false
	}
	m.total++
	m.pending[host]++
	return true
}

func (m *Mux) releaseSlot(host string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.total--
	if m.pending[host]--; m.pending[host] <= 0 {
		delete(m.pending, host)
	}
}

func (m *Mux) serve(ctx context.Context, raw net.Conn, host string) {
	defer m.releaseSlot(host)
	conn := tls.Server(raw, m.cfg.TLS)
	if err := m.admit(ctx, conn); err != nil {
		m.cfg.Logger.Log(ctx, m.refusalLevel(err, time.Now()), "connection refused", "remote", raw.RemoteAddr().String(), "error", err)
		_ = raw.Close()
	}
}

// refusalLevel returns the log level of a refused connection. Port probes are debug messages, and so are refusals beyond
// the rate limit, because a client with a wrong certificate retries without end.
func (m *Mux) refusalLevel(err error, now time.Time) slog.Level {
	if errors.Is(err, io.EOF) || oserror.Is(err, syscall.ECONNRESET) || !m.refusalLogLimit.AllowN(now, 1) {
		return slog.LevelDebug
	}
	return slog.LevelInfo
}

func (m *Mux) admit(ctx context.Context, conn *tls.Conn) error {
	hctx, cancel := context.WithTimeout(ctx, m.cfg.HandshakeTimeout)
	defer cancel()
	if err := conn.HandshakeContext(hctx); err != nil {
		return fmt.Errorf("handshake: %w", err)
	}
	state := conn.ConnectionState()
	protocol := state.NegotiatedProtocol
	if protocol == "" {
		protocol = ALPNWeb
	}
	m.mu.Lock()
	sub := m.subs[protocol]
	m.mu.Unlock()
	if sub == nil {
		return fmt.Errorf("protocol %q is not served here", state.NegotiatedProtocol)
	}
	if protocol != ALPNJoin && protocol != ALPNPair && protocol != ALPNWeb {
		p, err := PeerFrom(state)
		if err != nil {
			return err
		}
		if err := sub.want.check(p, p.Cluster); err != nil {
			return fmt.Errorf("protocol %s: %w", state.NegotiatedProtocol, err)
		}
		if m.cfg.Credentials != nil {
			if err := m.cfg.Credentials.trackConn(conn); err != nil {
				return err
			}
		}
	}
	return sub.offer(conn)
}

func (m *Mux) close() {
	_ = m.cfg.Listener.Close()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closed = true
	for _, sub := range m.subs {
		_ = sub.Close()
	}
}

// subListener is the listener for one protocol.
type subListener struct {
	addr  net.Addr
	want  Expect
	conns chan *tls.Conn

	mu     sync.Mutex
	closed bool
	done   chan struct{}
}

// offer queues a connection for Accept. It never blocks, and fails if the queue is full or closed.
func (l *subListener) offer(conn *tls.Conn) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return net.ErrClosed
	}
	select {
	case l.conns <- conn:
		return nil
	default:
		return fmt.Errorf("accept queue is full with %d connections", acceptBacklog)
	}
}

func (l *subListener) isClosed() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.closed
}

func (l *subListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

func (l *subListener) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil
	}
	l.closed = true
	close(l.done)
	for {
		select {
		case conn := <-l.conns:
			// Close the socket directly: the TLS close alert could block on a peer that does not read.
			_ = conn.NetConn().Close()
		default:
			return nil
		}
	}
}

func (l *subListener) Addr() net.Addr { return l.addr }
