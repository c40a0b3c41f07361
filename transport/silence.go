// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"fmt"
	"net"
	"time"
)

// heardConn notes when bytes come. A frozen process's kernel acknowledges
// packets, but nothing comes from it.
type heardConn struct {
	net.Conn
	link *link
}

func (c heardConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.link.alive()
	}
	return n, err
}

// alive notes a sign of life.
func (l *link) alive() { l.heard.Store(int64(time.Since(l.born))) }

// dial makes gRPC's connection and remembers it so that breakConnection can close it.
func (l *link) dial(ctx context.Context, addr string) (net.Conn, error) {
	c, err := l.host.dialContext(ctx, addr)
	if err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.raw = c
	return heardConn{c, l}, nil
}

// silenceTimeout returns how long a peer may be unresponsive while an answer is expected. It is 0 if gRPC's
// keepalive watches the connection.
func (l *link) silenceTimeout() time.Duration {
	switch {
	case l.reads:
		return l.host.cfg.SilentFor
	case l.railed:
		return keepaliveTime + keepaliveTimeout
	}
	return 0
}

// armSilenceTimer starts the timer that closes the session of an unresponsive peer while an answer is expected.
// It requires the mutex.
func (l *link) armSilenceTimer() {
	limit := l.silenceTimeout()
	if l.watch != nil || limit == 0 || l.breakStream == nil || len(l.pending) == 0 {
		return
	}
	l.watch = time.AfterFunc(limit, l.listen)
}

func (l *link) listen() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watch = nil
	if l.breakStream == nil || len(l.pending) == 0 {
		return
	}
	last := l.born.Add(time.Duration(l.heard.Load()))
	if l.busy.After(last) {
		last = l.busy
	}
	limit := l.silenceTimeout()
	left := limit - time.Since(last)
	if left <= 0 {
		l.breakStream(fmt.Errorf("%w: nothing came for %v", errStalled, limit))
		return
	}
	l.watch = time.AfterFunc(left, l.listen)
}
