// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/internal/base/spool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// output is the region that the last stage writes for one slot. It is a transport.Sink without
// memory of its own. Every attempt gets a new buffer, so the bytes of two attempts cannot mix, and
// the slot can be reused while a client still reads the previous result.
type output struct {
	pipeline *pipeline
	slot     int
	key      *pb.RemoteKey
	free     func()

	mu sync.Mutex
	incoming
}

// incoming is the output of one attempt.
type incoming struct {
	sequence uint64        // sequence number of the expected attempt, or 0
	want     uint64        // expected size in bytes
	accepted bool          // its transfer has begun; a second one could overwrite a result that is being read
	buffer   *spool.Buffer // nil before the first chunk
	received uint64        // bytes so far
	sampled  uint64        // received at the previous tick
}

// expect sets the only attempt whose output is accepted, or none if sequence is 0. It drops the
// output of the previous attempt.
func (o *output) expect(sequence, bytes uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.buffer.Close()
	o.incoming = incoming{sequence: sequence, want: bytes}
}

// accept validates a frame before its first byte is placed.
func (o *output) accept(imm transport.Immediate, total uint64) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if err := o.pipeline.checkFrame(o.slot, o.sequence, o.want, imm, total); err != nil {
		return err
	}
	if o.accepted {
		return fmt.Errorf("%w: slot %d already has the output with sequence %d", transport.ErrUnexpectedFrame, o.slot, imm.Sequence)
	}
	o.accepted = true
	return nil
}

// Place implements transport.Sink. A disk error ends the forward, because the node is not at fault
// and a retry would fail again.
func (o *output) Place(imm transport.Immediate, offset uint64, n int, fill func([]byte) error) error {
	buffer, err := o.bufferFor(imm.Sequence)
	if err == nil {
		err = buffer.Fill(int64(offset), n, fill)
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	_, isDiskError := errors.AsType[*spool.DiskError](err)
	switch {
	case isDiskError && imm.Sequence != o.sequence: // expect has closed the buffer, which makes a write to its file fail
		return o.abortedError(imm.Sequence)
	case isDiskError:
		w := o.pipeline.owner
		go w.post(func() { w.handleDiskError(o, imm.Sequence, err) }) // the owner may be waiting for this call in Deregister
	case err == nil && imm.Sequence == o.sequence:
		o.received += uint64(n)
	}
	return err
}

// abortedError refuses a chunk of an attempt that is no longer expected.
func (o *output) abortedError(sequence uint64) error {
	return fmt.Errorf("%w: the forward with sequence %d has left slot %d", transport.ErrAborted, sequence, o.slot)
}

// bufferFor returns the buffer of the expected attempt, and creates it on the first call.
func (o *output) bufferFor(sequence uint64) (_ *spool.Buffer, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if sequence == 0 || sequence != o.sequence {
		return nil, o.abortedError(sequence)
	}
	if o.buffer == nil {
		o.buffer, err = o.pipeline.owner.server.cfg.Results.Create(int64(o.want))
	}
	return o.buffer, err
}

// arrived notifies the owner that the output is complete.
func (o *output) arrived(sequence uint64) {
	w := o.pipeline.owner
	w.post(func() { w.handleOutput(o, sequence) })
}

// retain returns a new reference to the buffer, or nil if the output is empty.
func (o *output) retain() *spool.Buffer {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.buffer != nil {
		o.buffer.Retain()
	}
	return o.buffer
}

// sampleProgress reports whether more bytes have arrived of a transfer that was already under way
// at the previous call.
func (o *output) sampleProgress() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	before := o.sampled
	o.sampled = o.received
	return before > 0 && o.received > before
}

// handleDiskError ends the calls of an attempt whose output cannot be stored.
func (o *owner) handleDiskError(out *output, sequence uint64, err error) {
	if f := out.pipeline.findAttempt(uint32(out.slot), sequence); f != nil {
		o.failCalls(func(c *call) bool { return c.key == f.forward }, err)
	}
}

// reportTransfers tells the core which pipelines are receiving a long output. It runs before each
// tick.
func (o *owner) reportTransfers() {
	for id, p := range o.plans {
		for _, out := range p.outputs {
			if out.sampleProgress() {
				o.step(runcore.Receiving{Epoch: id.epoch, Pipeline: id.number})
				o.notifyProgress()
			}
		}
	}
}

// SetOutput makes the first size bytes of a buffer the answer's output. The answer takes over one
// reference. A nil buffer is an empty output.
func (a *Answer) SetOutput(buffer *spool.Buffer, size int64) {
	if a.buffer, a.size = buffer, size; buffer != nil && buffer.Bytes() != nil {
		a.Out = buffer.Bytes()[:size]
	}
}

// Output returns a reader of the output, whether that is in memory or on disk. It is valid until
// Close.
func (a *Answer) Output() *io.SectionReader {
	if a.buffer == nil {
		return io.NewSectionReader(bytes.NewReader(a.Out), 0, int64(len(a.Out)))
	}
	return io.NewSectionReader(a.buffer.ReaderAt(), 0, a.size)
}

// Close returns the output's memory or file to Config.Results. It does nothing on a nil or closed
// Answer.
func (a *Answer) Close() {
	if a != nil {
		a.buffer.Close()
		a.buffer = nil
	}
}

// chunkBytes is the size of the pieces in which an output is read. It is a multiple of the size of
// a float32.
const chunkBytes = 256 << 10

// EachChunk calls use with consecutive pieces of length bytes of the output, from an offset on.
// The pieces of a float32 output hold whole values. use must not modify or keep a piece.
func (a *Answer) EachChunk(offset, length int64, use func([]byte) error) error {
	out := a.Output()
	if offset < 0 || length < 0 || length > out.Size()-offset {
		return fmt.Errorf("%d bytes at offset %d exceed an output of %d bytes", length, offset, out.Size())
	}
	var chunk []byte
	if a.Out == nil {
		chunk = make([]byte, min(length, chunkBytes))
	}
	for end := offset + length; offset < end; offset += chunkBytes {
		n := min(end-offset, chunkBytes)
		if a.Out != nil {
			chunk = a.Out[offset : offset+n]
		} else if _, err := out.ReadAt(chunk[:n], offset); err != nil {
			return fmt.Errorf("read the result from the coordinator's disk: %w", err)
		}
		if err := use(chunk[:n]); err != nil {
			return err
		}
	}
	return nil
}
