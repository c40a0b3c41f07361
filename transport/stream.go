// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"slices"

	"github.com/zeebo/xxh3"
)

// stream carries frames both ways between a link and its target. A carrier is what
// makes streams: gRPC (grpcstream.go) gives a session one, bulk connections
// (rail.go) give it several, which share the work. One goroutine sends on a stream
// and one receives.
type stream interface {
	// most is how many bytes a frame of a transfer of total bytes should carry.
	most(total uint64) uint64
	// refBytes is how many of the next n bytes, which lie in one buffer of Memory, a frame
	// should carry; 0: they are like any others.
	refBytes(n uint64) uint64
	send(f *frame) error
	// receive gives the next frame. Where a session has several streams, it gives
	// the frames of all in the order in which they were taken for sending: the next
	// one waits until pass is called.
	receive() (*arrival, error)
	// end is called when neither goroutine uses the stream any more.
	end()
}

// endAll ends the streams of a session, or of one that did not begin.
func endAll(streams []stream) {
	for _, st := range streams {
		if st != nil {
			st.end()
		}
	}
}

// frame is on its way out.
type frame struct {
	number uint64 // in the order of a session's frames; 0: in no order
	header header
	pieces [][]byte
	hold   *hold  // has a reference for this frame; may be nil
	reply  *reply // instead of all this
	// lend gives the payload to use, instead of pieces; where it fails, the frame becomes
	// a refusal. A use that may wait for the peer says how that is ended.
	lend func(by interrupter, use func(payload []byte)) error
	// keep gives the payload where it may stay until release is called; nil: it may not.
	keep func(by interrupter) (a *area, at uint64, release func())
}

// release lets go of the pieces.
func (f *frame) release() {
	if f.hold != nil {
		f.hold.add(-1)
		f.hold = nil
	}
}

// interrupter can end what waits for a peer.
type interrupter interface{ interrupt() }

// borrow runs use with what lend gives.
func (f *frame) borrow(by interrupter, use func([]byte)) bool {
	err := f.lend(by, use)
	if err != nil {
		r := refusal(f.header.transfer, f.header.position, err)
		f.reply = &r
	}
	return err == nil
}

// sum is the checksum of the payload.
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

// arrival is a frame that has come.
type arrival struct {
	header  header
	reply   *reply // instead of the header
	err     error  // what is wrong with either
	payload payload
	order   *order // may be nil
}

// payload is what follows a header.
type payload interface {
	// land puts the payload into dst, which is as long, and compares its checksum.
	land(h *header, dst []byte) error
	interrupter
	free()
}

// empty is the payload of a frame without one.
type empty struct{}

func (empty) land(*header, []byte) error { return nil }
func (empty) interrupt()                 {}
func (empty) free()                      {}

// pass lets the next frame come.
func (a *arrival) pass() {
	if a.order != nil {
		a.order.pass()
	}
}

// pump takes the frames of a stream until it ends. accept is called in the order in
// which the frames of all streams of the session were sent, what it returns at any
// time: that puts the payload where it belongs.
func pump(st stream, accept func(*arrival) (place func(payload) error, err error)) error {
	for {
		a, err := st.receive()
		if err != nil {
			return err
		}
		place, err := accept(a)
		a.pass()
		if err == nil && place != nil {
			err = place(a.payload)
		}
		a.payload.free()
		if err != nil {
			return err
		}
	}
}

// landing is a payload of a transfer that is being placed.
type landing[T any] struct {
	of        T
	from, end uint64 // in the transfer
	done      bool
	err       error
}

// landings are payloads that are placed at one time. They count in the order in which they
// were sent.
type landings[T any] []*landing[T]

// settle notes that l is placed, or why not, and returns those whose turn it is.
func (q *landings[T]) settle(l *landing[T], err error) []*landing[T] {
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
