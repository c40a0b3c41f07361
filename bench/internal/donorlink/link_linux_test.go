// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package donorlink

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"testing"

	"go.uber.org/goleak"

	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/model/tensor"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestRates checks that a block crosses the shaped link with identical bytes, and that fewer bytes
// cross it when it is compressed. The package netns tests the rate itself.
func TestRates(t *testing.T) {
	e, err := native.New(native.Config{ISA: isa.Supported()[0], Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	room, err := e.Open(t.Context(), native.CPU)
	if err != nil {
		t.Fatal(err)
	}
	defer room.Close()
	l, err := New(t.Context(), Config{BitsPerSecond: 1e9, Room: room, Offer: 1 << 30, Threads: 1})
	if errors.Is(err, netns.ErrUnsupported) {
		t.Skipf("kernel facility missing: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	}()
	block := make([]byte, 4<<20)
	r := rand.New(rand.NewPCG(1, 2))
	for i := 0; i < len(block); i += 2 {
		v := tensor.BF16FromF32(float32(r.NormFloat64()) / 50)
		block[i], block[i+1] = byte(v), byte(v>>8)
	}
	sent := func() uint64 {
		n, err := l.network.Hosts()[1].Sent()
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	read := func(compressed bool) (linkBytes uint64) {
		c, err := l.Claim(t.Context(), []tensor.Bytes{tensor.Bytes(len(block))}, compressed)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if err := c.Store(t.Context(), 0, block); err != nil {
			t.Fatal(err)
		}
		got, before := make([]byte, len(block)), sent()
		if err := c.Reader(0).Read(t.Context(), got); err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(got, block) {
			t.Fatal("bytes differ")
		}
		return sent() - before
	}
	if plain := read(false); plain < uint64(len(block)) {
		t.Errorf("a block of %d bytes bypassed the link, which carried %d bytes", len(block), plain)
	}
	if err := l.SetRate(100e6); err != nil {
		t.Fatal(err)
	}
	if compressed := read(true); compressed >= uint64(len(block)) {
		t.Errorf("the link carried %d bytes for a compressed block of %d", compressed, len(block))
	}
}
