// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"crypto/rand"
	"crypto/subtle"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Peer is the identity in the certificate of a connection's other end.
type Peer struct {
	Node NodeID
	Role string
}

// RemoteKey lets a peer write one region, and read it if it is Readable. It is sent in control messages.
type RemoteKey struct {
	Region uint64
	Key    [16]byte
	Bytes  uint64
}

// RegionInfo describes a region to an Accept function.
type RegionInfo struct {
	ID    uint64
	Bytes uint64
	Peer  NodeID // the only peer that may write or read; empty: any that has the key
	Epoch uint64 // the only epoch with access, if Scoped
	// Scoped is true for a region registered with AtEpoch.
	Scoped bool
	// Incarnation is the only process with access. Zero means any.
	Incarnation [16]byte
	// Readable is true for a region registered with Readable.
	Readable bool
	Tag      any // set by WithTag
}

// AcceptFunc decides whether a peer may write total bytes with this immediate, before the first byte is placed. Its
// error is sent to the sender, and should wrap one of this package's sentinels so that the sender can identify it. It
// runs on the connection's reader and must not block. It is not called again for a resumed transfer.
type AcceptFunc func(peer Peer, region RegionInfo, imm Immediate, total uint64) error

// Region is registered memory. The bytes belong to the peers from Register
// until Deregister returns.
type Region struct {
	skipsCompletion func(Immediate) bool // may be nil

	host   *Host
	info   RegionInfo
	key    [16]byte
	accept AcceptFunc
	whole  bool
	queue  *Queue // nil after NoCompletions

	// fence is read-locked while a transfer copies into or out of buf.
	fence  sync.RWMutex
	buf    []byte
	source io.ReaderAt // instead of buf: read when a peer reads, never written
	sink   Sink        // instead of buf: receives a peer's writes, never read
	area   *area       // contains buf; nil for other memory
	areaAt uint64
	closed bool

	queued   atomic.Int64  // completions in the queue
	received atomic.Uint64 // see Received

	waitersMu sync.Mutex
	waiters   []interrupter // operations that may wait for a peer while they hold the fence
}

// RegionOption is an option of Register.
type RegionOption func(*Region)

// ForPeer makes the key valid for one peer only.
func ForPeer(id NodeID) RegionOption { return func(r *Region) { r.info.Peer = id } }

// AtEpoch makes the key valid for immediates of one epoch only.
func AtEpoch(epoch uint64) RegionOption {
	return func(r *Region) { r.info.Epoch, r.info.Scoped = epoch, true }
}

// ForIncarnation makes the key valid for one process only: for immediates with
// this SenderIncarnation.
func ForIncarnation(id [16]byte) RegionOption {
	return func(r *Region) { r.info.Incarnation = id }
}

// Readable lets a peer with the key READ the region too.
func Readable() RegionOption { return func(r *Region) { r.info.Readable = true } }

// Whole refuses writes at a nonzero offset, which would leave bytes of an earlier write in front of them.
func Whole() RegionOption { return func(r *Region) { r.whole = true } }

// SkipCompletions queues no completion for the writes that skip selects. skip must not block.
func SkipCompletions(skip func(Immediate) bool) RegionOption {
	return func(r *Region) { r.skipsCompletion = skip }
}

// NoCompletions queues no completions for the region. Senders still get acknowledgements.
func NoCompletions() RegionOption { return func(r *Region) { r.queue = nil } }

// OnQueue sends the region's completions to q instead of the Host's queue.
func OnQueue(q *Queue) RegionOption { return func(r *Region) { r.queue = q } }

// WithAccept uses f instead of Config.Accept.
func WithAccept(f AcceptFunc) RegionOption { return func(r *Region) { r.accept = f } }

// WithTag sets RegionInfo.Tag.
func WithTag(tag any) RegionOption { return func(r *Region) { r.info.Tag = tag } }

// maxQueuedCompletions limits a region's queued completions, which a peer could otherwise flood with empty writes.
const maxQueuedCompletions = 1 << 16

// Register makes buf writable, and with Readable readable, for peers that are given the region's key.
func (h *Host) Register(buf []byte, opts ...RegionOption) (*Region, error) {
	if len(buf) > MaxTransferBytes {
		return nil, fmt.Errorf("register a region of %d bytes: %w", len(buf), ErrOutOfRange)
	}
	r := &Region{buf: buf}
	r.area, r.areaAt = h.cfg.Memory.areaOf(buf)
	return h.register(r, uint64(len(buf)), opts)
}

// RegisterSource makes the first n bytes of src readable for peers that are given
// the region's key. They are read when a peer asks for them, so they take no memory;
// src stays in use until Deregister returns.
func (h *Host) RegisterSource(src io.ReaderAt, n uint64, opts ...RegionOption) (*Region, error) {
	if n > MaxTransferBytes {
		return nil, fmt.Errorf("register a source of %d bytes: %w", n, ErrOutOfRange)
	}
	return h.register(&Region{source: src}, n, append(opts, Readable(), NoCompletions()))
}

func (h *Host) register(r *Region, n uint64, opts []RegionOption) (*Region, error) {
	r.host, r.accept, r.queue, r.info.Bytes = h, h.cfg.Accept, h.queue, n
	for _, o := range opts {
		o(r)
	}
	if _, err := rand.Read(r.key[:]); err != nil {
		return nil, fmt.Errorf("make a remote key: %w", err)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil, fmt.Errorf("register a region: %w", ErrClosed)
	}
	h.lastRegion++
	r.info.ID = h.lastRegion
	h.regions[r.info.ID] = r
	return r, nil
}

// Key returns the key with which a peer writes or reads the region.
func (r *Region) Key() RemoteKey {
	return RemoteKey{Region: r.info.ID, Key: r.key, Bytes: r.info.Bytes}
}

// Info describes the region.
func (r *Region) Info() RegionInfo { return r.info }

// Received returns how many bytes peers have written so far, including those of unfinished transfers.
func (r *Region) Received() uint64 { return r.received.Load() }

// Completions returns the channel of the region's queue, or nil after NoCompletions.
func (r *Region) Completions() <-chan Completion {
	if r.queue == nil {
		return nil
	}
	return r.queue.out
}

// Deregister revokes the peers' access to the memory. It is a fence: after it returns, no transfer copies into or out
// of the buffer, and no further completion is queued. Transfers in progress fail with ErrUnknownRegion. It may be
// called more than once, but never from an AcceptFunc.
func (r *Region) Deregister() {
	r.host.mu.Lock()
	delete(r.host.regions, r.info.ID)
	r.host.mu.Unlock()
	late := time.AfterFunc(sourceGrace, r.interrupt)
	r.fence.Lock()
	late.Stop()
	r.closed = true
	r.buf = nil
	r.fence.Unlock()
}

// interrupt unblocks the operations that wait for a peer while they hold the fence.
func (r *Region) interrupt() {
	r.waitersMu.Lock()
	all := slices.Clone(r.waiters) // they remove themselves concurrently
	r.waitersMu.Unlock()
	for _, w := range all {
		w.interrupt()
	}
}

// addWaiter registers an operation that may wait for a peer, until done is called.
func (r *Region) addWaiter(w interrupter) (done func()) {
	r.waitersMu.Lock()
	defer r.waitersMu.Unlock()
	r.waiters = append(r.waiters, w)
	return func() {
		r.waitersMu.Lock()
		defer r.waitersMu.Unlock()
		i := slices.Index(r.waiters, w)
		r.waiters = slices.Delete(r.waiters, i, i+1)
	}
}

// admit checks a transfer's first frame against the region and the policy.
func (r *Region) admit(p Peer, h *header) error {
	if err := r.check(p, h); err != nil {
		return err
	}
	if r.source != nil {
		return fmt.Errorf("region %d can only be read: %w", r.info.ID, ErrRefused)
	}
	if r.whole && h.offset > 0 {
		return fmt.Errorf("a write from byte %d of region %d on, which is written from its first: %w", h.offset, r.info.ID, ErrOutOfRange)
	}
	if r.accept == nil {
		return nil
	}
	return r.accept(p, r.info, h.imm, h.total)
}

// check validates a frame's key, peer, epoch, incarnation and range.
func (r *Region) check(p Peer, h *header) error {
	if subtle.ConstantTimeCompare(r.key[:], h.key[:]) != 1 {
		return fmt.Errorf("region %d: %w", r.info.ID, ErrWrongKey)
	}
	if r.info.Peer != "" && r.info.Peer != p.Node {
		return fmt.Errorf("region %d is not for node %s: %w", r.info.ID, p.Node, ErrWrongKey)
	}
	if r.info.Scoped && r.info.Epoch != h.imm.Epoch {
		return fmt.Errorf("region %d belongs to epoch %d, the frame to %d: %w", r.info.ID, r.info.Epoch, h.imm.Epoch, ErrStaleEpoch)
	}
	if r.info.Incarnation != [16]byte{} && r.info.Incarnation != h.imm.SenderIncarnation {
		return fmt.Errorf("region %d belongs to another process of node %s: %w", r.info.ID, p.Node, ErrStaleIncarnation)
	}
	if h.offset > r.info.Bytes || h.total > r.info.Bytes-h.offset {
		return fmt.Errorf("%d bytes at %d of region %d, which has %d: %w", h.total, h.offset, r.info.ID, r.info.Bytes, ErrOutOfRange)
	}
	return nil
}

// place copies a chunk's payload into the region and verifies the checksum of the copy. It returns ErrUnknownRegion
// after Deregister.
func (r *Region) place(h *header, p payload) error {
	r.fence.RLock()
	defer r.fence.RUnlock()
	if r.closed {
		return fmt.Errorf("region %d was deregistered: %w", r.info.ID, ErrUnknownRegion)
	}
	defer r.addWaiter(p)()
	at := h.offset + h.position
	fill := func(dst []byte) error {
		if err := p.copyTo(h, dst); err != nil {
			return fmt.Errorf("bytes %d to %d of transfer %d: %w: %w", h.position, h.position+uint64(h.payload), h.transfer, err, ErrChecksum)
		}
		r.received.Add(uint64(h.payload))
		return nil
	}
	if r.sink != nil {
		return r.sink.Place(h.imm, at, int(h.payload), fill)
	}
	return fill(r.buf[at : at+uint64(h.payload)])
}

// complete queues the completion unless the region is gone.
func (r *Region) complete(p Peer, h *header) error {
	r.fence.RLock()
	defer r.fence.RUnlock()
	if r.closed {
		return fmt.Errorf("region %d was deregistered: %w", r.info.ID, ErrUnknownRegion)
	}
	if r.queue == nil || r.skipsCompletion != nil && r.skipsCompletion(h.imm) {
		return nil
	}
	if r.queued.Add(1) > maxQueuedCompletions {
		r.queued.Add(-1)
		return fmt.Errorf("region %d has %d completions that wait to be seen: %w", r.info.ID, maxQueuedCompletions, ErrRefused)
	}
	r.queue.push(Completion{Region: r, Peer: p, Imm: h.imm, Offset: h.offset, Length: h.total})
	return nil
}

// refBytes returns how many of n bytes the next frame on st passes by reference.
func (r *Region) refBytes(st stream, n uint64) uint64 {
	if r.area == nil {
		return 0
	}
	return st.refBytes(n)
}

// pin keeps the region registered until release is called, while a peer reads it by reference. It returns the
// location of offset at, or nil if the region is closed or not in an area.
func (r *Region) pin(at uint64, by interrupter) (_ *area, areaAt uint64, release func()) {
	if r.area == nil {
		return nil, 0, nil
	}
	r.fence.RLock()
	if r.closed {
		r.fence.RUnlock()
		return nil, 0, nil
	}
	done := r.addWaiter(by)
	return r.area, r.areaAt + at, func() {
		done()
		r.fence.RUnlock()
	}
}

// withBytes calls use with the n bytes at offset at. use may wait for a peer only if by is not nil. It returns
// ErrUnknownRegion after Deregister.
func (r *Region) withBytes(at uint64, n int, by interrupter, use func([]byte)) error {
	r.fence.RLock()
	defer r.fence.RUnlock()
	if r.closed {
		return fmt.Errorf("region %d was deregistered: %w", r.info.ID, ErrUnknownRegion)
	}
	if by != nil {
		defer r.addWaiter(by)()
	}
	if r.source == nil {
		use(r.buf[at : at+uint64(n)])
		return nil
	}
	b := r.host.chunks.Get(n)
	defer r.host.chunks.Put(b)
	if got, err := r.source.ReadAt(*b, int64(at)); got < n {
		return fmt.Errorf("read region %d: %w: %w", r.info.ID, ErrAborted, err)
	}
	use(*b)
	return nil
}
