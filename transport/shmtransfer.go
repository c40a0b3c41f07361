// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
)

// A payload in Memory is passed to a process on the same host by reference, with a single copy. The frame gives
// its location, and the receiver copies it to its destination. As with other transports, the receiver alone
// decides where bytes are placed. The sender leaves the payload unchanged until the receiver acknowledges it.
// If the rail breaks first, the sender marks its shared-memory buffer as closed. The receiver checks that mark
// after copying, and so never accepts bytes that may have changed.
const (
	maxShmRefBytes = 8 << 20        // of one frame, at most
	minShmRefBytes = 64 << 10       // below it a shared-memory buffer is as fast
	shmRefBytes    = 16             // encrypted, after the frame's head
	maxMappedAreas = 1 << 10        // files of the other end that a rail keeps mapped
	endedAt        = shmBufferBytes // offset of the close mark in a shared-memory buffer
)

// shmRef locates a payload in the sender's shared memory.
type shmRef struct {
	area   uint32 // id in the sender's shmServer
	buffer uint32 // id of the buffer whose close mark invalidates the reference
	at     uint64 // in the area
}

func (s shmRef) encode() []byte {
	b := binary.LittleEndian.AppendUint32(make([]byte, 0, shmRefBytes), s.area)
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint32(b, s.buffer), s.at)
}

func parseShmRef(b []byte) shmRef {
	le := binary.LittleEndian
	return shmRef{area: le.Uint32(b), buffer: le.Uint32(b[4:]), at: le.Uint64(b[8:])}
}

// shmRefs tracks the references that a rail has sent, and counts those that it has received.
type shmRefs struct {
	memory      *Memory            // nil: nothing is passed by reference
	shareArea   func(*area) uint32 // lets the peer map an area
	acceptsRefs bool               // the peer may send references

	mu       sync.Mutex
	ended    bool
	releases []func() // release the referenced payloads, oldest first
	released uint64   // number of payloads released so far

	consumed atomic.Uint64 // number of the peer's references that this end has finished reading
	reported uint64        // the last such number sent to the peer; guarded by rail.sending
}

// refBytes returns how many of n bytes in one area a frame passes by reference, or 0 if they are copied.
func (s *shmRefs) refBytes(n uint64) uint64 {
	if s.memory == nil || n < minShmRefBytes {
		return 0
	}
	return min(n, maxShmRefBytes)
}

// add keeps a referenced payload until the peer has read it, and then calls release.
func (s *shmRefs) add(release func()) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		release()
		return net.ErrClosed
	}
	s.releases = append(s.releases, release)
	return nil
}

// acknowledge releases payloads after the peer reports that it has read n since the rail opened.
func (s *shmRefs) acknowledge(n uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for ; s.released < n && len(s.releases) > 0; s.released++ {
		s.releases[0]()
		s.releases = s.releases[1:]
	}
}

// end releases all payloads. The rail's buffer is already marked as closed.
func (s *shmRefs) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	for _, release := range s.releases {
		release()
	}
	s.releases = nil
}

// referenceTo returns the location of the frame's payload and a function that releases it. It returns nil
// unless the payload is contiguous in Memory.
func (r *rail) referenceTo(f *frame) (a *area, at uint64, release func()) {
	if r.refBytes(uint64(f.header.payload)) == 0 || f.reply != nil {
		return nil, 0, nil
	}
	if f.pin != nil {
		return f.pin(r)
	}
	if len(f.pieces) != 1 || f.hold == nil {
		return nil, 0, nil
	}
	if a, at = r.memory.areaOf(f.pieces[0]); a == nil {
		return nil, 0, nil
	}
	h := f.hold
	f.hold = nil
	return a, at, func() { h.add(-1) }
}

// sendRef sends the location of a payload instead of its bytes.
func (r *rail) sendRef(b []byte, f *frame, a *area, at uint64, release func()) error {
	a.promoteToHugePages(at, int(f.header.payload))
	s := shmRef{area: r.shareArea(a), buffer: r.shm.id, at: at}
	r.sending.Lock()
	defer r.sending.Unlock()
	if err := r.add(release); err != nil {
		return err
	}
	b, err := r.out.seal(b, f.head(modeShmRef))
	if err == nil {
		b, err = r.out.seal(b, s.encode())
	}
	if err == nil {
		_, err = r.conn.Write(b)
	}
	return err
}

// reportConsumed returns the number of consumed references, and marks it as reported. The caller holds r.sending, and must
// send the number.
func (r *rail) reportConsumed() uint64 {
	r.reported = r.consumed.Load()
	return r.reported
}

// shmRefPayload is a payload that the peer has passed by reference.
type shmRefPayload struct {
	rail *rail
	ref  shmRef
	done bool
}

// readRef reads the location of a frame's payload.
func (r *rail) readRef() (payload, error) {
	var text [shmRefBytes + sealBytes]byte
	if _, err := io.ReadFull(r.reader, text[:]); err != nil {
		return emptyPayload{}, err
	}
	nonce, err := r.in.nextNonce()
	if err != nil {
		return emptyPayload{}, err
	}
	if err := r.in.open(text[:shmRefBytes], text[:], nonce); err != nil {
		return emptyPayload{}, fmt.Errorf("where a payload lies: %w", err)
	}
	return &shmRefPayload{rail: r, ref: parseShmRef(text[:])}, nil
}

func (p *shmRefPayload) copyTo(_ *header, dst []byte) error {
	t := &p.rail.peerMemory
	buffer, err := t.buffer(p.ref.buffer)
	if err != nil {
		return err
	}
	if len(buffer) < endedAt+4 {
		return fmt.Errorf("shared-memory buffer of %d bytes is too short for its close mark: %w", len(buffer), ErrMalformed)
	}
	data, err := t.area(p.ref.area)
	if err == nil && (p.ref.at > uint64(len(data)) || uint64(len(dst)) > uint64(len(data))-p.ref.at) {
		err = fmt.Errorf("%d bytes at %d of shared memory of %d: %w", len(dst), p.ref.at, len(data), ErrOutOfRange)
	}
	if err == nil {
		copy(dst, data[p.ref.at:])
	}
	p.finish() // also a memory barrier: the close mark is read after all bytes
	if hasEnded(buffer) {
		return fmt.Errorf("the sender has withdrawn it: %w", net.ErrClosed)
	}
	if err != nil {
		t.fail()
	}
	return err
}

func (p *shmRefPayload) interrupt() {} // copyTo never waits for the peer

func (p *shmRefPayload) finish() {
	if !p.done {
		p.done = true
		p.rail.consumed.Add(1)
	}
}

// free releases the payload to its owner, unless a reply has done so. If that fails, the rail has closed.
func (p *shmRefPayload) free() {
	p.finish()
	r := p.rail
	r.sending.Lock()
	isReported := r.reported == r.consumed.Load()
	r.sending.Unlock()
	if !isReported {
		_ = r.send(&frame{header: header{kind: kindRefsFreed}})
	}
}
