// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"sync"
	"time"
)

// sourceGrace is how long a source buffer may stay in gRPC's hands after its
// transfer ended before the stream is broken to get it back.
const sourceGrace = 50 * time.Millisecond

// maxIntegrity is how many times a transfer is resumed after a checksum that
// differs.
const maxIntegrity = 3

// transfer is one WriteImm or one Read. Its positions are guarded by the link's mutex.
type transfer struct {
	id    uint64
	key   RemoteKey
	off   uint64
	total uint64
	imm   Immediate
	src   [][]byte // of a WRITE
	dst   []byte   // of a READ

	got       uint64 // bytes that are where they belong
	taken     uint64 // got, and what is on its way on the current streams
	begun     bool   // its first frame was taken for the current streams
	integrity int
	holds     []*hold // of src or dst, one per session that had to do with it

	done   chan struct{} // closed with err set
	err    error
	notify func(error) // called with err and the link's mutex; may be nil
}

func newTransfer(key RemoteKey, off uint64, imm Immediate) *transfer {
	return &transfer{key: key, off: off, imm: imm, done: make(chan struct{})}
}

// request asks for what is missing of a READ. It needs the link's mutex.
func (t *transfer) request() *frame {
	t.begun = true
	return &frame{header: header{
		kind:     kindRead,
		transfer: t.id,
		region:   t.key.Region,
		key:      t.key.Key,
		offset:   t.off,
		position: t.got,
		total:    t.total,
		imm:      t.imm,
	}}
}

// next makes the frame of a WRITE's next chunk and moves taken. It needs the link's
// mutex.
func (t *transfer) next(most uint64) *frame {
	n := min(t.total-t.taken, most)
	f := &frame{hold: t.holds[len(t.holds)-1], header: header{
		kind:     kindChunk,
		payload:  uint32(n),
		transfer: t.id,
		region:   t.key.Region,
		key:      t.key.Key,
		offset:   t.off,
		position: t.taken,
		total:    t.total,
		imm:      t.imm,
	}}
	f.header.mark()
	skip := t.taken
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
	t.taken += uint64(f.header.payload)
	t.begun = true
	f.hold.add(1)
	return f
}

// hold counts the references to a transfer's bytes that one session has: its own, which
// always end soon after the connection does, and those of gRPC's buffers, whose pool it
// is: gRPC puts each back when it has been written or dropped.
type hold struct {
	mu   sync.Mutex
	own  int
	lent int
	void bool          // gRPC's connection is gone and reads nothing any more
	idle chan struct{} // made by a waiter, closed when nothing is left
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

// Get is never called; mem.BufferPool wants it.
func (h *hold) Get(n int) *[]byte {
	b := make([]byte, n)
	return &b
}

// abandon gives up what is lent: a gRPC connection that has ended keeps references that
// it will never read.
func (h *hold) abandon() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.void = true
	h.signal()
}

// isLent reports whether gRPC has buffers that it has not put back.
func (h *hold) isLent() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.lent > 0
}

// free needs the mutex.
func (h *hold) free() bool { return h.own == 0 && (h.lent == 0 || h.void) }

func (h *hold) signal() {
	if h.idle != nil && h.free() {
		close(h.idle)
		h.idle = nil
	}
}

// wait reports whether nothing was left before the timer fired; nil never does.
func (h *hold) wait(timeout <-chan time.Time) bool {
	h.mu.Lock()
	if h.free() {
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
