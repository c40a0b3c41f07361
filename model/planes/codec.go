// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planes

import (
	"fmt"
	"math"
	"sync"
	"sync/atomic"
)

// stride is the buffer size for one chunk while it is encoded. It holds the header and incompressible planes.
const stride = ChunkBytes + 32

// Codec encodes and decodes buffers, and reuses its encoders and decoders between calls. It is safe for concurrent
// use.
type Codec struct {
	workers int

	mu       sync.Mutex
	encoders []*Encoder
	decoders []*Decoder
}

// New returns a Codec that encodes with up to workers goroutines.
func New(workers int) *Codec { return &Codec{workers: max(1, workers)} }

// Encode compresses src into dst[:0], and appends each chunk's end offset to ends[:0]. The result is never longer
// than src.
func (c *Codec) Encode(dst []byte, ends []uint32, src []byte) ([]byte, []uint32, error) {
	if uint64(len(src)) > math.MaxUint32 {
		return nil, nil, fmt.Errorf("encode %d bytes: at most 4 GiB at a time", len(src))
	}
	n := Chunks(len(src))
	if cap(dst) < n*stride {
		dst = make([]byte, 0, n*stride)
	}
	dst, ends = dst[:cap(dst)], ends[:0]
	lengths := make([]int, n)
	// Chunks are encoded at fixed offsets in parallel, and then compacted.
	c.each(n, func(i int) {
		e := takeIdle(c, &c.encoders)
		at := i * stride
		lengths[i] = len(e.Append(dst[at:at:at+stride], src[i*ChunkBytes:min((i+1)*ChunkBytes, len(src))]))
		c.mu.Lock()
		c.encoders = append(c.encoders, e)
		c.mu.Unlock()
	})
	total := 0
	for i, k := range lengths {
		copy(dst[total:], dst[i*stride:][:k])
		total += k
		ends = append(ends, uint32(total))
	}
	return dst[:total], ends, nil
}

// DecodeInPlace is Decoder.DecodeInPlace, on the caller's thread.
func (c *Codec) DecodeInPlace(buf []byte, ends []uint32) error {
	d := takeIdle(c, &c.decoders)
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.decoders = append(c.decoders, d)
	}()
	return d.DecodeInPlace(buf, ends)
}

// each calls f for 0 to n-1, on several threads.
func (c *Codec) each(n int, f func(i int)) {
	workers := min(c.workers, n)
	var next atomic.Int64
	work := func() {
		for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
			f(i)
		}
	}
	var wg sync.WaitGroup
	for range workers - 1 {
		wg.Go(work)
	}
	work()
	wg.Wait()
}

// takeIdle removes an encoder or decoder from one of the codec's free lists, or returns a new one.
func takeIdle[T any](c *Codec, idle *[]*T) *T {
	c.mu.Lock()
	defer c.mu.Unlock()
	if k := len(*idle); k > 0 {
		last := (*idle)[k-1]
		*idle = (*idle)[:k-1]
		return last
	}
	return new(T)
}
