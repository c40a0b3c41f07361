// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"unsafe"
)

// A shared-memory buffer is written by the sending end of a rail and read by the other end, which is another
// process on the same host. A payload costs two copies, but no system call and no encryption. Headers still
// travel on the rail. Only the owner can write to the buffer, and it reuses a slot after the peer has released
// it.
const (
	shmSlots       = 4
	shmBufferBytes = shmSlots * railChunkBytes
	shmFileBytes   = shmBufferBytes + 4<<10 // includes the close mark
)

// shmPeer is how to get the shared-memory buffers of another process on this host: an abstract Unix socket, and
// a token that was sent encrypted.
type shmPeer struct{ socket, token [16]byte }

type shmBuffer struct {
	id     uint32
	data   []byte
	free   chan uint32 // offsets of slots
	gone   chan struct{}
	once   sync.Once
	remove func() // call it when the buffer is no longer in use
}

func newShmBuffer(data []byte) *shmBuffer {
	s := &shmBuffer{data: data, free: make(chan uint32, shmSlots), gone: make(chan struct{})}
	for i := range uint32(shmSlots) {
		s.free <- i * railChunkBytes
	}
	return s
}

// end marks the buffer as closed and wakes a sender that waits for a slot.
func (s *shmBuffer) end() {
	s.once.Do(func() {
		atomic.StoreUint32(endMark(s.data), 1)
		close(s.gone)
	})
}

func endMark(buffer []byte) *uint32 { return (*uint32)(unsafe.Pointer(&buffer[endedAt])) }

func hasEnded(buffer []byte) bool { return atomic.LoadUint32(endMark(buffer)) != 0 }

// acquireSlot waits for a free slot and returns its offset.
func (s *shmBuffer) acquireSlot() (uint32, error) {
	select {
	case at := <-s.free:
		return at, nil
	case <-s.gone:
		return 0, net.ErrClosed
	}
}

func (s *shmBuffer) fill(at uint32, pieces ...[]byte) {
	slot := s.data[at : at+railChunkBytes]
	for _, p := range pieces {
		slot = slot[copy(slot, p):]
	}
}

// releaseSlot frees a slot that the peer has read. It ignores invalid offsets.
func (s *shmBuffer) releaseSlot(at uint32) {
	if at%railChunkBytes == 0 && at < shmBufferBytes {
		select {
		case s.free <- at:
		default:
		}
	}
}

// peerMemory holds the mappings of the peer's shared memory. Only the receiving goroutine uses it.
type peerMemory struct {
	from  *shmPeer // nil: it is on another host
	id    uint32
	data  []byte
	unmap func()
	fail  func() // called if the peer's memory cannot be mapped

	areas map[uint32]mapping
}

func (t *peerMemory) isSameHost() bool { return t.from != nil }

func (t *peerMemory) buffer(id uint32) ([]byte, error) {
	if t.data != nil && t.id == id {
		return t.data, nil
	}
	t.unmapBuffer()
	data, unmap, err := t.from.mapFile(id, shmBufferBytes)
	if err != nil {
		t.fail()
		return nil, err
	}
	t.id, t.data, t.unmap = id, data, unmap
	return data, nil
}

// mapping is a mapped file of the peer's memory.
type mapping struct {
	data  []byte
	unmap func()
}

// area returns one of the peer's areas, and maps it on first use.
func (t *peerMemory) area(id uint32) ([]byte, error) {
	if b, ok := t.areas[id]; ok {
		return b.data, nil
	}
	if len(t.areas) == maxMappedAreas {
		t.unmapAreas()
	}
	data, unmap, err := t.from.mapFile(id, 0)
	if err != nil {
		return nil, err
	}
	if t.areas == nil {
		t.areas = map[uint32]mapping{}
	}
	t.areas[id] = mapping{data, unmap}
	return data, nil
}

func (t *peerMemory) unmapAreas() {
	for _, b := range t.areas {
		b.unmap()
	}
	clear(t.areas)
}

func (t *peerMemory) unmapBuffer() {
	if t.unmap != nil {
		t.unmap()
	}
	t.data, t.unmap = nil, nil
}

// shmPayload is a payload in the peer's shared-memory buffer.
type shmPayload struct {
	rail *rail
	id   uint32
	at   uint32
	done bool
}

func (p *shmPayload) copyTo(_ *header, dst []byte) error {
	data, err := p.rail.peerMemory.buffer(p.id)
	if err != nil {
		return err
	}
	if uint64(p.at)+uint64(len(dst)) > uint64(len(data)) {
		return fmt.Errorf("%d bytes at %d of a shared-memory buffer of %d: %w", len(dst), p.at, len(data), ErrOutOfRange)
	}
	copy(dst, data[p.at:])
	return nil
}

func (p *shmPayload) interrupt() {} // copyTo never waits for the peer

// free tells the sender that the slot is free. If that fails, the rail has closed, and its buffer with it.
func (p *shmPayload) free() {
	if !p.done {
		p.done = true
		_ = p.rail.send(&frame{header: header{kind: kindSlotFreed, transfer: uint64(p.at)}})
	}
}
