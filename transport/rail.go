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

	"github.com/zeebo/xxh3"
)

// A rail is one connection of bulk frames. It begins as a TLS connection of the protocol
// distorch-bulk/1, by which both ends know each other, and over which the target says
// that it is ready. Then each end speaks to the socket itself: a head and its payload are
// messages of their own, sealed under keys of the TLS connection. So a payload is encrypted
// from where it lies into the buffer of one system call, and decrypted into where it
// belongs, a piece that fits a core's cache at a time (pieces.go); and every rail has a core
// at either end. That makes it twice as fast as a stream of TLS records.
//
// A head is the frame's number, with the way of its payload in the top bits, and a header;
// a reply is the payload of a header of kindReply.
const (
	numberBytes = 8
	headBytes   = numberBytes + headerBytes
	peekBytes   = 4 << 10 // a small frame comes in one system call, a payload directly
	// railChunkBytes gives two rails something to do in a transfer of 1 MiB.
	railChunkBytes = 512 << 10
	// longTransfer has enough frames for all rails, also where they are longer.
	longTransfer = 8 * ChunkBytes
)

// The ways of a payload.
const (
	waySealed uint64 = iota << 62
	wayDirect        // from where it lies to where it belongs: not encrypted, or in pieces
	wayShm           // in shared memory; the checksum is the shared-memory buffer's id and the place on it
	wayShmRef        // it stays where it lies; a shmRef follows
	wayBits   = 3 << 62
)

type rail struct {
	conn   net.Conn  // under TLS
	secure *tls.Conn // identity knows the connection as long as this lives
	chunks *chunkPool
	alive  func() // told when bytes went or came; may be nil
	order  *order // of what comes

	clear      bool       // payloads need not be encrypted
	pieced     bool       // those that are may come in pieces
	summed     bool       // those that are not have checksums: an older build is there
	shm        *shmBuffer // where payloads go; may be nil
	peerMemory peerMemory // where they come from
	shmRefs
	crossing *rdmaPath // both by RDMA; may be nil

	renewDelay time.Duration // after which another rail may do better
	renewal    atomic.Pointer[time.Timer]
	afterFunc  func(time.Duration, func()) *time.Timer // starts renewal; nil for time.AfterFunc

	sending  sync.Mutex
	slow     atomic.Bool // the last long payload took a while
	out      sealer
	writeNow func([]byte) int // see nonBlockingWriter; may be nil

	reader *bufio.Reader
	in     sealer
}

// newRail takes over a TLS connection that has nothing under way.
func newRail(c *tls.Conn, server bool, o *order, chunks *chunkPool, alive func()) *rail {
	r := &rail{conn: bare(c.NetConn()), secure: c, chunks: chunks, alive: alive, order: o}
	r.reader = bufio.NewReaderSize(r.conn, peekBytes)
	r.writeNow = nonBlockingWriter(r.conn)
	keys := c.ConnectionState()
	r.out, r.in = newSealer(&keys, server), newSealer(&keys, !server)
	return r
}

// Close ends both directions; whoever waits learns of it.
func (r *rail) Close() error {
	if t := r.renewal.Load(); t != nil {
		t.Stop()
	}
	if r.shm != nil {
		r.shm.end()
	}
	r.shmRefs.end()
	r.crossing.end()
	return r.conn.Close()
}

// interrupt ends what waits for the peer.
func (r *rail) interrupt() { _ = r.Close() }

func (r *rail) end() {
	r.interrupt()
	if r.shm != nil {
		r.shm.remove()
	}
	r.peerMemory.unmapBuffer()
	r.peerMemory.unmapAreas()
	r.crossing.remove()
}

func (r *rail) heard() {
	if r.alive != nil {
		r.alive()
	}
}

func (r *rail) most(total uint64) uint64 {
	if r.shm == nil && r.crossing == nil && (r.clear || r.pieced && total >= longTransfer) {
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
	case r.crossing.ready() && f.header.payload >= leastByFabric && f.header.payload <= railChunkBytes:
		return r.sendViaRDMA((*b)[:0], f)
	case r.clear || r.pieced && f.header.payload > pieceBytes && !r.slow.Load():
		return r.sendDirect((*b)[:0], f)
	}
	return r.write((*b)[:0], f)
}

// write sends a sealed frame. Nobody but the caller waits for the peer.
func (r *rail) write(b []byte, f *frame) error {
	r.sending.Lock()
	defer r.sending.Unlock()
	b, err := r.pack(b, f)
	f.release()
	if err == nil {
		defer r.clock(f, time.Now())
		_, err = r.conn.Write(b)
	}
	if err == nil {
		r.heard()
	}
	return err
}

// pack appends the sealed frame to b, which has room for it.
func (r *rail) pack(b []byte, f *frame) ([]byte, error) {
	if f.lend != nil && f.reply == nil {
		var err error
		if f.borrow(nil, func(p []byte) {
			f.pieces = [][]byte{p}
			b, err = r.seal(b, f)
		}) {
			f.pieces = nil
			return b, err
		}
	}
	if f.reply == nil {
		if f.header.kind == kindReturned {
			f.header.position = r.count()
		}
		return r.seal(b, f)
	}
	text := f.reply.encode()
	return r.seal(b, &frame{number: f.number, header: header{kind: kindReply, payload: uint32(len(text)), position: r.count()}, pieces: [][]byte{text}})
}

func (r *rail) seal(b []byte, f *frame) ([]byte, error) {
	b, err := r.out.seal(b, f.head(waySealed))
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

func (f *frame) head(way uint64) []byte {
	head := make([]byte, headBytes)
	binary.LittleEndian.PutUint64(head, f.number|way)
	f.header.put(head[numberBytes:])
	return head
}

// sendDirect sends the payload from where it lies.
func (r *rail) sendDirect(b []byte, f *frame) error {
	write := r.writePieces
	if r.clear {
		write = r.writeClear
	}
	if f.lend == nil {
		return write(b, f)
	}
	var err error
	if f.borrow(r, func(p []byte) {
		f.pieces = [][]byte{p}
		err = write(b, f)
	}) {
		return err
	}
	return r.write(b, f)
}

func (r *rail) writeClear(b []byte, f *frame) error {
	if r.summed {
		f.header.sum = f.sum()
	}
	r.sending.Lock()
	defer r.sending.Unlock()
	b, err := r.out.seal(b, f.head(wayDirect))
	if err != nil {
		return err
	}
	parts := append(net.Buffers{b}, f.pieces...)
	if _, err := parts.WriteTo(r.conn); err != nil {
		return err
	}
	r.heard()
	return nil
}

// sendViaShm copies the payload to the shared-memory buffer and sends only the header.
func (r *rail) sendViaShm(b []byte, f *frame) error {
	at, err := r.shm.acquireSlot()
	if err != nil {
		return err
	}
	if f.lend == nil {
		r.shm.fill(at, f.pieces...)
	} else if !f.borrow(nil, func(p []byte) { r.shm.fill(at, p) }) {
		r.shm.releaseSlot(at) // never waits, whatever the other end has said of the slot
		return r.write(b, f)
	}
	f.release()
	f.header.sum = uint64(r.shm.id)<<32 | uint64(at)
	r.sending.Lock()
	defer r.sending.Unlock()
	if b, err = r.out.seal(b, f.head(wayShm)); err == nil {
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
		if ours, err := r.crossing.handleFrame(a); ours || err != nil {
			if err != nil {
				return nil, err
			}
			continue
		}
		switch {
		case a.header.kind == kindTaken:
			if r.shm != nil {
				r.shm.releaseSlot(uint32(a.header.transfer))
			}
			continue
		case a.header.kind == kindReturned:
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
			return r.replied(a)
		}
		return a, nil
	}
}

// read reads the next frame, but for a payload that can wait.
func (r *rail) read() (a *arrival, number uint64, err error) {
	var head [headBytes + sealBytes]byte
	if _, err := io.ReadFull(r.reader, head[:]); err != nil {
		return nil, 0, err
	}
	r.heard()
	nonce, err := r.in.take()
	if err != nil {
		return nil, 0, err
	}
	if err := r.in.open(head[:headBytes], head[:], nonce); err != nil {
		return nil, 0, fmt.Errorf("head of a frame: %w", err)
	}
	number, raw := binary.LittleEndian.Uint64(head[:]), head[numberBytes:headBytes]
	n := int(binary.LittleEndian.Uint32(raw[12:]))
	a = &arrival{payload: empty{}}
	way := number & wayBits
	number &^= wayBits
	most := uint32(ChunkBytes)
	if way == wayShmRef {
		most = maxShmRefBytes
	}
	if a.header, err = parseHeaderOf(raw, headerBytes+n, most); err != nil {
		return nil, 0, err // nothing behind it can be found
	}
	if k := a.header.kind; k == kindReply || k == kindReturned {
		r.acknowledge(a.header.position)
	}
	switch {
	case way == wayShm && a.header.kind != kindReply && r.peerMemory.isSameHost():
		a.payload = &shmPayload{rail: r, id: uint32(a.header.sum >> 32), at: uint32(a.header.sum)}
	case way == wayShm && a.header.kind != kindReply && r.crossing != nil:
		a.payload, number = r.arrived(number)
	case way == wayDirect && a.header.kind != kindReply && r.clear:
		a.payload = &inClear{rail: r, left: n}
	case way == wayDirect && a.header.kind != kindReply && r.pieced:
		a.payload = &inPieces{rail: r, left: n}
	case way == wayShmRef && a.header.kind != kindReply && r.sees:
		a.payload, err = r.readRef()
		return a, number, err
	case way != waySealed:
		return nil, 0, fmt.Errorf("payload that goes another way than agreed: %w", ErrUnexpectedFrame)
	case n > 0:
		s := &sealed{rail: r, buf: r.chunks.Get(n + sealBytes)}
		a.payload = s
		if _, err = io.ReadFull(r.reader, *s.buf); err == nil {
			r.heard()
			s.nonce, err = r.in.take()
		}
		if err != nil {
			s.free()
			return nil, 0, err
		}
	}
	return a, number, nil
}

// replied reads the reply in a's payload.
func (r *rail) replied(a *arrival) (*arrival, error) {
	if a.header.payload == 0 || a.header.payload > replyBytes+maxMessage {
		return nil, fmt.Errorf("reply of %d bytes: %w", a.header.payload, ErrMalformed)
	}
	text := make([]byte, a.header.payload)
	err := a.payload.land(&a.header, text)
	a.payload.free()
	if err != nil {
		return nil, err
	}
	answer, err := parseReply(text)
	return &arrival{reply: &answer, err: err, payload: empty{}, order: a.order}, nil
}

// sealed is a payload that has come.
type sealed struct {
	rail  *rail
	buf   *[]byte
	nonce []byte
}

func (s *sealed) land(_ *header, dst []byte) error {
	return s.rail.in.open(dst, *s.buf, s.nonce)
}

func (s *sealed) interrupt() {} // it is here

func (s *sealed) free() { s.rail.chunks.Put(s.buf) }

// inClear is a payload that has not been read: it goes from the socket to where it belongs.
type inClear struct {
	rail *rail
	left int
}

func (c *inClear) land(h *header, dst []byte) error {
	c.left = 0 // or the connection is broken
	if _, err := io.ReadFull(c.rail.reader, dst); err != nil {
		return err
	}
	c.rail.heard()
	if c.rail.summed && xxh3.Hash(dst) != h.sum {
		return errPayload
	}
	return nil
}

func (c *inClear) interrupt() { c.rail.interrupt() }

func (c *inClear) free() { _, _ = c.rail.reader.Discard(c.left) } // the next read would fail too
