// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensorcache

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
)

const tensorBytes, tensorCount = minMappedBytes, 8

// memoryFile has tensors of equal size, and counts the bytes that are read.
type memoryFile struct {
	checkpoint.File
	data []byte
	read atomic.Int64
	err  error
}

func newFile(seed byte) *memoryFile {
	f := &memoryFile{data: make([]byte, tensorBytes*tensorCount)}
	rand.NewChaCha8([32]byte{seed}).Read(f.data)
	return f
}

func (f *memoryFile) Tensors() (all []checkpoint.Tensor) {
	for i := range int64(tensorCount) {
		all = append(all, checkpoint.Tensor{Name: fmt.Sprint(i), Offset: i * tensorBytes, Size: tensorBytes})
	}
	return all
}

func (f *memoryFile) ReadPart(dst []byte, _ int, offset int64) error {
	if f.err == nil {
		f.read.Add(int64(copy(dst, f.data[offset:])))
	}
	return f.err
}

// load reads the whole file in concurrent pieces that span tensors, and returns the tensors that were missed.
func (f *memoryFile) load(t *testing.T, c *Cache, id, mark string, mayAdd bool) int64 {
	t.Helper()
	r, got := c.Wrap(f, id, modelfiles.Version{Mark: mark}, mayAdd), make([]byte, len(f.data))
	const piece = tensorBytes * 2 / 3
	var wg sync.WaitGroup
	for at := 0; at < len(got); at += piece {
		wg.Go(func() {
			if err := r.ReadPart(got[at:min(at+piece, len(got))], 0, int64(at)); err != nil {
				t.Error(err)
			}
		})
	}
	if wg.Wait(); !bytes.Equal(got, f.data) {
		t.Error("the bytes differ from the file's")
	}
	return (f.read.Swap(0) + tensorBytes - 1) / tensorBytes
}

func ampleRAM() (device.Memory, error) {
	return device.Memory{Total: tensor.GiB, Available: tensor.GiB}, nil
}

func TestCacheIdentifiesAndEvictsFiles(t *testing.T) {
	c := New(engine.NewAccount(12*tensorBytes, ""), ampleRAM)
	a, replaced, b := newFile(1), newFile(2), newFile(3)
	for _, step := range []struct {
		name     string
		file     *memoryFile
		id, mark string
		mayAdd   bool
		misses   int64
	}{
		{"without a LoRA", a, "a", "1", false, 8},
		{"the first LoRA", a, "a", "1", true, 8},
		{"another strength", a, "a", "1", true, 0},
		{"the LoRA is removed", a, "a", "1", false, 0},
		{"an unknown version", b, "a", "", true, 8},
		{"the file is replaced", replaced, "a", "2", true, 8},
		{"another model", b, "b", "1", true, 8},
		{"that model again", b, "b", "1", true, 0},
		{"the partly evicted model", replaced, "a", "2", true, 4},
	} {
		if n := step.file.load(t, c, step.id, step.mark, step.mayAdd); n != step.misses || c.Bytes() > 12*tensorBytes {
			t.Errorf("%s: %d tensors were read, want %d; the cache has %v", step.name, n, step.misses, c.Bytes())
		}
	}
	if c.Clear(); c.Bytes() != 0 {
		t.Errorf("%v remain", c.Bytes())
	}
}

func TestCacheYieldsToAllocationsAndOtherPrograms(t *testing.T) {
	account, f, available := engine.NewAccount(8*tensorBytes, ""), newFile(1), tensor.GiB
	c := New(account, func() (device.Memory, error) { return device.Memory{Total: tensor.GiB, Available: available}, nil })
	defer c.Clear()
	f.load(t, c, "a", "1", true)
	if err := account.Part(0, "").Take(3 * tensorBytes); err != nil || c.Bytes() != 5*tensorBytes {
		t.Errorf("after an allocation the cache has %v: %v", c.Bytes(), err)
	}
	for range 2 {
		if n := f.load(t, c, "a", "1", true); n != 3 {
			t.Errorf("%d tensors were read, want 3", n)
		}
	}
	c.floor, available = 0, tensor.GiB/4-2*tensorBytes
	if c.Shrink(); c.Bytes() != 3*tensorBytes {
		t.Errorf("on a full machine the cache has %v", c.Bytes())
	}
}

func TestFailedReadIsNotCached(t *testing.T) {
	c, f := New(engine.NewAccount(0, ""), ampleRAM), newFile(1)
	defer c.Clear()
	f.err = errors.New("bad sector")
	if err := c.Wrap(f, "a", modelfiles.Version{Mark: "1"}, true).ReadAt(make([]byte, 4), f.Tensors()[1], 4); !errors.Is(err, f.err) {
		t.Errorf("the error is %v", err)
	}
	f.err = nil
	if n := f.load(t, c, "a", "1", true); n != tensorCount {
		t.Errorf("%d tensors were read", n)
	}
}
