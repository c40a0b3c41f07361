// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"
)

// heardConn notes when bytes come. A frozen process's kernel acknowledges
// packets, but nothing comes from it.
type heardConn struct {
	net.Conn
	link *link
	once sync.Once
	done chan struct{} // closed when gRPC has closed the connection
}

func (c *heardConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.link.alive()
	}
	return n, err
}

// Close is called by gRPC after its writer has stopped, and so has stopped reading source buffers.
func (c *heardConn) Close() error {
	defer c.once.Do(func() { close(c.done) })
	return c.Conn.Close()
}

func (c *heardConn) isDone() bool {
	select {
	case <-c.done:
		return true
	default:
		return false
	}
}

// breakRaw closes the socket below gRPC's newest connection. It needs the mutex.
func (l *link) breakRaw() {
	if l.raw == nil {
		return
	}
	_ = l.raw.Conn.Close() // gRPC's reader reports the error
	l.broken = append(slices.DeleteFunc(l.broken, (*heardConn).isDone), l.raw)
	l.raw = nil
}

// awaitBroken waits until gRPC has closed every connection that breakRaw broke. Until then, its
// writer may still copy from a source buffer.
func (l *link) awaitBroken() {
	l.mu.Lock()
	broken := slices.Clone(l.broken)
	l.mu.Unlock()
	for _, c := range broken {
		<-c.done
	}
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
	l.raw = &heardConn{Conn: c, link: l, done: make(chan struct{})}
	return l.raw, nil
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
