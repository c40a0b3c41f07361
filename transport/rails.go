// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
)

// helloTimeout is how long a connection may take from its handshake to its hello.
const helloTimeout = 5 * time.Second

// maxRails limits the incoming rails of one node, each of which costs a socket, a shared-memory buffer and two
// goroutines. A node has about a dozen, and briefly also its old ones after a network change.
const maxRails = 256

// The kinds of sessions on rails. A hello carries the kind in its offset field.
const (
	helloWrites uint64 = iota
	helloReads
	helloProbe
	helloRaw
)

// openRails opens all connections of a session. They end with ctx.
func (h *Host) openRails(ctx context.Context, to target, hello header, onActivity func()) ([]stream, error) {
	o := newSequencer()
	n := h.cfg.Rails
	streams, errs := make([]stream, n), make([]error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			r, err := h.openRail(ctx, to, o, hello, onActivity)
			if err == nil {
				streams[i] = r
			}
			errs[i] = err
		})
	}
	wg.Wait()
	for _, err := range errs {
		if err == nil {
			continue
		}
		o.end()
		endAll(streams)
		return nil, err
	}
	context.AfterFunc(ctx, o.end)
	return streams, nil
}

func (h *Host) openRail(ctx context.Context, to target, o *sequencer, hello header, onActivity func()) (*rail, error) {
	raw, err := h.dialContext(ctx, h.route(to))
	if err != nil {
		return nil, err
	}
	o.join(raw)
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	defer stop()
	enableKeepalive(raw)
	c, err := h.cfg.Secure(ctx, raw, to.node)
	if err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	their, err := readGreeting(c)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoRails, errors.Join(err, raw.Close()))
	}
	r := newRail(c, false, o, &h.chunks, onActivity)
	ours := h.greeting(to.node)
	text := ours.encode()
	err = r.send(&frame{header: header{kind: kindGreeting, payload: uint32(len(text))}, pieces: [][]byte{text}})
	if err == nil {
		err = r.send(&frame{header: hello})
	}
	if err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	h.negotiate(r, to.node, ours, their)
	r.begin(hello.offset, false)
	o.join(r)
	return r, nil
}

// enableKeepalive enables TCP keepalive, which detects a lost machine on an idle connection.
func enableKeepalive(c net.Conn) {
	if t, ok := c.(*net.TCPConn); ok {
		_ = t.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: keepaliveTime, Interval: time.Second, Count: int(keepaliveTimeout / time.Second)})
	}
}

// ServeRails serves bulk connections until ln or the Host is closed. ln must return a *tls.Conn with a completed
// handshake.
func (h *Host) ServeRails(ln net.Listener) error {
	stop := context.AfterFunc(h.ctx, func() { _ = ln.Close() })
	defer stop()
	for {
		c, err := ln.Accept()
		if err != nil {
			if h.ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
				return nil
			}
			return fmt.Errorf("accept bulk connections: %w", err)
		}
		t, ok := c.(*tls.Conn)
		if !ok {
			return errors.Join(fmt.Errorf("bulk connection of type %T, want *tls.Conn", c), c.Close())
		}
		h.mu.Lock()
		if h.closed {
			_ = t.NetConn().Close() // closing the TLS connection could wait for the peer
		} else {
			h.wg.Go(func() { h.serveRail(t) })
		}
		h.mu.Unlock()
	}
}

// serveRail serves one connection until it ends.
func (h *Host) serveRail(c *tls.Conn) {
	raw := c.NetConn()
	defer raw.Close()
	stop := context.AfterFunc(h.ctx, func() { _ = raw.Close() })
	defer stop()
	info := credentials.TLSInfo{State: c.ConnectionState(), CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}}
	p, err := h.peerOf(peer.NewContext(h.ctx, &peer.Peer{Addr: c.RemoteAddr(), AuthInfo: info}))
	if err != nil {
		h.log.Info("bulk connection refused", "remote", c.RemoteAddr().String(), "error", err)
		return
	}
	if !h.countRail(p.Node, 1) {
		h.log.Warn("bulk connection refused: the node has too many", "node_id", string(p.Node), "limit", maxRails)
		return
	}
	defer h.countRail(p.Node, -1)
	_ = raw.SetDeadline(time.Now().Add(helloTimeout)) // after an error, the write below fails too
	ours := h.greeting(p.Node)
	if writeGreeting(c, &ours) != nil {
		return
	}
	r := newRail(c, true, nil, &h.chunks, nil)
	defer r.end()
	enableKeepalive(r.conn)
	a, err := h.readHello(r, p.Node, ours)
	if err != nil {
		h.log.Info("bulk connection refused", "node_id", string(p.Node), "error", err)
		return
	}
	_ = raw.SetDeadline(time.Time{})
	r.begin(a.header.offset, true)
	switch a.header.offset {
	case helloReads:
		h.serveReadsOn(r, p, &a.header)
		return
	case helloProbe:
		_ = receiveLoop(r, newProbeReceiver(r).accept) // the prober gets the error
		return
	case helloRaw:
		_ = serveRaw(r)
		return
	}
	k := &writeReceiver{host: h, peer: p, stream: r}
	defer k.close()
	o, err := k.begin(&a.header, true)
	if err != nil {
		return
	}
	defer h.joinSession(r, o)()
	defer o.end()
	_ = receiveLoop(r, k.accept) // the sender resumes
}

// countRail adds n to a node's number of rails. It returns false if that would exceed maxRails.
func (h *Host) countRail(node NodeID, n int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.railsOf[node]+n > maxRails {
		return false
	}
	if h.railsOf[node] += n; h.railsOf[node] == 0 {
		delete(h.railsOf, node)
	}
	return true
}

// joinSession adds r to a session's sequencer. It ends the session with the Host, because a rail that waits for its turn
// does not notice a closed connection.
func (h *Host) joinSession(r *rail, o *sequencer) (stop func() bool) {
	r.order = o
	o.join(r)
	return context.AfterFunc(h.ctx, o.end)
}

// readHello reads the peer's greeting and hello, and returns the hello.
func (h *Host) readHello(r *rail, peer NodeID, ours greeting) (*arrival, error) {
	a, err := r.receive()
	if err != nil {
		return nil, err
	}
	defer a.payload.free()
	if a.header.kind != kindGreeting || a.header.payload > maxGreeting {
		return nil, fmt.Errorf("frame of kind %d: %w", a.header.kind, ErrUnexpectedFrame)
	}
	text := make([]byte, a.header.payload)
	if err := a.payload.copyTo(&a.header, text); err != nil {
		return nil, err
	}
	their, err := parseGreeting(text)
	if err != nil {
		return nil, err
	}
	hello, err := r.receive()
	if err == nil && hello.header.kind != kindHello {
		err = fmt.Errorf("frame of kind %d: %w", hello.header.kind, ErrUnexpectedFrame)
	}
	if err != nil {
		return nil, err
	}
	h.negotiate(r, peer, ours, their)
	return hello, nil
}

// serveReadsOn answers the READs of a session of which r is one rail.
func (h *Host) serveReadsOn(r *rail, p Peer, hello *header) {
	g := h.joinReadSession(p, hello)
	if g == nil {
		return
	}
	defer h.leaveReadSession(g)
	defer h.joinSession(r, g.order)()
	var wg sync.WaitGroup
	defer wg.Wait()
	defer g.end()
	wg.Go(func() { g.sendChunks(r) })
	_ = receiveLoop(r, g.accept) // the reader resumes
}

// joinReadSession returns the state that a session's rails share, and creates it if necessary. It returns nil if a newer
// session exists.
func (h *Host) joinReadSession(p Peer, hello *header) *readSession {
	key := linkKey{p.Node, hello.key}
	h.mu.Lock()
	defer h.mu.Unlock()
	g := h.readSessions[key]
	switch {
	case g != nil && hello.transfer < g.generation:
		return nil
	case g == nil || hello.transfer > g.generation:
		if g != nil {
			g.order.end()
		}
		g = h.newReadSession(p)
		g.key, g.generation, g.order = key, hello.transfer, newSequencer()
		h.readSessions[key] = g
	}
	g.rails++
	return g
}

func (h *Host) leaveReadSession(g *readSession) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if g.rails--; g.rails == 0 && h.readSessions[g.key] == g {
		delete(h.readSessions, g.key)
	}
}
