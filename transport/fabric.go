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
	// Version is of what two processes must have alike.
	Version() string
	// Address is what a peer must know to connect.
	Address() []byte
	// Map makes memory that whoever has the key can write, until Unmap or Close.
	Map(n int) (data, key []byte, err error)
	Unmap(data []byte)
	// Connect leads into the memory of a peer's key.
	Connect(address, key []byte) (fabricWay, error)
	Close() error
}

type fabricWay interface {
	// Put writes data, which lies in memory of Map, at an offset of the peer's memory. The
	// channel says when it is there, or why not.
	Put(data []byte, at int) <-chan error
	// End fails what is under way and returns when nothing is.
	End()
}

const (
	// leastByFabric is worth more than what a frame with its payload takes.
	leastByFabric = 16 << 10
	// maxBounceBuffers is how many rails of one peer may write here by the fabric at a time.
	maxBounceBuffers = 16
	// bounceIdleTimeout is how long a bounce buffer is kept that no rail uses. What its peer has sent before
	// is not under way any more by then.
	bounceIdleTimeout = 5 * time.Minute
	// slotShift: the number of a frame whose payload lies in a bounce buffer has the slot above it.
	slotShift = 60
)

// port is a Host's end of the fabric; nil where there is none.
//
// Nobody writes into a region by the fabric: a device asks neither for an epoch nor for a
// policy, and a write may be late. The sender writes to a bounce buffer that its peer has for it,
// and then sends the head over the rail. So the other end checks the head as ever, before
// it copies the payload to where that belongs.
type port struct {
	fabric fabric
	log    *slog.Logger
	limit  time.Duration // of a write

	unfit       peerBackoffs
	mu          sync.Mutex
	closed      bool
	bouncePools map[NodeID]*bouncePool // each is for one peer, or, without a name, for what is sent
	sweep       *time.Timer            // nil: none is idle
	inUse       sync.WaitGroup         // crossings
}

// bounceBuffer is an RDMA bounce buffer: registered memory that a peer writes to or, on the sender, the memory
// that it writes from.
type bounceBuffer struct {
	data, key []byte
	left      time.Time // when it was used last
}

type bouncePool struct {
	used int
	idle []bounceBuffer // the one that was used last at the end
}

func newPort(cfg *Config, log *slog.Logger) *port {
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
	return &port{fabric: f, log: log, limit: cfg.SilentFor / 2, bouncePools: map[NodeID]*bouncePool{}}
}

func (p *port) close() error {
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

// greeting is what a peer must know to write to this port: the version, a zero, the address.
func (p *port) greeting(peer NodeID) []byte {
	if p == nil || p.unfit.remaining(peer) > 0 {
		return nil
	}
	return slices.Concat([]byte(p.fabric.Version()), []byte{0}, p.fabric.Address())
}

// ByRDMA is whether payloads for a node may go by RDMA, as far as this end knows.
func (h *Host) ByRDMA(peer NodeID) bool { return h.port.greeting(peer) != nil }

// backoffRemaining returns how long rails to a peer still avoid RDMA.
func (p *port) backoffRemaining(peer NodeID) time.Duration {
	if p == nil {
		return 0
	}
	return p.unfit.remaining(peer)
}

// fail keeps rails to a peer off the fabric for a while.
func (p *port) fail(r *rail, peer NodeID, err error) {
	pause := p.unfit.recordFailure(peer)
	r.renewAfter(pause)
	p.log.Warn("payloads for a node do without RDMA", "node_id", string(peer), "for", pause, "error", err)
}

var errTooManyBounceBuffers = errors.New("a node has too many connections to write by all of them")

func (p *port) acquireBounce(peer NodeID) (bounceBuffer, error) {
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

func (p *port) giveBack(peer NodeID, d bounceBuffer) {
	if d.data == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	d.left = time.Now()
	of := p.bouncePools[peer]
	of.used--
	of.idle = append(of.idle, d)
	if p.sweep == nil && !p.closed {
		p.sweep = time.AfterFunc(bounceIdleTimeout, p.expire)
	}
}

// expire gives the memory of bounce buffers back that nobody has used for bounceIdleTimeout.
func (p *port) expire() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return
	}
	p.sweep = nil
	for peer, d := range p.bouncePools {
		for len(d.idle) > 0 && time.Since(d.idle[0].left) >= bounceIdleTimeout {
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
	port    *port
	peer    NodeID
	address []byte // of the other end

	in bounceBuffer // where payloads come

	to   atomic.Pointer[[]byte] // the key of the other end's bounce buffer; nil: there is none yet, or it cannot be reached
	told bool                   // the other end has said so
	free chan uint64            // its slots
	gone chan struct{}
	once sync.Once
	out  bounceBuffer // what payloads are sent from
	way  fabricWay    // nil before the first
}

// newRDMAPath returns a rail's RDMA state after both greetings.
func (p *port) newRDMAPath(peer NodeID, ours, their []byte) *rdmaPath {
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

// end lets a sender go that waits for the other end.
func (c *rdmaPath) end() {
	if c != nil {
		c.once.Do(func() { close(c.gone) })
	}
}

// remove is for when nobody uses the rail any more.
func (c *rdmaPath) remove() {
	if c == nil {
		return
	}
	if c.way != nil {
		c.way.End()
	}
	c.port.giveBack(c.peer, c.in)
	c.port.giveBack("", c.out)
	c.port.inUse.Done()
}

// ready is whether the other end has a bounce buffer.
func (c *rdmaPath) ready() bool { return c != nil && c.to.Load() != nil }

// openBounceBuffer tells the peer where to write payloads, if this kind of session receives any.
func (r *rail) openBounceBuffer(session uint64, server bool) {
	c := r.crossing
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
	// An error would come again at once.
	_ = r.write((*b)[:0], &frame{header: header{kind: kindBounceKey, payload: uint32(len(c.in.key))}, pieces: [][]byte{c.in.key}})
}

// handleFrame handles a frame about bounce buffers.
func (c *rdmaPath) handleFrame(a *arrival) (bool, error) {
	switch {
	case c == nil:
		return false, nil
	case a.header.kind == kindTaken:
		c.release(a.header.transfer % shmSlots)
		return true, nil
	case a.header.kind != kindBounceKey || c.told || a.header.payload > maxGreeting:
		return false, nil
	}
	c.told = true
	key := make([]byte, a.header.payload)
	defer a.payload.free()
	if err := a.payload.land(&a.header, key); err != nil {
		return false, err
	}
	for slot := range uint64(shmSlots) {
		c.release(slot)
	}
	c.to.Store(&key)
	return true, nil
}

// release frees a slot. The other end may say so of one that is free.
func (c *rdmaPath) release(slot uint64) {
	select {
	case c.free <- slot:
	default:
	}
}

// sendViaRDMA writes the payload to the peer's bounce buffer and sends only the header. If RDMA fails, this and
// all later payloads follow their headers on the rail.
func (r *rail) sendViaRDMA(b []byte, f *frame) error {
	c := r.crossing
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
			c.to.Store(nil)
			return r.sendDirect(b, f)
		}
	}
	at := int(slot) * railChunkBytes
	data := c.out.data[at : at+int(f.header.payload)]
	if f.lend == nil {
		rest := data
		for _, p := range f.pieces {
			rest = rest[copy(rest, p):]
		}
	} else if !f.borrow(nil, func(p []byte) { copy(data, p) }) {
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
		c.to.Store(nil)
		f.pieces, f.lend = [][]byte{data}, nil
		return r.writeClear(b, f)
	}
	r.sending.Lock()
	defer r.sending.Unlock()
	b, err = r.out.seal(b, f.head(wayShm|slot<<slotShift))
	if err == nil {
		_, err = r.conn.Write(b)
	}
	if err == nil {
		r.heard()
	}
	return err
}

var errSlowFabric = errors.New("a write takes too long")

// put writes data to the other end's bounce buffer, and makes its checksum meanwhile.
func (c *rdmaPath) put(data []byte, at int) (sum uint64, err error) {
	if c.way == nil {
		if c.way, err = c.port.fabric.Connect(c.address, *c.to.Load()); err != nil {
			return 0, err
		}
	}
	done := c.way.Put(data, at)
	sum = xxh3.Hash(data)
	late := time.NewTimer(c.port.limit)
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

// arrived splits the number of a frame.
func (r *rail) arrived(number uint64) (payload, uint64) {
	return &bouncePayload{r, number >> slotShift}, number & (1<<slotShift - 1)
}

func (d *bouncePayload) land(h *header, dst []byte) error {
	in := d.rail.crossing.in.data
	if in == nil || len(dst) > railChunkBytes {
		return ErrUnexpectedFrame
	}
	copy(dst, in[d.slot*railChunkBytes:])
	if xxh3.Hash(dst) != h.sum {
		return errPayload
	}
	return nil
}

func (*bouncePayload) interrupt() {} // it is here

// free tells the sender. Where that fails, the rail has ended.
func (d *bouncePayload) free() {
	_ = d.rail.send(&frame{header: header{kind: kindTaken, transfer: d.slot}})
}
