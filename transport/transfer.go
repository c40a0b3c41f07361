// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"sync"
	"time"
)

// sourceGrace is how long gRPC may hold a source buffer after its transfer has ended. The stream is then closed to
// release the buffer.
const sourceGrace = 50 * time.Millisecond

// maxDamageRetries is how often a transfer is resumed after a wrong checksum.
const maxDamageRetries = 3

// transfer is one WriteImm or one Read. Its positions are guarded by the link's mutex.
type transfer struct {
	id    uint64
	key   RemoteKey
	off   uint64
	total uint64
	imm   Immediate
	src   [][]byte // of a WRITE
	dst   []byte   // of a READ

	confirmed   uint64 // bytes that have reached the destination
	issued      uint64 // confirmed, plus the bytes in flight in this session
	begun       bool   // its first frame was issued in this session
	damageCount int
	holds       []*hold // of src or dst, one for each session of the transfer

	done   chan struct{} // closed with err set
	err    error
	notify func(error) // called with err and the link's mutex; may be nil
}

func newTransfer(key RemoteKey, off uint64, imm Immediate) *transfer {
	return &transfer{key: key, off: off, imm: imm, done: make(chan struct{})}
}

// request returns the frame that requests the rest of a READ. It needs the link's mutex.
func (t *transfer) request() *frame {
	t.begun = true
	return &frame{header: header{
		kind:     kindRead,
		transfer: t.id,
		region:   t.key.Region,
		key:      t.key.Key,
		offset:   t.off,
		position: t.confirmed,
		total:    t.total,
		imm:      t.imm,
	}}
}

// next returns the frame of a WRITE's next chunk, and advances issued. It needs the link's mutex.
func (t *transfer) next(maxBytes uint64) *frame {
	n := min(t.total-t.issued, maxBytes)
	f := &frame{hold: t.holds[len(t.holds)-1], header: header{
		kind:     kindChunk,
		payload:  uint32(n),
		transfer: t.id,
		region:   t.key.Region,
		key:      t.key.Key,
		offset:   t.off,
		position: t.issued,
		total:    t.total,
		imm:      t.imm,
	}}
	f.header.setFlags()
	skip := t.issued
	for _, s := range t.src {
		if n == 0 {
			break
		}
		if skip >= uint64(len(s)) {
			skip -= uint64(len(s))
			continue
		}
		k := min(uint64(len(s))-skip, n)
		f.pieces = append(f.pieces, s[skip:skip+k:skip+k])
		skip, n = 0, n-k
	}
	t.issued += uint64(f.header.payload)
	t.begun = true
	f.hold.add(1)
	return f
}

// hold counts one session's references to a transfer's bytes. The session's own references end soon after its
// connection. For gRPC's references, hold acts as the buffer pool, to which gRPC returns each written or dropped
// buffer.
type hold struct {
	mu          sync.Mutex
	own         int
	lent        int
	isAbandoned bool          // gRPC's connection is gone and reads nothing any more
	idle        chan struct{} // created by a waiter, closed when no reference is left
}

func (h *hold) add(n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.own += n
	h.signal()
}

func (h *hold) lend(n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lent += n
	h.signal()
}

// Put is called by gRPC when a buffer's last reference is gone.
func (h *hold) Put(*[]byte) { h.lend(-1) }

// Get implements mem.BufferPool. It is never called.
func (h *hold) Get(n int) *[]byte {
	b := make([]byte, n)
	return &b
}

// abandon stops counting gRPC's references, because a closed connection neither reads nor releases them.
func (h *hold) abandon() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isAbandoned = true
	h.signal()
}

// isLent reports whether gRPC has buffers that it has not put back.
func (h *hold) isLent() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.lent > 0
}

// isIdle reports whether no reference is left. It needs the mutex.
func (h *hold) isIdle() bool { return h.own == 0 && (h.lent == 0 || h.isAbandoned) }

func (h *hold) signal() {
	if h.idle != nil && h.isIdle() {
		close(h.idle)
		h.idle = nil
	}
}

// wait reports whether all references ended before the timeout. A nil timeout waits without limit.
func (h *hold) wait(timeout <-chan time.Time) bool {
	h.mu.Lock()
	if h.isIdle() {
		h.mu.Unlock()
		return true
	}
	if h.idle == nil {
		h.idle = make(chan struct{})
	}
	idle := h.idle
	h.mu.Unlock()
	select {
	case <-idle:
		return true
	case <-timeout:
		return false
	}
}
