// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"runtime"
	"testing"
	"time"
)

// A frame whose turn never comes keeps no goroutine once its peer is gone.
func TestPeerGoesWhileAFrameWaitsForItsTurn(t *testing.T) {
	parallel(t)
	a, b, addr := (&fixture{t: t, ca: newTestCA(t), rails: true}).pair(nil, nil)
	r, err := a.openRail(t.Context(), target{addr, "b"}, newSequencer(), header{kind: kindHello, transfer: 1}, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer r.end()
	for _, number := range []uint64{1, 3} {
		if err := r.send(&frame{number: number, header: header{kind: kindChunk, region: 999, transfer: number, flags: flagFirst | flagLast}}); err != nil {
			t.Fatal(err)
		}
	}
	if first, err := r.receive(); err != nil || first.reply == nil {
		t.Fatal("no answer to the first", err)
	}
	r.interrupt()
	served := func() (n int) {
		b.mu.Lock()
		defer b.mu.Unlock()
		for _, l := range b.inbound {
			n += l.streams
		}
		return n
	}
	for limit := time.Now().Add(20 * time.Second); served() > 0; runtime.Gosched() {
		if time.Now().After(limit) {
			t.Fatal("the connection is still served")
		}
	}
}
