// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stepcache

import (
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/tensor"
)

const entryBytes = 4 * tensor.KiB

func newPool(t *testing.T, limit int) *Pool {
	t.Helper()
	e, err := native.New(native.Config{Threads: 1, Memory: 4 * entryBytes})
	if err != nil {
		t.Fatal(err)
	}
	s := e.Session()
	t.Cleanup(func() { s.Close() })
	return &Pool{Session: s, Limit: limit, Mu: &longlock.RWMutex{}, Issued: &atomic.Uint64{}}
}

func keyOf(b byte) Key { return Key{Digest: [32]byte{b}} }

func TestEvictsLeastRecentlyUsed(t *testing.T) {
	p := newPool(t, 2)
	var c Cache[byte]
	for _, b := range []byte("abac") {
		if c.Find(keyOf(b)) == nil {
			p.Trim()
			c.Add(keyOf(b), b, p.Allocate(entryBytes))
		}
	}
	for b, want := range map[byte]bool{'a': true, 'b': false, 'c': true} {
		if e := c.Find(keyOf(b)); (e != nil) != want || e != nil && e.Layout != b {
			t.Errorf("entry %c is %+v, want cached: %v", b, e, want)
		}
	}
	if n := testing.AllocsPerRun(10, func() { c.Find(keyOf('a')); c.Find(keyOf('c')) }); n > 0 {
		t.Errorf("cache hits allocate %v times", n)
	}
	c.Free()
	if used, _, _ := p.Session.Account(); used != 0 || p.Peak() != 2*entryBytes {
		t.Errorf("%v in use after Free, peak %v, want 0 and %v", used, p.Peak(), 2*entryBytes)
	}
}

func TestEntryNeedsEveryDevice(t *testing.T) {
	first, second := newPool(t, 2), newPool(t, 2)
	var c Cache[int]
	if e := c.Add(keyOf(1), 0, first.Allocate(entryBytes), second.Allocate(5*entryBytes)); e != nil {
		t.Error("an entry was added although the second device has no memory for it")
	}
	e := c.Add(keyOf(1), 0, first.Allocate(entryBytes), second.Allocate(entryBytes))
	e.MarkFilled()
	if got := c.Find(keyOf(1)); got != e || !got.Filled {
		t.Fatalf("found %+v, want the filled entry", got)
	}
	second.Clear()
	if _, ok := e.Buffers[1].Copy(false, 0, e.Buffers[0].Memory(), 0, entryBytes, 0); ok || e.Buffers[1].There() {
		t.Error("an evicted buffer is still usable")
	}
	if c.Find(keyOf(1)) != nil {
		t.Error("found an entry that lost a buffer")
	}
}
