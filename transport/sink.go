// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import "fmt"

// Sink receives the writes to a region that has no memory of its own.
type Sink interface {
	// Place calls fill with n bytes of memory, and keeps them as the bytes at an offset of the
	// transfer with that immediate. It returns the error of fill unchanged. Any other error refuses the
	// transfer. Calls for disjoint ranges may run concurrently, and a range is placed again after fill
	// has failed. Place runs on a connection's reader: it may wait for a disk, but not for a peer.
	Place(imm Immediate, offset uint64, n int, fill func([]byte) error) error
}

// RegisterSink makes a region of n bytes writable for peers that are given its key. Its chunks go
// to sink, which stays in use until Deregister returns. Peers cannot tell it from other regions,
// except that it is never readable.
func (h *Host) RegisterSink(sink Sink, n uint64, opts ...RegionOption) (*Region, error) {
	if n > MaxTransferBytes {
		return nil, fmt.Errorf("register a sink of %d bytes: %w", n, ErrOutOfRange)
	}
	return h.register(&Region{sink: sink}, n, append(opts, func(r *Region) { r.info.Readable = false }))
}
