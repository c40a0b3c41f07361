// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"runtime"
	"sync/atomic"
	"testing"
	"time"
)

// Nodes of the last release know nothing of rails, and are not known to have any.
func TestPeerOfTheLastRelease(t *testing.T) {
	parallel(t)
	ca := newTestCA(t)
	for name, newer := range map[string]NodeID{"target": "b", "sender": "a"} {
		t.Run("with a newer "+name, func(t *testing.T) {
			ln := listen(t)
			b := (&fixture{t: t, ca: ca, rails: newer == "b"}).host("b", ln, nil)
			a := (&fixture{t: t, ca: ca, rails: newer == "a"}).host("a", nil, nil)
			const n = 5 << 20
			r, buf := register(t, b, n, Readable())
			src, dst := pattern(n, 1), make([]byte, n)
			if err := a.WriteImm(t.Context(), ln.Addr().String(), "b", r.Key(), 0, [][]byte{src}, testImmediate()); err != nil {
				t.Fatal(err)
			}
			next(t, b.Completions())
			requireEqual(t, buf, src)
			if err := a.Read(t.Context(), ln.Addr().String(), "b", r.Key(), 0, dst, testImmediate()); err != nil {
				t.Fatal(err)
			}
			requireEqual(t, dst, src)
		})
	}
}

// A connection that is damaged, or says what no sender of ours says, ends; what it was
// about resumes on the next one, or is refused.
func TestDamagedRailResumes(t *testing.T) {
	parallel(t)
	f := &fixture{t: t, ca: newTestCA(t), rails: true}
	var large atomic.Int32 // writes; no lock, for one rail's waits until another's is through
	a, b, addr := f.pair(func(c *Config) {
		c.DialContext = func(ctx context.Context, addr string) (net.Conn, error) {
			raw, err := dialTCP(ctx, addr)
			return &brokenConn{raw, func(c net.Conn, p []byte) (int, error) {
				if len(p) > pieceBytes && large.Add(1) <= 2 {
					p = append([]byte(nil), p...)
					p[len(p)/2] ^= 1
				}
				return c.Write(p)
			}}, err
		}
	}, nil)
	const n = 9 << 20
	r, buf := register(t, b, n)
	src := pattern(n, 5)
	if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src}, testImmediate()); err != nil {
		t.Fatal(err)
	}
	requireEqual(t, buf, src)
	next(t, b.Completions())
	requireNone(t, a, b, addr)
}

// Whoever proves an identity and then says nothing, or nonsense, costs one connection.
func TestRailsThatSayNonsense(t *testing.T) {
	parallel(t)
	f := &fixture{t: t, ca: newTestCA(t), rails: true}
	a, b, addr := f.pair(nil, nil)
	dial := func() *tls.Conn {
		raw, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		c, err := a.cfg.Secure(t.Context(), raw, "b")
		if err == nil {
			_, err = readGreeting(c)
		}
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { raw.Close() })
		return c
	}
	ended := func(c net.Conn) {
		t.Helper()
		_ = c.SetReadDeadline(time.Now().Add(20 * time.Second))
		var timeout net.Error
		if _, err := c.Read(make([]byte, 1)); err == nil || errors.As(err, &timeout) && timeout.Timeout() {
			t.Errorf("the connection goes on: %v", err)
		}
	}
	r, buf := register(t, b, 1000)
	garbage := dial().NetConn()
	if _, err := garbage.Write(make([]byte, 1000)); err != nil {
		t.Fatal(err)
	}
	ended(garbage)
	for name, first := range map[string]frame{
		"no hello":      {header: frameFor(r, 1, 0, 10), pieces: [][]byte{pattern(10, 1)}},
		"a long header": {header: header{kind: kindChunk, payload: 1 << 31, total: 1 << 31}},
	} {
		c := newRail(dial(), false, newSequencer(), &a.chunks, nil)
		if first.pieces != nil {
			first.header.payload, first.header.flags = 10, flagFirst|flagLast
		}
		if err := c.send(&frame{header: first.header, pieces: append(first.pieces, nil)}); err != nil {
			t.Fatal(name, err)
		}
		ended(c.conn)
	}
	// Frames have an order only within a session.
	ours := a.greeting("b")
	text := ours.encode()
	greeting := frame{header: header{kind: kindGreeting, payload: uint32(len(text))}, pieces: [][]byte{text}}
	hello := frame{header: header{kind: kindHello, offset: helloProbe}}
	for name, frames := range map[string][]frame{
		"greeting": {greeting},
		"hello":    {greeting, hello},
		"probe":    {greeting, hello, {header: header{kind: kindProbe}}},
	} {
		c := newRail(dial(), false, newSequencer(), &a.chunks, nil)
		frames[len(frames)-1].number = 1
		for i := range frames {
			if err := c.send(&frames[i]); err != nil {
				t.Fatal(name, err)
			}
		}
		ended(c.conn)
	}
	requireEqual(t, buf, make([]byte, 1000))
	requireNone(t, a, b, addr)
}

// A frame whose turn never comes keeps no Host from closing.
func TestCloseWhileAFrameWaitsForItsTurn(t *testing.T) {
	parallel(t)
	for name, c := range map[string]struct {
		session uint64
		kind    frameKind
	}{"writes": {helloWrites, kindChunk}, "reads": {helloReads, kindRead}} {
		t.Run(name, func(t *testing.T) {
			a, b, addr := (&fixture{t: t, ca: newTestCA(t), rails: true}).pair(nil, nil)
			r, err := a.openRail(t.Context(), target{addr, "b"}, newSequencer(), header{kind: kindHello, transfer: 1, offset: c.session}, nil)
			if err != nil {
				t.Fatal(err)
			}
			defer r.end()
			for _, number := range []uint64{1, 3} {
				h := header{kind: c.kind, region: 999, transfer: number, total: 1}
				if c.kind == kindChunk {
					h.total, h.flags = 0, flagFirst|flagLast
				}
				if err := r.send(&frame{number: number, header: h}); err != nil {
					t.Fatal(err)
				}
			}
			if first, err := r.receive(); err != nil || first.reply == nil {
				t.Fatal("no answer to the first", err)
			}
			requireCloses(t, b)
		})
	}
}

// Nor does a peer that asks for more than is answered at a time, and takes nothing.
func TestCloseWhileTooMuchIsAsked(t *testing.T) {
	parallel(t)
	a, b, addr := (&fixture{t: t, ca: newTestCA(t), rails: true}).pair(nil, nil)
	region, _ := register(t, b, 32<<20, Readable())
	r, err := a.openRail(t.Context(), target{addr, "b"}, newSequencer(), header{kind: kindHello, transfer: 1, offset: helloReads}, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer r.end()
	for number := range uint64(maxOutstanding + 2) {
		h := header{kind: kindRead, transfer: number + 1, region: region.info.ID, key: region.key, total: 32 << 20}
		if err := r.send(&frame{number: number + 1, header: h}); err != nil {
			t.Fatal(err)
		}
	}
	asked := func() (n int) {
		b.mu.Lock()
		defer b.mu.Unlock()
		for _, g := range b.readSessions {
			g.mu.Lock()
			n += len(g.pending)
			g.mu.Unlock()
		}
		return n
	}
	for limit := time.Now().Add(20 * time.Second); asked() < maxOutstanding; runtime.Gosched() {
		if time.Now().After(limit) {
			t.Fatal("the requests do not arrive")
		}
	}
	requireCloses(t, b)
}

func requireCloses(t *testing.T, h *Host) {
	t.Helper()
	closed := make(chan error, 1)
	go func() { closed <- h.Close() }()
	select {
	case err := <-closed:
		if err != nil {
			t.Error(err)
		}
	case <-time.After(20 * time.Second):
		t.Fatal("the Host does not close")
	}
}
