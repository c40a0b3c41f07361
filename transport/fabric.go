// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"bytes"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zeebo/xxh3"
)

// fabric writes into the memory of other machines, as RDMA devices do (package ucx).
type fabric interface {
	// Version returns the library's version, which must be equal in both processes.
	Version() string
	// Address returns the address that a peer passes to Connect.
	Address() []byte
	// Map allocates memory that any holder of the key can write, until Unmap or Close.
	Map(n int) (data, key []byte, err error)
	Unmap(data []byte)
	// Connect opens a connection to the peer's memory with that key.
	Connect(address, key []byte) (fabricConn, error)
	Close() error
}

type fabricConn interface {
	// Put writes data, which must be in memory from Map, at an offset of the peer's memory. The channel receives the
	// result.
	Put(data []byte, at int) <-chan error
	// End fails the writes in progress and waits for them.
	End()
}

const (
	// minRDMABytes is the smallest payload for which RDMA is faster than sending it in its frame.
	minRDMABytes = 16 << 10
	// maxBounceBuffers limits the rails of one peer that use RDMA at a time.
	maxBounceBuffers = 16
	// bounceIdleTimeout is how long an unused bounce buffer is kept. No late write of its peer is still in flight by
	// then.
	bounceIdleTimeout = 5 * time.Minute
	// slotShift is the position of a bounce buffer's slot in the frame number.
	slotShift = 60
)

// rdmaPort is a Host's RDMA endpoint. It is nil without RDMA.
//
// RDMA never writes directly into a region, because a device checks neither epoch nor policy, and a write may arrive
// late. The sender writes to a bounce buffer of the receiver, and then sends the head over the rail. The receiver
// checks the head as usual before it copies the payload to its destination.
type rdmaPort struct {
	fabric  fabric
	log     *slog.Logger
	timeout time.Duration // of a write

	backoffs    peerBackoffs
	mu          sync.Mutex
	closed      bool
	bouncePools map[NodeID]*bouncePool // by peer; the empty id has the buffers for sending
	sweep       *time.Timer            // nil if no buffer is idle
	inUse       sync.WaitGroup         // counts the rdmaPaths
}

// bounceBuffer is an RDMA bounce buffer: registered memory that a peer writes to or, on the sender, the memory
// that it writes from.
type bounceBuffer struct {
	data, key []byte
	idleSince time.Time // when it was released
}

type bouncePool struct {
	used int
	idle []bounceBuffer // least recently used first
}

func newRDMAPort(cfg *Config, log *slog.Logger) *rdmaPort {
	if !cfg.Clear || cfg.Secure == nil || cfg.NoRDMA {
		return nil
	}
	f, err := cfg.openFabric()
	if err != nil {
		log.Info("payloads do without RDMA", "error", err)
	}
	if err != nil || f == nil {
		return nil
	}
	if n := len(f.Version()) + 1 + len(f.Address()); greetingBytes+2+n > maxGreeting {
		log.Warn("payloads do without RDMA: there are too many devices for a greeting; name some in UCX_NET_DEVICES", "bytes", n, "error", f.Close())
		return nil
	}
	return &rdmaPort{fabric: f, log: log, timeout: cfg.SilentFor / 2, bouncePools: map[NodeID]*bouncePool{}}
}

func (p *rdmaPort) close() error {
	if p == nil {
		return nil
	}
	p.mu.Lock()
	p.closed = true
	if p.sweep != nil {
		p.sweep.Stop()
	}
	p.mu.Unlock()
	p.inUse.Wait()
	return p.fabric.Close()
}

// greeting returns the RDMA part of a greeting: the version, a zero byte and the address. It returns nil if the peer
// must not use RDMA.
func (p *rdmaPort) greeting(peer NodeID) []byte {
	if p == nil || p.backoffs.remaining(peer) > 0 {
		return nil
	}
	return slices.Concat([]byte(p.fabric.Version()), []byte{0}, p.fabric.Address())
}

// ByRDMA reports whether this end currently allows RDMA for a node.
func (h *Host) ByRDMA(peer NodeID) bool { return h.rdma.greeting(peer) != nil }

// backoffRemaining returns how long rails to a peer still avoid RDMA.
func (p *rdmaPort) backoffRemaining(peer NodeID) time.Duration {
	if p == nil {
		return 0
	}
	return p.backoffs.remaining(peer)
}

// fail disables RDMA to a peer, with exponential backoff.
func (p *rdmaPort) fail(r *rail, peer NodeID, err error) {
	pause := p.backoffs.recordFailure(peer)
	r.renewAfter(pause)
	p.log.Warn("payloads for a node do without RDMA", "node_id", string(peer), "for", pause, "error", err)
}

var errTooManyBounceBuffers = errors.New("a node has too many connections to write by all of them")

func (p *rdmaPort) acquireBounce(peer NodeID) (bounceBuffer, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	d := p.bouncePools[peer]
	if d == nil {
		d = &bouncePool{}
		p.bouncePools[peer] = d
	}
	if n := len(d.idle); n > 0 {
		d.used++
		last := d.idle[n-1]
		d.idle = d.idle[:n-1]
		return last, nil
	}
	if peer != "" && d.used >= maxBounceBuffers {
		return bounceBuffer{}, errTooManyBounceBuffers
	}
	data, key, err := p.fabric.Map(shmBufferBytes)
	if err == nil {
		d.used++
	}
	return bounceBuffer{data: data, key: key}, err
}

func (p *rdmaPort) releaseBounce(peer NodeID, d bounceBuffer) {
	if d.data == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	d.idleSince = time.Now()
	of := p.bouncePools[peer]
	of.used--
	of.idle = append(of.idle, d)
	if p.sweep == nil && !p.closed {
		p.sweep = time.AfterFunc(bounceIdleTimeout, p.expire)
	}
}

// expire frees the bounce buffers that have been idle for bounceIdleTimeout.
func (p *rdmaPort) expire() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return
	}
	p.sweep = nil
	for peer, d := range p.bouncePools {
		for len(d.idle) > 0 && time.Since(d.idle[0].idleSince) >= bounceIdleTimeout {
			p.fabric.Unmap(d.idle[0].data)
			d.idle = d.idle[1:]
		}
		switch {
		case len(d.idle) > 0 && p.sweep == nil:
			p.sweep = time.AfterFunc(bounceIdleTimeout, p.expire)
		case len(d.idle) == 0 && d.used == 0:
			delete(p.bouncePools, peer)
		}
	}
}

// rdmaPath is a rail's RDMA state, or nil if its ends share no fabric. Payloads flow in one direction on a
// rail, so one end opens a bounce buffer and the other writes to it.
type rdmaPath struct {
	port    *rdmaPort
	peer    NodeID
	address []byte // of the other end

	in bounceBuffer // receives payloads

	remoteKey atomic.Pointer[[]byte] // of the peer's bounce buffer; nil before it arrives, and after a failure
	hasKey    bool                   // the peer has sent that key
	free      chan uint64            // free slots of the peer's bounce buffer
	gone      chan struct{}
	once      sync.Once
	out       bounceBuffer // holds outgoing payloads
	conn      fabricConn   // nil before the first payload
}

// newRDMAPath returns a rail's RDMA state after both greetings.
func (p *rdmaPort) newRDMAPath(peer NodeID, ours, their []byte) *rdmaPath {
	version, _, _ := bytes.Cut(ours, []byte{0})
	theirs, address, ok := bytes.Cut(their, []byte{0})
	if p == nil || len(ours) == 0 || !ok {
		return nil
	}
	if !bytes.Equal(version, theirs) {
		p.log.Info("payloads for a node do without RDMA: its UCX has another version", "node_id", string(peer), "version", string(theirs), "ours", string(version))
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil
	}
	p.inUse.Add(1)
	return &rdmaPath{port: p, peer: peer, address: address, free: make(chan uint64, shmSlots), gone: make(chan struct{})}
}

// end wakes a sender that waits for the peer.
func (c *rdmaPath) end() {
	if c != nil {
		c.once.Do(func() { close(c.gone) })
	}
}

// remove releases the connection and the buffers. The rail must no longer be in use.
func (c *rdmaPath) remove() {
	if c == nil {
		return
	}
	if c.conn != nil {
		c.conn.End()
	}
	c.port.releaseBounce(c.peer, c.in)
	c.port.releaseBounce("", c.out)
	c.port.inUse.Done()
}

// isReady reports whether the peer has a usable bounce buffer.
func (c *rdmaPath) isReady() bool { return c != nil && c.remoteKey.Load() != nil }

// openBounceBuffer tells the peer where to write payloads, if this kind of session receives any.
func (r *rail) openBounceBuffer(session uint64, server bool) {
	c := r.rdma
	if c == nil || session == helloRaw || (session == helloReads) == server {
		return
	}
	var err error
	if c.in, err = c.port.acquireBounce(c.peer); errors.Is(err, errTooManyBounceBuffers) {
		return
	} else if err != nil {
		c.port.fail(r, c.peer, err)
		return
	}
	b := r.chunks.Get(frameBytes)
	defer r.chunks.Put(b)
	// After an error, the rail's next operation fails too.
	_ = r.write((*b)[:0], &frame{header: header{kind: kindBounceKey, payload: uint32(len(c.in.key))}, pieces: [][]byte{c.in.key}})
}

// handleFrame handles a frame about bounce buffers.
func (c *rdmaPath) handleFrame(a *arrival) (bool, error) {
	switch {
	case c == nil:
		return false, nil
	case a.header.kind == kindSlotFreed:
		c.release(a.header.transfer % shmSlots)
		return true, nil
	case a.header.kind != kindBounceKey || c.hasKey || a.header.payload > maxGreeting:
		return false, nil
	}
	c.hasKey = true
	key := make([]byte, a.header.payload)
	defer a.payload.free()
	if err := a.payload.copyTo(&a.header, key); err != nil {
		return false, err
	}
	for slot := range uint64(shmSlots) {
		c.release(slot)
	}
	c.remoteKey.Store(&key)
	return true, nil
}

// release frees a slot. It never blocks, because the peer may release a slot that is already free.
func (c *rdmaPath) release(slot uint64) {
	select {
	case c.free <- slot:
	default:
	}
}

// sendViaRDMA writes the payload to the peer's bounce buffer and sends only the header. If RDMA fails, this and
// all later payloads follow their headers on the rail.
func (r *rail) sendViaRDMA(b []byte, f *frame) error {
	c := r.rdma
	var slot uint64
	select {
	case slot = <-c.free:
	case <-c.gone:
		return net.ErrClosed
	}
	if c.out.data == nil {
		var err error
		if c.out, err = c.port.acquireBounce(""); err != nil {
			c.port.fail(r, c.peer, err)
			c.remoteKey.Store(nil)
			return r.sendDirect(b, f)
		}
	}
	at := int(slot) * railChunkBytes
	data := c.out.data[at : at+int(f.header.payload)]
	if f.withPayload == nil {
		rest := data
		for _, p := range f.pieces {
			rest = rest[copy(rest, p):]
		}
	} else if !f.usePayload(nil, func(p []byte) { copy(data, p) }) {
		c.release(slot)
		return r.write(b, f)
	}
	f.release()
	var err error
	if f.header.sum, err = c.put(data, at); err != nil {
		if errors.Is(err, net.ErrClosed) {
			return err
		}
		c.port.fail(r, c.peer, err)
		c.remoteKey.Store(nil)
		f.pieces, f.withPayload = [][]byte{data}, nil
		return r.writeClear(b, f)
	}
	r.sending.Lock()
	defer r.sending.Unlock()
	b, err = r.out.seal(b, f.head(modeShm|slot<<slotShift))
	if err == nil {
		_, err = r.conn.Write(b)
	}
	if err == nil {
		r.markActive()
	}
	return err
}

var errSlowFabric = errors.New("a write takes too long")

// put writes data to the peer's bounce buffer, and computes its checksum meanwhile.
func (c *rdmaPath) put(data []byte, at int) (sum uint64, err error) {
	if c.conn == nil {
		if c.conn, err = c.port.fabric.Connect(c.address, *c.remoteKey.Load()); err != nil {
			return 0, err
		}
	}
	done := c.conn.Put(data, at)
	sum = xxh3.Hash(data)
	late := time.NewTimer(c.port.timeout)
	defer late.Stop()
	select {
	case err := <-done:
		return sum, err
	case <-late.C:
		return 0, errSlowFabric
	case <-c.gone:
		return 0, net.ErrClosed
	}
}

// bouncePayload is a payload that the peer has written to this end's bounce buffer.
type bouncePayload struct {
	rail *rail
	slot uint64
}

// newBouncePayload splits a frame's number field into the payload in its slot and the sequence number.
func (r *rail) newBouncePayload(number uint64) (payload, uint64) {
	return &bouncePayload{r, number >> slotShift}, number & (1<<slotShift - 1)
}

func (d *bouncePayload) copyTo(h *header, dst []byte) error {
	in := d.rail.rdma.in.data
	if in == nil || len(dst) > railChunkBytes {
		return ErrUnexpectedFrame
	}
	copy(dst, in[d.slot*railChunkBytes:])
	if xxh3.Hash(dst) != h.sum {
		return errPayload
	}
	return nil
}

func (*bouncePayload) interrupt() {} // copyTo never waits for the peer

// free releases the slot to the sender. If that fails, the rail has closed.
func (d *bouncePayload) free() {
	_ = d.rail.send(&frame{header: header{kind: kindSlotFreed, transfer: d.slot}})
}
