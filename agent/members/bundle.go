// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/transport"
)

// A bundle is one transfer that carries several small messages. A block has a message for each of K
// and V, head group and stream, and a transfer costs more than copying a few kilobytes. Each record
// of a bundle is a message's item, window offset and length as little-endian uint64, and then its
// bytes.
const (
	// maxBundleBytes is small enough that the transport sends a bundle as one frame.
	maxBundleBytes    = 64 << 10
	recordHeaderBytes = 24
	// bundleMark in Immediate.MicroBatch marks a bundle. Immediate.Step is then its length.
	bundleMark = 1
)

// receiveBuffers hold arriving bundles until they are unpacked.
var receiveBuffers = sync.Pool{New: func() any { return new([maxBundleBytes]byte) }}

func isBundle(imm transport.Immediate) bool { return imm.MicroBatch == bundleMark }

// bundle returns a new bundle of messages, and the immediate of its transfer.
func (x *exchange) bundle(messages []group.Message) ([]byte, transport.Immediate) {
	data, imm := appendBundle(nil, x.box.memory, messages), x.imm
	imm.MicroBatch, imm.Step = bundleMark, uint32(len(data))
	return data, imm
}

// countBundled returns how many of the first messages fit into a bundle of limit bytes. It returns
// at least 1.
func countBundled(messages []group.Message, limit int) int {
	size := tensor.Bytes(0)
	for i, m := range messages {
		if size += recordHeaderBytes + m.Bytes; size > tensor.Bytes(limit) {
			return max(i, 1)
		}
	}
	return len(messages)
}

// appendBundle appends the messages and their rows in window to dst.
func appendBundle(dst, window []byte, messages []group.Message) []byte {
	size := 0
	for _, m := range messages {
		size += recordHeaderBytes + int(m.Bytes)
	}
	dst = slices.Grow(dst, size)
	for _, m := range messages {
		for _, field := range []uint64{m.Item, uint64(m.At + m.Shift), uint64(m.Bytes)} {
			dst = binary.LittleEndian.AppendUint64(dst, field)
		}
		dst = append(dst, window[m.At:m.At+m.Bytes]...)
	}
	return dst
}

// unpackBundle copies a bundle's rows into window, and returns its messages. It returns an error if
// a record exceeds the bundle or the window.
func unpackBundle(bundle, window []byte) (messages []group.Message, err error) {
	for le := binary.LittleEndian; len(bundle) > 0; {
		if len(bundle) < recordHeaderBytes {
			return nil, fmt.Errorf("%w: a bundle ends inside a record's header", transport.ErrLength)
		}
		item, at, n := le.Uint64(bundle), le.Uint64(bundle[8:]), le.Uint64(bundle[16:])
		bundle = bundle[recordHeaderBytes:]
		if size := uint64(len(window)); n > uint64(len(bundle)) || at > size || n > size-at {
			return nil, fmt.Errorf("%w: a bundle has %d bytes for offset %d of a window of %d", transport.ErrOutOfRange, n, at, size)
		}
		copy(window[at:], bundle[:n])
		bundle = bundle[n:]
		messages = append(messages, group.Message{Item: item, ByteRange: shares.ByteRange{At: tensor.Bytes(at), Bytes: tensor.Bytes(n)}})
	}
	return messages, nil
}

// Place implements transport.Sink. Rows go directly into the window, and are counted when their
// transfer completes. A bundle is a single frame, so it is unpacked and counted here.
func (b *inbox) Place(imm transport.Immediate, offset uint64, n int, fill func([]byte) error) error {
	if !isBundle(imm) {
		return fill(b.memory[offset:][:n]) // the region has the window's size
	}
	if offset != 0 || n != int(imm.Step) || n > maxBundleBytes {
		return fmt.Errorf("%w: %d bytes at offset %d of a bundle of %d", transport.ErrLength, n, offset, imm.Step)
	}
	buffer := receiveBuffers.Get().(*[maxBundleBytes]byte)
	defer receiveBuffers.Put(buffer)
	bundle := buffer[:n]
	if err := fill(bundle); err != nil {
		return err
	}
	messages, err := unpackBundle(bundle, b.memory)
	if err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, m := range messages {
		b.got[arrival{imm.Sequence, m.Item}] += uint64(m.Bytes)
	}
	b.wake()
	return nil
}
