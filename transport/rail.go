// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"bufio"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// A rail is one connection for bulk frames. It starts as a TLS connection with the protocol distorch-bulk/1, which
// authenticates both ends and carries the target's greeting. Both ends then use the socket directly. A head and its
// payload are separate messages, encrypted with keys exported from TLS. A payload is thus encrypted from its source
// into the buffer of one system call, and decrypted into its destination, in cache-sized pieces (pieces.go). Each
// rail also uses its own core at both ends. That is twice as fast as a stream of TLS records.
//
// A head is the frame's sequence number, with the payload's mode in the top bits, followed by a header. A reply is
// the payload of a frame of kindReply.
const (
	numberBytes = 8
	headBytes   = numberBytes + headerBytes
	peekBytes   = 4 << 10 // a small frame takes one system call, and a large payload bypasses the buffer
	// railChunkBytes spreads a transfer of 1 MiB over two rails.
	railChunkBytes = 512 << 10
	// longTransfer is the size from which a transfer occupies all rails even with frames of ChunkBytes.
	longTransfer = 8 * ChunkBytes
)

// The modes in which a payload is sent.
const (
	modeSealed uint64 = iota << 62
	modeDirect        // from source to destination: unencrypted, or encrypted in pieces
	modeShm           // in shared memory; the checksum field holds the buffer's id and the offset
	modeShmRef        // by reference; a shmRef follows
	modeMask   = 3 << 62
)

type rail struct {
	conn       net.Conn  // under TLS
	secure     *tls.Conn // keeps package identity's weak pointer to the connection valid
	chunks     *chunkPool
	onActivity func()     // called when bytes were sent or received; may be nil
	order      *sequencer // of received frames

	clear        bool       // payloads need not be encrypted
	allowsPieces bool       // encrypted payloads may be sent in pieces
	shm          *shmBuffer // for outgoing payloads; may be nil
	peerMemory   peerMemory // for incoming payloads
	shmRefs
	rdma *rdmaPath // may be nil

	renewDelay time.Duration // until a new rail may get a faster transport
	renewal    atomic.Pointer[time.Timer]
	afterFunc  func(time.Duration, func()) *time.Timer // starts renewal; nil for time.AfterFunc

	sending  sync.Mutex
	slow     atomic.Bool // see recordSendTime
	out      sealer
	writeNow func([]byte) int // see nonBlockingWriter; may be nil

	reader *bufio.Reader
	in     sealer
}

// newRail takes over a TLS connection that has no data in flight.
func newRail(c *tls.Conn, server bool, o *sequencer, chunks *chunkPool, onActivity func()) *rail {
	r := &rail{conn: unwrapBatchConn(c.NetConn()), secure: c, chunks: chunks, onActivity: onActivity, order: o}
	r.reader = bufio.NewReaderSize(r.conn, peekBytes)
	r.writeNow = nonBlockingWriter(r.conn)
	keys := c.ConnectionState()
	r.out, r.in = newSealer(&keys, server), newSealer(&keys, !server)
	return r
}

// Close closes both directions and wakes all blocked calls.
func (r *rail) Close() error {
	if t := r.renewal.Load(); t != nil {
		t.Stop()
	}
	if r.shm != nil {
		r.shm.end()
	}
	r.shmRefs.end()
	r.rdma.end()
	return r.conn.Close()
}

// interrupt unblocks the calls that wait for the peer.
func (r *rail) interrupt() { _ = r.Close() }

func (r *rail) end() {
	r.interrupt()
	if r.shm != nil {
		r.shm.remove()
	}
	r.peerMemory.unmapBuffer()
	r.peerMemory.unmapAreas()
	r.rdma.remove()
}

func (r *rail) markActive() {
	if r.onActivity != nil {
		r.onActivity()
	}
}

func (r *rail) maxPayload(total uint64) uint64 {
	if r.shm == nil && r.rdma == nil && (r.clear || r.allowsPieces && total >= longTransfer) {
		return ChunkBytes
	}
	return railChunkBytes
}

func (r *rail) send(f *frame) error {
	defer f.release()
	b := r.chunks.Get(frameBytes)
	defer r.chunks.Put(b)
	if a, at, release := r.referenceTo(f); a != nil {
		return r.sendRef((*b)[:0], f, a, at, release)
	}
	switch {
	case f.reply != nil || f.header.payload == 0:
		return r.write((*b)[:0], f)
	case r.shm != nil && f.header.payload <= railChunkBytes:
		return r.sendViaShm((*b)[:0], f)
	case r.rdma.isReady() && f.header.payload >= minRDMABytes && f.header.payload <= railChunkBytes:
		return r.sendViaRDMA((*b)[:0], f)
	case r.clear || r.allowsPieces && f.header.payload > pieceBytes && !r.slow.Load():
		return r.sendDirect((*b)[:0], f)
	}
	return r.write((*b)[:0], f)
}

// write sends an encrypted frame. It releases the source first, so that only the caller waits for the peer.
func (r *rail) write(b []byte, f *frame) error {
	r.sending.Lock()
	defer r.sending.Unlock()
	b, err := r.pack(b, f)
	f.release()
	if err == nil {
		defer r.recordSendTime(f, time.Now())
		_, err = r.conn.Write(b)
	}
	if err == nil {
		r.markActive()
	}
	return err
}

// pack appends the encrypted frame to b, which has enough capacity.
func (r *rail) pack(b []byte, f *frame) ([]byte, error) {
	if f.withPayload != nil && f.reply == nil {
		var err error
		if f.usePayload(nil, func(p []byte) {
			f.pieces = [][]byte{p}
			b, err = r.seal(b, f)
		}) {
			f.pieces = nil
			return b, err
		}
	}
	if f.reply == nil {
		if f.header.kind == kindRefsFreed {
			f.header.position = r.reportConsumed()
		}
		return r.seal(b, f)
	}
	text := f.reply.encode()
	return r.seal(b, &frame{number: f.number, header: header{kind: kindReply, payload: uint32(len(text)), position: r.reportConsumed()}, pieces: [][]byte{text}})
}

func (r *rail) seal(b []byte, f *frame) ([]byte, error) {
	b, err := r.out.seal(b, f.head(modeSealed))
	if err != nil || f.header.payload == 0 {
		return b, err
	}
	if len(f.pieces) == 1 {
		return r.out.seal(b, f.pieces[0])
	}
	at := len(b)
	for _, p := range f.pieces {
		b = append(b, p...)
	}
	return r.out.seal(b[:at], b[at:])
}

func (f *frame) head(mode uint64) []byte {
	head := make([]byte, headBytes)
	binary.LittleEndian.PutUint64(head, f.number|mode)
	f.header.put(head[numberBytes:])
	return head
}

// sendDirect sends the payload directly from its source buffers.
func (r *rail) sendDirect(b []byte, f *frame) error {
	write := r.writePieces
	if r.clear {
		write = r.writeClear
	}
	if f.withPayload == nil {
		return write(b, f)
	}
	var err error
	if f.usePayload(r, func(p []byte) {
		f.pieces = [][]byte{p}
		err = write(b, f)
	}) {
		return err
	}
	return r.write(b, f)
}

func (r *rail) writeClear(b []byte, f *frame) error {
	r.sending.Lock()
	defer r.sending.Unlock()
	b, err := r.out.seal(b, f.head(modeDirect))
	if err != nil {
		return err
	}
	parts := append(net.Buffers{b}, f.pieces...)
	if _, err := parts.WriteTo(r.conn); err != nil {
		return err
	}
	r.markActive()
	return nil
}

// sendViaShm copies the payload to the shared-memory buffer and sends only the header.
func (r *rail) sendViaShm(b []byte, f *frame) error {
	at, err := r.shm.acquireSlot()
	if err != nil {
		return err
	}
	if f.withPayload == nil {
		r.shm.fill(at, f.pieces...)
	} else if !f.usePayload(nil, func(p []byte) { r.shm.fill(at, p) }) {
		r.shm.releaseSlot(at) // never blocks, even if the peer has released the slot too
		return r.write(b, f)
	}
	f.release()
	f.header.sum = uint64(r.shm.id)<<32 | uint64(at)
	r.sending.Lock()
	defer r.sending.Unlock()
	if b, err = r.out.seal(b, f.head(modeShm)); err == nil {
		_, err = r.conn.Write(b)
	}
	return err
}

func (r *rail) receive() (*arrival, error) {
	for {
		a, number, err := r.read()
		if err != nil {
			return nil, err
		}
		if ours, err := r.rdma.handleFrame(a); ours || err != nil {
			if err != nil {
				return nil, err
			}
			continue
		}
		switch {
		case a.header.kind == kindSlotFreed:
			if r.shm != nil {
				r.shm.releaseSlot(uint32(a.header.transfer))
			}
			continue
		case a.header.kind == kindRefsFreed:
			continue
		case number > 0 && r.order == nil:
			a.payload.free()
			return nil, fmt.Errorf("frame %d outside a session: %w", number, ErrUnexpectedFrame)
		case number > 0:
			if err := r.order.wait(number, func() bool { return hungUp(r.conn) }); err != nil {
				a.payload.free()
				return nil, err
			}
			a.order = r.order
		}
		if a.header.kind == kindReply {
			return r.readReply(a)
		}
		return a, nil
	}
}

// read reads the next frame. It leaves a direct payload in the socket, for copyTo.
func (r *rail) read() (a *arrival, number uint64, err error) {
	var head [headBytes + sealBytes]byte
	if _, err := io.ReadFull(r.reader, head[:]); err != nil {
		return nil, 0, err
	}
	r.markActive()
	nonce, err := r.in.nextNonce()
	if err != nil {
		return nil, 0, err
	}
	if err := r.in.open(head[:headBytes], head[:], nonce); err != nil {
		return nil, 0, fmt.Errorf("head of a frame: %w", err)
	}
	number, raw := binary.LittleEndian.Uint64(head[:]), head[numberBytes:headBytes]
	n := int(binary.LittleEndian.Uint32(raw[12:]))
	a = &arrival{payload: emptyPayload{}}
	mode := number & modeMask
	number &^= modeMask
	maxBytes := uint32(ChunkBytes)
	if mode == modeShmRef {
		maxBytes = maxShmRefBytes
	}
	if a.header, err = parseHeaderOf(raw, headerBytes+n, maxBytes); err != nil {
		return nil, 0, err // the start of the next frame is unknown
	}
	if k := a.header.kind; k == kindReply || k == kindRefsFreed {
		r.acknowledge(a.header.position)
	}
	switch {
	case mode == modeShm && a.header.kind != kindReply && r.peerMemory.isSameHost():
		a.payload = &shmPayload{rail: r, id: uint32(a.header.sum >> 32), at: uint32(a.header.sum)}
	case mode == modeShm && a.header.kind != kindReply && r.rdma != nil:
		a.payload, number = r.newBouncePayload(number)
	case mode == modeDirect && a.header.kind != kindReply && r.clear:
		a.payload = &clearPayload{rail: r, left: n}
	case mode == modeDirect && a.header.kind != kindReply && r.allowsPieces:
		a.payload = &piecewisePayload{rail: r, left: n}
	case mode == modeShmRef && a.header.kind != kindReply && r.acceptsRefs:
		a.payload, err = r.readRef()
		return a, number, err
	case mode != modeSealed:
		return nil, 0, fmt.Errorf("payload that goes another way than agreed: %w", ErrUnexpectedFrame)
	case n > 0:
		s := &sealedPayload{rail: r, buf: r.chunks.Get(n + sealBytes)}
		a.payload = s
		if _, err = io.ReadFull(r.reader, *s.buf); err == nil {
			r.markActive()
			s.nonce, err = r.in.nextNonce()
		}
		if err != nil {
			s.free()
			return nil, 0, err
		}
	}
	return a, number, nil
}

// readReply reads the reply in a's payload.
func (r *rail) readReply(a *arrival) (*arrival, error) {
	if a.header.payload == 0 || a.header.payload > replyBytes+maxMessage {
		return nil, fmt.Errorf("reply of %d bytes: %w", a.header.payload, ErrMalformed)
	}
	text := make([]byte, a.header.payload)
	err := a.payload.copyTo(&a.header, text)
	a.payload.free()
	if err != nil {
		return nil, err
	}
	answer, err := parseReply(text)
	return &arrival{reply: &answer, err: err, payload: emptyPayload{}, order: a.order}, nil
}

// sealedPayload is a payload that has been received but not decrypted.
type sealedPayload struct {
	rail  *rail
	buf   *[]byte
	nonce []byte
}

func (s *sealedPayload) copyTo(_ *header, dst []byte) error {
	return s.rail.in.open(dst, *s.buf, s.nonce)
}

func (s *sealedPayload) interrupt() {} // copyTo never waits for the peer

func (s *sealedPayload) free() { s.rail.chunks.Put(s.buf) }

// clearPayload is an unencrypted payload that is still in the socket. It is read directly into its destination.
type clearPayload struct {
	rail *rail
	left int
}

func (c *clearPayload) copyTo(h *header, dst []byte) error {
	c.left = 0 // an incomplete read means a broken connection
	if _, err := io.ReadFull(c.rail.reader, dst); err != nil {
		return err
	}
	c.rail.markActive()
	return nil
}

func (c *clearPayload) interrupt() { c.rail.interrupt() }

func (c *clearPayload) free() { _, _ = c.rail.reader.Discard(c.left) } // the next read would fail too
