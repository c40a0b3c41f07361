// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// lending is a lender that runs until the test ends.
func lending(t *testing.T) *shmServer {
	t.Helper()
	l, err := newShmServer()
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	wg.Go(func() { l.run(t.Context()) })
	t.Cleanup(wg.Wait) // the context has ended
	return l
}

func TestShelfThatIsTooShort(t *testing.T) {
	parallel(t)
	l := lending(t)
	s, err := l.newBuffer("b")
	if err != nil {
		t.Fatal(err)
	}
	defer s.remove()
	short, err := unix.MemfdCreate("short", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(short)
	if err := unix.Ftruncate(short, shmBufferBytes-1); err != nil {
		t.Fatal(err)
	}
	if _, err := unix.FcntlInt(uintptr(short), unix.F_ADD_SEALS, unix.F_SEAL_SHRINK); err != nil {
		t.Fatal(err)
	}
	l.mu.Lock()
	l.files[s.id+1] = sharedFile{token: l.accessFor("b").token, fd: short}
	l.mu.Unlock()
	if _, give, err := l.accessFor("b").mapFile(s.id, shmBufferBytes); err != nil {
		t.Error(err)
	} else {
		give()
	}
	if _, _, err := l.accessFor("b").mapFile(s.id+1, shmBufferBytes); !errors.Is(err, ErrRefused) {
		t.Errorf("got %v", err)
	}
}

func TestShelfIsForOnePeer(t *testing.T) {
	parallel(t)
	l := lending(t)
	for _, owner := range []NodeID{"b", "c"} {
		s, err := l.newBuffer(owner)
		if err != nil {
			t.Fatal(err)
		}
		defer s.remove()
		for _, peer := range []NodeID{"b", "c"} {
			_, give, err := l.accessFor(peer).mapFile(s.id, shmBufferBytes)
			if (err == nil) != (peer == owner) {
				t.Errorf("shelf of %s for %s: %v", owner, peer, err)
			}
			if err == nil {
				give()
			}
		}
	}
}

// Whoever calls and says nothing keeps no peer waiting, however many they are.
func TestSilentBorrowers(t *testing.T) {
	parallel(t)
	l := lending(t)
	s, err := l.newBuffer("b")
	if err != nil {
		t.Fatal(err)
	}
	defer s.remove()
	for range maxShmClients + 3 {
		c, err := net.DialUnix("unix", nil, abstractAddress(l.socket))
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
	}
	_, give, err := l.accessFor("b").mapFile(s.id, shmBufferBytes)
	if err != nil {
		t.Fatal(err)
	}
	give()
}

// A peer may say that a slot is free while it is being filled.
func TestSlotThatIsFreeTwice(t *testing.T) {
	parallel(t)
	f := &fixture{t: t, ca: newTestCA(t), rails: true, near: true}
	a, _, addr := f.pair(nil, nil)
	r, err := a.openRail(t.Context(), target{addr, "b"}, newSequencer(), header{kind: kindHello, offset: helloProbe}, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer r.end()
	err = r.send(&frame{header: header{kind: kindChunk, payload: 10, total: 10}, withPayload: func(interrupter, func([]byte)) error {
		for at := uint32(0); at < shmBufferBytes; at += railChunkBytes {
			r.shm.releaseSlot(at)
		}
		return ErrAborted
	}})
	if err != nil {
		t.Error(err)
	}
}

// Shelves go back with what they were made for, also where that never began: here the time
// for opening is over while the last hello is on its way.
func TestShelvesGoBack(t *testing.T) {
	parallel(t)
	late := func(c *Config) {
		c.RedialFor = time.Second
		c.DialContext = func(ctx context.Context, addr string) (net.Conn, error) {
			raw, err := dialTCP(ctx, addr)
			return &brokenConn{raw, func(c net.Conn, p []byte) (int, error) {
				n, err := c.Write(p)
				if len(p) == headBytes+sealBytes {
					<-ctx.Done()
				}
				return n, err
			}}, err
		}
	}
	for name, c := range map[string]struct {
		edit func(*Config)
		use  func(a *Host, addr string) error
	}{
		"write begun too late": {late, func(a *Host, addr string) error {
			return a.WriteImm(t.Context(), addr, "b", RemoteKey{Bytes: 1}, 0, [][]byte{{1}}, Immediate{})
		}},
		"probe begun too late": {late, func(a *Host, addr string) error {
			_, err := a.Probe(t.Context(), addr, "b")
			return err
		}},
		"raw probe": {nil, func(a *Host, addr string) error {
			_, err := a.ProbeBy(t.Context(), addr, "b", RawTCP)
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			a, _, addr := (&fixture{t: t, ca: newTestCA(t), rails: true, near: true}).pair(c.edit, nil)
			err := c.use(a, addr)
			if _, unreachable := errors.AsType[ErrPeerUnreachable](err); unreachable != (c.edit != nil) {
				t.Fatal(err)
			}
			l := a.ensureShmServer()
			l.mu.Lock()
			defer l.mu.Unlock()
			if n := len(l.files); n > 0 {
				t.Errorf("%d shelves are left", n)
			}
		})
	}
}

// After a failure of shared memory, processes try it again when the backoff ends, even if their
// connections stay open all the time.
func TestSharedMemoryAgain(t *testing.T) {
	parallel(t)
	const backoff = time.Hour
	renewals := make(chan func(), 1000)
	a, b, addr := (&fixture{t: t, ca: newTestCA(t), rails: true, near: true}).pair(nil, func(c *Config) {
		c.afterFunc = func(d time.Duration, renew func()) *time.Timer {
			if d > backoff {
				t.Errorf("a rail is renewed after %v, later than the backoff ends", d)
			}
			renewals <- renew
			return time.NewTimer(d)
		}
	})
	r, _ := register(t, b, 10)
	setBackoff := func(d time.Duration) {
		b.shmBackoffs.mu.Lock()
		defer b.shmBackoffs.mu.Unlock()
		b.shmBackoffs.byPeer = map[NodeID]peerBackoff{"a": {until: time.Now().Add(d)}}
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	buffersAfterWrite := func() int {
		if err := a.WriteImm(ctx, addr, "b", r.Key(), 0, [][]byte{{1}}, Immediate{}); err != nil {
			t.Fatal("waiting for shared memory:", err)
		}
		l := a.ensureShmServer()
		l.mu.Lock()
		defer l.mu.Unlock()
		return len(l.files)
	}
	setBackoff(backoff)
	if n := buffersAfterWrite(); n > 0 {
		t.Errorf("%d shared-memory buffers during the backoff", n)
	}
	setBackoff(0)
	for buffersAfterWrite() == 0 {
		for len(renewals) > 0 {
			(<-renewals)()
		}
	}
}

// A backoff can end after a host has sent its greeting and before it has the peer's.
func TestBackoffEndsDuringHandshake(t *testing.T) {
	parallel(t)
	a, b, _ := (&fixture{t: t, ca: newTestCA(t), rails: true, near: true}).pair(nil, nil)
	b.shmBackoffs.recordFailure("a")
	ours := b.greeting("a")
	clear(b.shmBackoffs.byPeer)
	var r rail
	if b.negotiate(&r, "a", ours, a.greeting("b")); r.shm != nil || r.renewDelay <= 0 {
		t.Errorf("the rail has the buffer %v and is renewed after %v, want no buffer and a renewal", r.shm, r.renewDelay)
	}
}

// A neighbour's memory that would take every address of this process is not mapped.
func TestSharedMemoryThatIsTooLong(t *testing.T) {
	parallel(t)
	l := lending(t)
	long, err := unix.MemfdCreate("long", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(long)
	if err := unix.Ftruncate(long, 1<<46); err != nil {
		t.Fatal(err)
	}
	if _, err := unix.FcntlInt(uintptr(long), unix.F_ADD_SEALS, unix.F_SEAL_SHRINK); err != nil {
		t.Fatal(err)
	}
	l.files[1] = sharedFile{token: l.accessFor("b").token, fd: long}
	if _, _, err := l.accessFor("b").mapFile(1, 0); !errors.Is(err, ErrRefused) {
		t.Errorf("got %v", err)
	}
}
