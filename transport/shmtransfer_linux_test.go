// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"
)

func nearby(t *testing.T) *fixture {
	return &fixture{t: t, ca: newTestCA(t), rails: true, near: true, memory: new(Memory)}
}

// What was passed by reference may change once WriteImm has returned, whatever the peer does with it:
// it completes nothing of it.
func TestShownThenWithdrawn(t *testing.T) {
	parallel(t)
	f := nearby(t)
	a, b, addr := f.pair(nil, nil)
	const n = 20 << 20
	asked, free := make(chan struct{}), make(chan struct{})
	r, buf := register(t, b, n, WithAccept(func(_ Peer, _ RegionInfo, imm Immediate, _ uint64) error {
		if imm.Sequence == 1 {
			close(asked)
			<-free
		}
		return nil
	}))
	src := f.pattern(n, 1)
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- a.WriteImm(ctx, addr, "b", r.Key(), 0, [][]byte{src}, Immediate{Sequence: 1}) }()
	<-asked
	cancel()
	if err := <-result; !errors.Is(err, context.Canceled) {
		t.Fatalf("got %v", err)
	}
	copy(src, pattern(n, 2))
	close(free)
	if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src}, Immediate{Sequence: 2}); err != nil {
		t.Fatal(err)
	}
	if c := next(t, b.Completions()); c.Imm.Sequence != 2 {
		t.Fatalf("completed %+v", c)
	}
	requireEqual(t, buf, src)
	requireNone(t, a, b, addr)
}

// Deregister waits for no peer that looks at the region.
func TestDeregisterWhatIsShown(t *testing.T) {
	parallel(t)
	reached, open := make(chan struct{}), make(chan struct{})
	var dials atomic.Int64
	var once sync.Once
	var asking atomic.Bool
	a, b, addr := nearby(t).pair(func(c *Config) {
		c.DialContext = dialer(&dials, func(int) func(net.Conn, []byte) (int, error) {
			return func(c net.Conn, p []byte) (int, error) {
				n, err := c.Read(p)
				if asking.Load() {
					once.Do(func() { close(reached) })
					<-open
				}
				return n, err
			}
		})
	}, nil)
	const n = 64 << 20
	r, buf := register(t, b, n, Readable())
	copy(buf, pattern(n, 7))
	dst := make([]byte, n)
	if err := a.Read(t.Context(), addr, "b", r.Key(), 0, dst, Immediate{}); err != nil {
		t.Fatal(err)
	}
	requireEqual(t, dst, buf)
	asking.Store(true)
	result := make(chan error, 1)
	go func() { result <- a.Read(t.Context(), addr, "b", r.Key(), 0, dst, Immediate{}) }()
	<-reached
	r.Deregister()
	clear(buf)
	close(open)
	if err := <-result; !errors.Is(err, ErrUnknownRegion) {
		t.Fatalf("got %v", err)
	}
}

// A peer may look at memory, not change it; and when the owner frees it, it is free, also
// where the peer goes on looking.
func TestAreaIsItsOwners(t *testing.T) {
	parallel(t)
	l := lending(t)
	var m Memory
	buf, free, err := m.Alloc(3 << 20)
	if err != nil {
		t.Fatal(err)
	}
	buf[5] = 7
	a, at := m.areaOf(buf[5:6])
	if a == nil || at != 5 {
		t.Fatalf("%v at %d", a, at)
	}
	if _, err := unix.Mmap(a.fd, 0, 4096, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED); err == nil {
		t.Error("who has the file can change the memory")
	}
	id := l.shareArea(a, "b")
	if l.shareArea(a, "b") != id || l.shareArea(a, "c") == id {
		t.Error("ids are not for one peer each")
	}
	if _, _, err := l.accessFor("c").mapFile(id, 0); err == nil {
		t.Error("another peer has it")
	}
	seen, give, err := l.accessFor("b").mapFile(id, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer give()
	if seen[5] != 7 {
		t.Error("the peer sees something else")
	}
	free()
	if seen[5] != 0 {
		t.Error("the peer keeps the memory")
	}
	if other, _ := m.areaOf(buf[:1]); other != nil || len(m.areas) != 0 {
		t.Error("the memory is remembered")
	}
	if _, _, err := l.accessFor("b").mapFile(id, 0); err == nil {
		t.Error("what is free can be had")
	}
}

// What is longer than a chunk may be is passed by reference as a part of a transfer alone.
func TestShownProbeThatIsTooLong(t *testing.T) {
	parallel(t)
	f := nearby(t)
	a, b, addr := f.pair(nil, nil)
	r, err := a.openRail(t.Context(), target{addr, "b"}, newSequencer(), header{kind: kindHello, offset: helloProbe}, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer r.end()
	h := &hold{}
	h.add(1)
	if err := r.send(&frame{hold: h, header: header{kind: kindProbe, payload: 2 * ChunkBytes}, pieces: [][]byte{f.pattern(2*ChunkBytes, 1)}}); err != nil {
		t.Fatal(err)
	}
	if _, err := r.receive(); err == nil {
		t.Error("it was taken")
	}
	requireNone(t, a, b, addr)
}
