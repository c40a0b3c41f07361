// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"fmt"
	"time"
)

// slowLinkTimeout replaces SilentFor and RedialFor for the reads of WithSlowLink. On a slow or lossy link, TCP's
// retransmission backoff and the router's queue each cause gaps of several seconds.
const slowLinkTimeout = 30 * time.Second

type slowLinkKey struct{}

// WithSlowLink returns a context whose reads tolerate 30 s without data, and again as long without a connection. They
// use their own connections, so other reads still detect a failure quickly. The caller should watch the peer's
// liveness by other means, and end the context.
func WithSlowLink(ctx context.Context) context.Context {
	return context.WithValue(ctx, slowLinkKey{}, true)
}

// Read fills dst from src, starting at offset off. It returns nil when all bytes have arrived and passed the
// carrier's checks. The error is a RefusedError, an ErrPeerUnreachable or the context's error. A peer is also
// unreachable if it sends nothing for SilentFor plus RedialFor. dst must not be used before Read returns, and is
// undefined after an error. Only the epoch and the incarnation of imm matter, if the region is restricted to them. A
// Host's reads from one address and node may be concurrent, and are answered in order.
func (h *Host) Read(ctx context.Context, addr string, peer NodeID, src RemoteKey, off uint64, dst []byte, imm Immediate) error {
	total := uint64(len(dst))
	if total > MaxTransferBytes || off > src.Bytes || total > src.Bytes-off {
		return fmt.Errorf("read %d bytes at %d from region %d of node %s, which has %d: %w", total, off, src.Region, peer, src.Bytes, ErrOutOfRange)
	}
	if total == 0 {
		return nil
	}
	t := newTransfer(src, off, imm)
	t.dst, t.total = dst, total
	if err := h.runTransfer(ctx, target{addr, peer}, t); err != nil {
		return fmt.Errorf("read %d bytes from node %s: %w", total, peer, err)
	}
	return nil
}
