// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/zeebo/xxh3"
)

// nearFabric is a fabric between Hosts of one process: it copies.
type nearFabric struct {
	version string
	id      uint64
	puts    atomic.Int64
	fail    atomic.Bool  // what is put from now on
	damage  atomic.Int64 // so many of the next

	mu     sync.Mutex
	mapped [][]byte
	closed bool
}

// near finds a nearFabric by its address, as a switch would.
var near sync.Map

var lastNear atomic.Uint64

func newNearFabric() *nearFabric {
	f := &nearFabric{version: "1", id: lastNear.Add(1)}
	near.Store(f.id, f)
	return f
}

func (f *nearFabric) Version() string { return f.version }

func (f *nearFabric) Address() []byte { return binary.LittleEndian.AppendUint64(nil, f.id) }

func (f *nearFabric) Map(n int) (data, key []byte, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mapped = append(f.mapped, make([]byte, n))
	return f.mapped[len(f.mapped)-1], []byte{byte(len(f.mapped) - 1)}, nil
}

func (f *nearFabric) Close() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return errors.New("closed twice")
	}
	f.closed = true
	near.Delete(f.id)
	return nil
}

func (f *nearFabric) Unmap(data []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	at := slices.IndexFunc(f.mapped, func(m []byte) bool { return unsafe.SliceData(m) == unsafe.SliceData(data) })
	f.mapped[at] = nil
}

type nearWay struct {
	from *nearFabric
	to   []byte
}

func (f *nearFabric) Connect(address, key []byte) (fabricConn, error) {
	peer, ok := near.Load(binary.LittleEndian.Uint64(address))
	if !ok {
		return nil, errors.New("no such address")
	}
	p := peer.(*nearFabric)
	p.mu.Lock()
	defer p.mu.Unlock()
	return nearWay{f, p.mapped[key[0]]}, nil
}

func (w nearWay) Put(data []byte, at int) <-chan error {
	done := make(chan error, 1)
	if w.from.fail.Load() {
		done <- errors.New("the cable is out")
		return done
	}
	w.from.puts.Add(1)
	copy(w.to[at:], data)
	if w.from.damage.Add(-1) >= 0 {
		w.to[at+len(data)/2] ^= 1
	}
	done <- nil
	return done
}

func (nearWay) End() {}

// crossed is a fixture whose fabrics a test can look at: first that of b, then that of a.
func crossed(t *testing.T) (f *fixture, opened *[]*nearFabric) {
	opened = new([]*nearFabric)
	return &fixture{t: t, ca: newTestCA(t), rails: true, clear: true, fabric: func(testing.TB) (fabric, error) {
		n := newNearFabric()
		*opened = append(*opened, n)
		return n, nil
	}}, opened
}

// until repeats a transfer until something is so: payloads take the rails as long as the key
// of the other end's bounce buffer is on its way.
func until(t *testing.T, what string, is func() bool, transfer func()) {
	t.Helper()
	for range 20 {
		if transfer(); is() {
			return
		}
	}
	t.Fatalf("20 transfers, and not %s", what)
}

func TestPayloadsGoByFabric(t *testing.T) {
	parallel(t)
	f, opened := crossed(t)
	a, b, addr := f.pair(nil, nil)
	byB, byA := (*opened)[0], (*opened)[1]
	const n = 9 << 20
	r, buf := register(t, b, n, Readable())
	src, dst := pattern(n, 1), make([]byte, n)
	until(t, "a WRITE by the fabric", func() bool { return byA.puts.Load() > 0 }, func() {
		clear(buf)
		if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src[:5], src[5:]}, testImmediate()); err != nil {
			t.Fatal(err)
		}
		requireEqual(t, buf, src)
	})
	if n := byB.puts.Load(); n != 0 {
		t.Errorf("a WRITE: %d puts by the target", n)
	}
	until(t, "a READ by the fabric", func() bool { return byB.puts.Load() > 0 }, func() {
		clear(dst)
		if err := a.Read(t.Context(), addr, "b", r.Key(), 0, dst, testImmediate()); err != nil {
			t.Fatal(err)
		}
		requireEqual(t, dst, src)
	})
	res, err := a.Probe(t.Context(), addr, "b")
	if err != nil || res.Carrier != RDMA {
		t.Errorf("carrier %q, %v", res.Carrier, err)
	}
}

// What is damaged on the way, or written late into a slot that is in use, is sent again.
func TestDamageOnFabric(t *testing.T) {
	parallel(t)
	f, opened := crossed(t)
	a, b, addr := f.pair(nil, nil)
	(*opened)[1].damage.Store(2)
	const n = 9 << 20
	r, buf := register(t, b, n)
	src := pattern(n, 2)
	until(t, "two payloads damaged", func() bool { return (*opened)[1].damage.Load() <= 0 }, func() {
		clear(buf)
		if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src}, testImmediate()); err != nil {
			t.Fatal(err)
		}
		requireEqual(t, buf, src)
		next(t, b.Completions())
	})
	requireNone(t, a, b, addr)
}

// A fabric that fails costs no transfer: payloads take the rails.
func TestFabricThatFails(t *testing.T) {
	parallel(t)
	f, opened := crossed(t)
	a, b, addr := f.pair(nil, nil)
	(*opened)[1].fail.Store(true)
	const n = 9 << 20
	r, buf := register(t, b, n)
	seed := uint64(0)
	write := func() {
		seed++
		src := pattern(n, seed)
		if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src}, testImmediate()); err != nil {
			t.Fatal(err)
		}
		requireEqual(t, buf, src)
	}
	until(t, "a failure of the fabric", func() bool { return !a.ByRDMA("b") }, write)
	write()
	if n := connections(a); n != 1 {
		t.Errorf("%d sessions", n)
	}
	if res, err := a.Probe(t.Context(), addr, "b"); err != nil || res.Carrier != Unencrypted {
		t.Errorf("afterwards by %q, %v", res.Carrier, err)
	}
}

// A frame that is longer than a slot of a bounce buffer takes the rail: a probe has frames of one
// length for all rails, of which some may do without the fabric.
func TestFrameLongerThanASlot(t *testing.T) {
	parallel(t)
	f, opened := crossed(t)
	a, _, addr := f.pair(nil, nil)
	r, err := a.openRail(t.Context(), target{addr, "b"}, newSequencer(), header{kind: kindHello, offset: helloProbe}, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer r.end()
	payload := pattern(ChunkBytes, 1)
	for i, n := range []int{64, ChunkBytes, ChunkBytes, ChunkBytes, ChunkBytes} { // the bounce buffer's key comes before the first answer
		if err := r.send(&frame{header: header{kind: kindProbe, payload: uint32(n)}, pieces: [][]byte{payload[:n]}}); err != nil {
			t.Fatal(err)
		}
		if got, err := r.receive(); err != nil || got.reply == nil {
			t.Fatalf("answer %d: %v", i, err)
		}
	}
	if !r.rdma.isReady() || (*opened)[1].puts.Load() != 0 {
		t.Error("it went by the fabric")
	}
}

// Both ends must want it, and have the same of it.
func TestNoFabricInCommon(t *testing.T) {
	parallel(t)
	for name, c := range map[string]struct {
		editA, editB func(*Config)
		want         Carrier
	}{
		"payloads are encrypted": {nil, func(c *Config) { c.Clear = false }, Encrypted},
		"the target has none":    {nil, func(c *Config) { c.openFabric = func() (fabric, error) { return nil, errors.New("no device") } }, Unencrypted},
		"the sender has none":    {func(c *Config) { c.openFabric = func() (fabric, error) { return nil, nil } }, nil, Unencrypted},
		"another version": {func(c *Config) {
			c.openFabric = func() (fabric, error) {
				n := newNearFabric()
				n.version = "2"
				return n, nil
			}
		}, nil, Unencrypted},
	} {
		t.Run(name, func(t *testing.T) {
			f, _ := crossed(t)
			a, _, addr := f.pair(c.editA, c.editB)
			if res, err := a.Probe(t.Context(), addr, "b"); err != nil || res.Carrier != c.want {
				t.Errorf("by %q, %v", res.Carrier, err)
			}
		})
	}
}

func TestGreetingWithPort(t *testing.T) {
	parallel(t)
	want := greeting{features: featureClear, rdmaAddress: []byte("1.13\x00address")}
	text := want.encode()
	if g, err := parseGreeting(text); err != nil || string(g.rdmaAddress) != string(want.rdmaAddress) {
		t.Errorf("%+v, %v", g, err)
	}
	if _, err := parseGreeting(text[:len(text)-1]); !errors.Is(err, ErrMalformed) {
		t.Errorf("a port that is cut: %v", err)
	}
	if g, err := parseGreeting(text[:greetingBytes]); err != nil || g.rdmaAddress != nil {
		t.Errorf("greeting of an older build: %+v, %v", g, err)
	}
}

// Bounce buffers are as many as rails need at a time, and go when nobody has used them for long: a
// peer that comes again and again leaves nothing.
func TestDocksGoBack(t *testing.T) {
	parallel(t)
	synctest.Test(t, func(t *testing.T) {
		f := newNearFabric()
		p := newRDMAPort(&Config{Clear: true, Secure: func(context.Context, net.Conn, NodeID) (*tls.Conn, error) { return nil, ErrNoRails },
			openFabric: func() (fabric, error) { return f, nil }}, slog.New(slog.DiscardHandler))
		kept := func() (n int) {
			f.mu.Lock()
			defer f.mu.Unlock()
			for _, m := range f.mapped {
				if m != nil {
					n++
				}
			}
			return n
		}
		var used []bounceBuffer
		for range maxBounceBuffers {
			d, err := p.acquireBounce("a")
			if err != nil {
				t.Fatal(err)
			}
			used = append(used, d)
		}
		if _, err := p.acquireBounce("a"); !errors.Is(err, errTooManyBounceBuffers) {
			t.Errorf("one more: %v", err)
		}
		if _, err := p.acquireBounce("b"); err != nil {
			t.Errorf("for another peer: %v", err)
		}
		for _, d := range used {
			p.releaseBounce("a", d)
		}
		<-time.After(bounceIdleTimeout / 2)
		synctest.Wait()
		again, err := p.acquireBounce("a")
		if err != nil || kept() != maxBounceBuffers+1 {
			t.Errorf("%d docks, %v", kept(), err)
		}
		<-time.After(2 * bounceIdleTimeout)
		synctest.Wait()
		if kept() != 2 {
			t.Errorf("%d docks are kept, 2 are in use", kept())
		}
		p.releaseBounce("a", again)
		<-time.After(2 * bounceIdleTimeout)
		synctest.Wait()
		if kept() != 1 || len(p.bouncePools) != 1 {
			t.Errorf("%d docks of %d peers are kept, 1 is in use", kept(), len(p.bouncePools))
		}
		if err := p.close(); err != nil {
			t.Error(err)
		}
	})
}

// What a peer says to have put in a bounce buffer is no longer than a slot: the rest would be what is
// there already, and the checksum would tell the peer of it.
func TestPayloadLongerThanASlot(t *testing.T) {
	parallel(t)
	r := &rail{rdma: &rdmaPath{in: bounceBuffer{data: make([]byte, shmBufferBytes)}}}
	dst := pattern(railChunkBytes+1, 1)
	h := header{sum: xxh3.Hash(append(make([]byte, railChunkBytes), dst[railChunkBytes]))}
	if err := (&bouncePayload{r, shmSlots - 1}).copyTo(&h, dst); !errors.Is(err, ErrUnexpectedFrame) {
		t.Errorf("got %v", err)
	}
}
