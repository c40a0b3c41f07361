// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package memnet

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// bufferBytes is how much a pipe holds before Write blocks.
const bufferBytes = 1 << 20

// pipe is one direction of a connection.
type pipe struct {
	mu             sync.Mutex
	changed        sync.Cond
	data           bytes.Buffer
	reader, writer end
}

// end is the state of a pipe's reader or writer.
type end struct {
	closed   bool
	deadline time.Time // zero: none
}

func newPipe() *pipe {
	p := &pipe{}
	p.changed.L = &p.mu
	return p
}

// update changes the pipe under its lock and wakes all waiters.
func (p *pipe) update(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
	p.changed.Broadcast()
}

// wait blocks until ready returns true, e is closed or its deadline passes. It requires p.mu.
func (p *pipe) wait(e *end, ready func() bool) error {
	for {
		switch {
		case e.closed:
			return net.ErrClosed
		case !e.deadline.IsZero() && time.Until(e.deadline) <= 0:
			return os.ErrDeadlineExceeded
		case ready():
			return nil
		case e.deadline.IsZero():
			p.changed.Wait()
		default:
			timer := time.AfterFunc(time.Until(e.deadline), func() { p.update(func() {}) })
			p.changed.Wait()
			timer.Stop()
		}
	}
}

type conn struct {
	in, out       *pipe
	local, remote *net.TCPAddr
	writing       chan struct{} // held during a Write, so that writes do not interleave
	perByte       time.Duration // virtual time that writing takes
}

func newConn(in, out *pipe, local, remote *net.TCPAddr) *conn {
	return &conn{in: in, out: out, local: local, remote: remote, writing: make(chan struct{}, 1)}
}

func (c *conn) Read(b []byte) (int, error) {
	p := c.in
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.wait(&p.reader, func() bool { return len(b) == 0 || p.data.Len() > 0 || p.writer.closed }); err != nil {
		return 0, &net.OpError{Op: "read", Net: "tcp", Source: c.local, Addr: c.remote, Err: err}
	}
	p.changed.Broadcast()
	if p.data.Len() == 0 && len(b) > 0 {
		return 0, io.EOF
	}
	return p.data.Read(b)
}

func (c *conn) Write(b []byte) (written int, err error) {
	c.writing <- struct{}{}
	defer func() { <-c.writing }()
	p := c.out
	time.Sleep(time.Duration(len(b)) * c.perByte)
	p.mu.Lock()
	defer p.mu.Unlock()
	for written < len(b) {
		err := p.wait(&p.writer, func() bool { return p.data.Len() < bufferBytes || p.reader.closed })
		if err == nil && p.reader.closed && p.data.Len() > 0 { // as in TCP, the first write after the peer's Close succeeds
			err = syscall.EPIPE
		}
		if err != nil {
			return written, &net.OpError{Op: "write", Net: "tcp", Source: c.local, Addr: c.remote, Err: err}
		}
		n := min(len(b)-written, bufferBytes-p.data.Len())
		p.data.Write(b[written : written+n])
		written += n
		p.changed.Broadcast()
	}
	return written, nil
}

// Close lets the peer read what is buffered, and then io.EOF.
func (c *conn) Close() (err error) {
	c.in.update(func() {
		if c.in.reader.closed {
			err = net.ErrClosed
		}
		c.in.reader.closed = true
	})
	c.out.update(func() { c.out.writer.closed = true })
	return err
}

func (c *conn) LocalAddr() net.Addr  { return c.local }
func (c *conn) RemoteAddr() net.Addr { return c.remote }

func (c *conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.in.update(func() { c.in.reader.deadline = t })
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.out.update(func() { c.out.writer.deadline = t })
	return nil
}
