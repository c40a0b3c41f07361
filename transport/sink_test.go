// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"testing"
)

// sliceSink keeps what is written, and refuses the transfers of step 0.
type sliceSink []byte

func (s sliceSink) Place(imm Immediate, offset uint64, n int, fill func([]byte) error) error {
	if imm.Step == 0 {
		return ErrAborted
	}
	chunk := make([]byte, n)
	err := fill(chunk)
	copy(s[offset:], chunk)
	return err
}

func TestSink(t *testing.T) { everyCarrier(t, testSink) }

func testSink(t *testing.T, f *fixture) {
	a, b, addr := f.pair(keepConnections, nil)
	src := f.pattern(3<<20+123, 1)
	sink := make(sliceSink, len(src))
	r, err := b.RegisterSink(sink, uint64(len(src)), Readable())
	if err != nil {
		t.Fatal(err)
	}
	defer r.Deregister()
	if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src}, Immediate{}); !errors.Is(err, ErrAborted) {
		t.Errorf("a write that the sink refuses: %v", err)
	}
	if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{src}, testImmediate()); err != nil {
		t.Fatal(err)
	}
	if got := r.Received(); got < uint64(len(src)) {
		t.Errorf("the region has counted %d of %d bytes", got, len(src))
	}
	if c := next(t, b.Completions()); c.Imm != testImmediate() {
		t.Errorf("completion of %+v", c.Imm)
	}
	requireEqual(t, sink, src)
	if err := a.Read(t.Context(), addr, "b", r.Key(), 0, make([]byte, 8), testImmediate()); !errors.Is(err, ErrNotReadable) {
		t.Errorf("a read: %v", err)
	}
}
