// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"slices"

	"github.com/zeebo/xxh3"
)

// stream carries frames in both directions between a link and its target. A gRPC session has one stream
// (grpcstream.go). A session on rails has several, which share the work (rail.go). One goroutine sends on a stream,
// and one receives.
type stream interface {
	// maxPayload returns the payload size for the frames of a transfer of total bytes.
	maxPayload(total uint64) uint64
	// refBytes returns how many of n contiguous bytes in Memory a frame passes by reference, or 0 if they are copied.
	refBytes(n uint64) uint64
	send(f *frame) error
	// receive returns the next frame. The streams of a session together return their frames in sending order. Each
	// frame waits until advance is called on the previous one.
	receive() (*arrival, error)
	// end is called when neither goroutine uses the stream any more.
	end()
}

// endAll ends the streams of a session, which may be only partly open.
func endAll(streams []stream) {
	for _, st := range streams {
		if st != nil {
			st.end()
		}
	}
}

// frame is an outgoing frame.
type frame struct {
	number uint64 // sequence number in the session; 0 if unordered
	header header
	pieces [][]byte
	hold   *hold  // has a reference for this frame; may be nil
	reply  *reply // if set, replaces the header and the payload
	// withPayload replaces pieces, and calls use with the payload. If it fails, the frame becomes a refusal. If use may wait
	// for the peer, by must be able to interrupt it.
	withPayload func(by interrupter, use func(payload []byte)) error
	// pin returns the payload's location in shared memory, which stays valid until release is called. A nil area
	// means that the payload must be copied.
	pin func(by interrupter) (a *area, at uint64, release func())
}

// release drops the frame's reference to its pieces.
func (f *frame) release() {
	if f.hold != nil {
		f.hold.add(-1)
		f.hold = nil
	}
}

// interrupter can unblock an operation that waits for a peer.
type interrupter interface{ interrupt() }

// usePayload calls use with the payload from withPayload. If that fails, it turns the frame into a refusal and returns
// false.
func (f *frame) usePayload(by interrupter, use func([]byte)) bool {
	err := f.withPayload(by, use)
	if err != nil {
		r := refusal(f.header.transfer, f.header.position, err)
		f.reply = &r
	}
	return err == nil
}

// sum returns the checksum of the payload.
func (f *frame) sum() uint64 {
	if len(f.pieces) == 1 {
		return xxh3.Hash(f.pieces[0])
	}
	var x xxh3.Hasher
	for _, p := range f.pieces {
		_, _ = x.Write(p) // a hash never fails
	}
	return x.Sum64()
}

// arrival is a received frame.
type arrival struct {
	header  header
	reply   *reply // instead of the header
	err     error  // from parsing the header or the reply
	payload payload
	order   *sequencer // may be nil
}

// payload is the data that follows a received header.
type payload interface {
	// copyTo copies the payload into dst, which has the same length, and verifies it.
	copyTo(h *header, dst []byte) error
	interrupter
	free()
}

// emptyPayload is the payload of a frame without one.
type emptyPayload struct{}

func (emptyPayload) copyTo(*header, []byte) error { return nil }
func (emptyPayload) interrupt()                   {}
func (emptyPayload) free()                        {}

// advance lets the session's next frame be received.
func (a *arrival) advance() {
	if a.order != nil {
		a.order.advance()
	}
}

// receiveLoop receives a stream's frames until it ends. Across all streams of a session, accept is called in sending order.
// The function that it returns copies the payload, and runs concurrently with those of other streams.
func receiveLoop(st stream, accept func(*arrival) (place func(payload) error, err error)) error {
	for {
		a, err := st.receive()
		if err != nil {
			return err
		}
		place, err := accept(a)
		a.advance()
		if err == nil && place != nil {
			err = place(a.payload)
		}
		a.payload.free()
		if err != nil {
			return err
		}
	}
}

// pendingCopy is a payload that is being copied to its destination.
type pendingCopy[T any] struct {
	transfer  T
	from, end uint64 // in the transfer
	done      bool
	err       error
}

// copyQueue holds concurrent copies, so that their results are handled in sending order.
type copyQueue[T any] []*pendingCopy[T]

// finish records the result of l. It removes and returns the finished copies at the front of the queue.
func (q *copyQueue[T]) finish(l *pendingCopy[T], err error) []*pendingCopy[T] {
	l.done, l.err = true, err
	n := 0
	for n < len(*q) && (*q)[n].done {
		n++
	}
	ready := slices.Clone((*q)[:n])
	*q = slices.Delete(*q, 0, n)
	return ready
}

var errPayload = errors.New("payload is damaged")
