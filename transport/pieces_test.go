// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// However a payload lies in memory, its pieces are its bytes, and all but the last are full.
func TestCut(t *testing.T) {
	parallel(t)
	all := pattern(5*pieceBytes, 1)
	rapid.Check(t, func(t *rapid.T) {
		var from [][]byte
		whole := all[:rapid.IntRange(1, len(all)).Draw(t, "bytes")]
		for rest := whole; len(rest) > 0; {
			n := rapid.OneOf(rapid.IntRange(0, len(rest)), rapid.Just(min(pieceBytes, len(rest)))).Draw(t, "slice")
			from, rest = append(from, rest[:n]), rest[n:]
		}
		head := make([]byte, 10, frameBytes)
		var got []byte
		for len(from) > 0 {
			var piece []byte
			piece, from = nextPiece(head, from)
			got = append(got, piece...)
			if len(piece) != pieceBytes && len(got) != len(whole) {
				t.Fatalf("a piece of %d bytes ends at %d of %d", len(piece), len(got), len(whole))
			}
		}
		if !bytes.Equal(got, whole) {
			t.Fatal("other bytes")
		}
	})
}

// Pieces that nobody wants are skipped: what follows on the connection is well.
func TestRefusedPieces(t *testing.T) {
	parallel(t)
	a, b, addr := (&fixture{t: t, ca: newTestCA(t), rails: true}).pair(keepConnections, nil)
	const n = 9<<20 + 5
	src := pattern(n, 1)
	gone := RemoteKey{Region: 99, Bytes: n}
	if err := a.WriteImm(t.Context(), addr, "b", gone, 0, [][]byte{src}, Immediate{}); !errors.Is(err, ErrUnknownRegion) {
		t.Errorf("got %v", err)
	}
	r, buf := register(t, b, n)
	if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src[:7], src[7:]}, Immediate{}); err != nil {
		t.Fatal(err)
	}
	requireEqual(t, buf, src)
	if n := connections(a); n != 1 {
		t.Errorf("%d sessions", n)
	}
}

// On a slow link a payload is sealed whole: who cancels has its buffer back before it is sent.
func TestNoPiecesOnSlowLinks(t *testing.T) {
	parallel(t)
	a, _, addr := (&fixture{t: t, ca: newTestCA(t), rails: true}).pair(nil, nil)
	r, err := a.openRail(t.Context(), target{addr, "b"}, newSequencer(), header{kind: kindHello, offset: helloProbe}, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer r.end()
	payload := pattern(2*pieceBytes, 1)
	for _, slow := range []bool{false, true} {
		r.slow.Store(slow)
		sealed := r.out.count
		if err := r.send(&frame{header: header{kind: kindProbe, payload: uint32(len(payload))}, pieces: [][]byte{payload}}); err != nil {
			t.Fatal(err)
		}
		if got, err := r.receive(); err != nil || got.reply == nil {
			t.Fatal(err)
		}
		if n := r.out.count - sealed; (n == 2) != slow {
			t.Errorf("slow is %v: %d messages", slow, n)
		}
	}
	r.recordSendTime(&frame{header: header{payload: pieceBytes + 1}}, time.Now().Add(-sourceGrace))
	if !r.slow.Load() {
		t.Error("a payload that took long does not count")
	}
}
