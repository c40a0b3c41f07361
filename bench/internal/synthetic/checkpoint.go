// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package synthetic

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"os"
	"runtime"
	"sort"
	"sync"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/weights"
)

// baseElements is the length of the numbers that a virtual checkpoint's weights
// are stretches of.
const baseElements = 1 << 25

// NewBase returns small random bf16 numbers, the same on every machine.
func NewBase() []byte {
	out := make([]byte, 2*baseElements)
	const part = baseElements / 64
	work := make(chan int)
	var wg sync.WaitGroup
	for range runtime.NumCPU() {
		wg.Go(func() {
			for p := range work {
				for i := p * part; i < (p+1)*part; i++ {
					v := weights.Uniform(weights.Mix(weights.Seed, uint64(i))) / 32
					binary.LittleEndian.PutUint16(out[2*i:], tensor.BF16FromF32(v))
				}
			}
		})
	}
	for p := range baseElements / part {
		work <- p
	}
	close(work)
	wg.Wait()
	return out
}

// Checkpoint is a checkpoint of any size in memory. Its weights are ranges of Base, which wrap around at its
// end. bench/python/forward.py generates the same weights.
type Checkpoint struct {
	Base    []byte
	tensors []checkpoint.Tensor
	begins  []int64 // of a tensor in the base, in bytes
	byName  map[string]int
	size    int64
}

var _ checkpoint.File = (*Checkpoint)(nil)

// NewCheckpoint returns a checkpoint with a model's weights in bf16.
func NewCheckpoint(m *graph.Model, base []byte) (*Checkpoint, error) {
	v := &Checkpoint{Base: base, byName: map[string]int{}}
	for _, e := range weights.Entries(m, func(string) tensor.DType { return tensor.BF16 }) {
		n, err := e.Shape.Bytes(e.DType)
		if err != nil {
			return nil, err
		}
		h := fnv.New64a()
		_, _ = h.Write([]byte(e.Name)) // never fails
		v.byName[e.Name] = len(v.tensors)
		v.begins = append(v.begins, int64(h.Sum64()%baseElements)*2)
		v.tensors = append(v.tensors, checkpoint.Tensor{Name: e.Name, DType: e.DType, Shape: e.Shape, Offset: v.size, Size: n})
		v.size += int64(n)
	}
	return v, nil
}

// Path returns a description, because there is no file.
func (v *Checkpoint) Path() string { return "random weights" }

// Size returns the total size of the tensors.
func (v *Checkpoint) Size() tensor.Bytes { return tensor.Bytes(v.size) }

// Tensors returns the tensors in the order of their offsets.
func (v *Checkpoint) Tensors() []checkpoint.Tensor { return v.tensors }

// Metadata returns nil.
func (v *Checkpoint) Metadata() map[string]string { return nil }

// QuickID always fails.
func (v *Checkpoint) QuickID() (string, error) {
	return "", errors.New("random weights have no identity")
}

// Close does nothing.
func (v *Checkpoint) Close() error { return nil }

// Reopen gives the same bytes.
func (v *Checkpoint) Reopen() (checkpoint.File, error) { return v, nil }

// Lookup finds a tensor by name.
func (v *Checkpoint) Lookup(name string) (checkpoint.Tensor, bool) {
	i, ok := v.byName[name]
	if !ok {
		return checkpoint.Tensor{}, false
	}
	return v.tensors[i], true
}

// ReadAt reads from an offset in a tensor.
func (v *Checkpoint) ReadAt(dst []byte, t checkpoint.Tensor, offset int64) error {
	return v.ReadPart(dst, 0, t.Offset+offset)
}

// ReadPart reads from an offset in the checkpoint.
func (v *Checkpoint) ReadPart(dst []byte, _ int, offset int64) error {
	for len(dst) > 0 {
		i := sort.Search(len(v.tensors), func(i int) bool { return v.tensors[i].Offset > offset }) - 1
		if i < 0 || offset >= v.size {
			return fmt.Errorf("position %d of %d", offset, v.size)
		}
		in := offset - v.tensors[i].Offset
		n := min(int64(len(dst)), int64(v.tensors[i].Size)-in)
		at := (v.begins[i] + in) % int64(len(v.Base))
		n = int64(copy(dst[:n], v.Base[at:]))
		dst, offset = dst[n:], offset+n
	}
	return nil
}

// WriteBase writes the base for the Python sides.
func WriteBase(path string, b []byte) error { return os.WriteFile(path, b, 0o600) }
