// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"bytes"
	"errors"
	"testing"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/transport"
)

func newMessage(item uint64, at, n tensor.Bytes) group.Message {
	return group.Message{Item: item, ByteRange: shares.ByteRange{At: at, Bytes: n}}
}

func placeBundle(b *inbox, bundle []byte) error {
	imm := transport.Immediate{Sequence: 7, MicroBatch: bundleMark, Step: uint32(len(bundle))}
	return b.Place(imm, 0, len(bundle), func(dst []byte) error { copy(dst, bundle); return nil })
}

func TestBundleIsPlacedAndCounted(t *testing.T) {
	b := &inbox{memory: []byte("........"), got: map[arrival]uint64{}, changed: make(chan struct{})}
	bundle := appendBundle(nil, []byte("abcdefgh"), []group.Message{newMessage(1, 0, 2), newMessage(1, 3, 1), newMessage(2, 6, 2)})
	if err := placeBundle(b, bundle); err != nil {
		t.Fatal(err)
	}
	if string(b.memory) != "ab.d..gh" || b.got[arrival{7, 1}] != 3 || b.got[arrival{7, 2}] != 2 {
		t.Errorf("window %q, counts %v", b.memory, b.got)
	}
}

func TestInvalidBundleIsRefused(t *testing.T) {
	valid := appendBundle(nil, make([]byte, 8), []group.Message{newMessage(1, 0, 4)})
	for name, c := range map[string]struct {
		bundle []byte
		want   error
	}{
		"cut in the header": {valid[:10], transport.ErrLength},
		"cut in the rows":   {valid[:len(valid)-1], transport.ErrOutOfRange},
		"past the window":   {appendBundle(bytes.Clone(valid), make([]byte, 16), []group.Message{newMessage(2, 6, 3)}), transport.ErrOutOfRange},
	} {
		b := &inbox{memory: make([]byte, 8), got: map[arrival]uint64{}, changed: make(chan struct{})}
		if err := placeBundle(b, c.bundle); !errors.Is(err, c.want) || len(b.got) > 0 {
			t.Errorf("%s: error %v, counts %v", name, err, b.got)
		}
	}
}

func TestQueueBundlesSmallMessages(t *testing.T) {
	for limit, want := range map[int][]int{0: {1, 1, 1, 1, 1}, maxBundleBytes: {3, 1, 1}} {
		q := &queue{wake: make(chan struct{}, writers), bundleBytes: limit}
		for _, m := range []group.Message{newMessage(5, 0, 8), newMessage(2, 0, 8), newMessage(4, 0, maxBundleBytes), newMessage(1, 0, 8), newMessage(3, 0, 8)} {
			q.put(m)
		}
		next := uint64(1)
		for _, n := range want {
			messages := q.take(t.Context())
			if len(messages) != n || messages[0].Item != next {
				t.Fatalf("limit %d: got %v, want %d messages from item %d", limit, messages, n, next)
			}
			next += uint64(n)
		}
	}
}
