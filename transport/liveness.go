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

// activityConn records when bytes arrive. That detects a frozen process, whose kernel still acknowledges packets.
type activityConn struct {
	net.Conn
	link *link
	once sync.Once
	done chan struct{} // closed when gRPC has closed the connection
}

func (c *activityConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.link.markActive()
	}
	return n, err
}

// Close is called by gRPC after its writer has stopped, and so has stopped reading source buffers.
func (c *activityConn) Close() error {
	defer c.once.Do(func() { close(c.done) })
	return c.Conn.Close()
}

func (c *activityConn) isDone() bool {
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
	l.broken = append(slices.DeleteFunc(l.broken, (*activityConn).isDone), l.raw)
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

// markActive records that the peer is responsive now.
func (l *link) markActive() { l.lastActive.Store(int64(time.Since(l.created))) }

// dial makes gRPC's connection and remembers it so that breakConnection can close it.
func (l *link) dial(ctx context.Context, addr string) (net.Conn, error) {
	c, err := l.host.dialContext(ctx, addr)
	if err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.raw = &activityConn{Conn: c, link: l, done: make(chan struct{})}
	return l.raw, nil
}

// silenceTimeout returns how long a peer may be unresponsive while an answer is expected. It is 0 if gRPC's
// keepalive watches the connection.
func (l *link) silenceTimeout() time.Duration {
	switch {
	case l.reads:
		return l.silentFor
	case l.usesRails:
		return keepaliveTime + keepaliveTimeout
	}
	return 0
}

// armSilenceTimer starts the timer that closes the session of an unresponsive peer while an answer is expected.
// It requires the mutex.
func (l *link) armSilenceTimer() {
	limit := l.silenceTimeout()
	if l.silenceTimer != nil || limit == 0 || l.breakStream == nil || len(l.pending) == 0 {
		return
	}
	l.silenceTimer = time.AfterFunc(limit, l.checkSilence)
}

func (l *link) checkSilence() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.silenceTimer = nil
	if l.breakStream == nil || len(l.pending) == 0 {
		return
	}
	last := l.created.Add(time.Duration(l.lastActive.Load()))
	if l.waitingSince.After(last) {
		last = l.waitingSince
	}
	limit := l.silenceTimeout()
	left := limit - time.Since(last)
	if left <= 0 {
		l.breakStream(fmt.Errorf("%w: nothing came for %v", errStalled, limit))
		return
	}
	l.silenceTimer = time.AfterFunc(left, l.checkSilence)
}
