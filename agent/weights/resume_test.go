// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/transport"
)

// breakingTransport fails one read in the middle of a piece, and counts the bytes of the others.
type breakingTransport struct {
	Transport
	hasFailed atomic.Bool
	bytes     atomic.Int64
}

func (b *breakingTransport) Read(
	ctx context.Context, addr string, peer transport.NodeID, src transport.RemoteKey, off uint64, dst []byte, imm transport.Immediate,
) error {
	if b.bytes.Load() > 1<<20 && !b.hasFailed.Swap(true) {
		return errors.New("the link is down")
	}
	err := b.Transport.Read(ctx, addr, peer, src, off, dst, imm)
	if err == nil {
		b.bytes.Add(int64(len(dst)))
	}
	return err
}

func TestInterruptedPieceIsResumed(t *testing.T) {
	path := files(t, t.TempDir())
	known, _, err := content.Hash(t.Context(), path, content.Options{})
	if err != nil {
		t.Fatal(err)
	}
	peers := []Peer{giving(t, "den", path, known, new(atomic.Int32))}
	link := &breakingTransport{Transport: host(t)}
	want := Want{Model: "m", Sums: known.Sums.ID(), Peers: func(context.Context) ([]Peer, error) { return peers, nil }}
	c, f, err := Open(t.Context(), Config{Transport: link, Shelf: &Shelf{Dir: t.TempDir(), Limit: 1 << 30}}, want)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(c.Fetch(), f.Close()); err != nil || !link.hasFailed.Load() || link.bytes.Load() != known.Sums.Bytes() {
		t.Errorf("%d bytes were read for %d: %v", link.bytes.Load(), known.Sums.Bytes(), err)
	}
}
