// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package checkpoint

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/model/tensor"
)

// readChunk is the length of one pread in a long range. It is large enough to amortise the system call and the
// seek, and small enough to divide the work among workers.
const readChunk = 8 << 20

// Span is a byte range of a file with its destination in an arena.
type Span struct {
	Part   int
	Offset int64 // within the part
	Size   int64
	At     int64 // in the arena
	Rows   Rows  // zero for a single contiguous range
}

// Rows repeats a Span at regular intervals, as for some columns of a matrix. Each row has the span's size.
type Rows struct {
	Count  int64
	Stride int64 // bytes from one row to the next in the file
	Step   int64 // the same in the arena
}

// end returns the span's end offset in the arena.
func (s *Span) end() int64 { return s.At + s.Size + max(0, s.Rows.Count-1)*s.Rows.Step }

// extent returns the distance from the span's first byte to its end in the file.
func (s *Span) extent() int64 { return s.Size + max(0, s.Rows.Count-1)*s.Rows.Stride }

// read copies the span into the arena. Several rows are read at once, with their gaps, into the buffer through.
func (s *Span) read(f File, arena []byte, through *[]byte) error {
	if s.Rows.Count < 2 {
		return f.ReadPart(arena[s.At:s.At+s.Size], s.Part, s.Offset)
	}
	n := s.extent()
	if int64(len(*through)) < n {
		*through = make([]byte, max(n, readChunk))
	}
	all := (*through)[:n]
	if err := f.ReadPart(all, s.Part, s.Offset); err != nil {
		return err
	}
	for i := range s.Rows.Count {
		copy(arena[s.At+i*s.Rows.Step:][:s.Size], all[i*s.Rows.Stride:])
	}
	return nil
}

// Pack lays out tensors consecutively in file order, each at a multiple of align, which must be a power of two. It
// returns one span per tensor, in the order of tensors, and the size of the arena.
func Pack(tensors []Tensor, align int64) ([]Span, tensor.Bytes) {
	order := make([]int, len(tensors))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int {
		return cmp.Or(cmp.Compare(tensors[a].Part, tensors[b].Part), cmp.Compare(tensors[a].Offset, tensors[b].Offset))
	})
	spans := make([]Span, len(tensors))
	end := int64(0)
	for _, i := range order {
		t := &tensors[i]
		at := (end + align - 1) &^ (align - 1)
		spans[i] = Span{Part: t.Part, Offset: t.Offset, Size: int64(t.Size), At: at}
		end = at + int64(t.Size)
	}
	return spans, tensor.Bytes(end)
}

// ReadArena reads the spans into arena. It coalesces spans that are adjacent in both the file and the arena, and
// splits long ones into preads of about 8 MiB. Up to workers reads run concurrently. It waits for all of them, and
// returns the first error.
func ReadArena(ctx context.Context, f File, arena []byte, spans []Span, workers int) error {
	for _, s := range spans {
		if s.At < 0 || s.Size < 0 || s.At > int64(len(arena)) || s.Size > int64(len(arena))-s.At || s.end() > int64(len(arena)) {
			return fmt.Errorf("read %s: bytes %d to %d lie outside the arena of %d", f.Path(), s.At, s.end(), len(arena))
		}
	}
	reads := chunks(coalesce(spans))
	group, ctx := errgroup.WithContext(ctx)
	var next atomic.Int64
	for range max(workers, 1) {
		group.Go(func() error {
			var through []byte
			for {
				i := int(next.Add(1)) - 1
				if i >= len(reads) {
					return nil
				}
				if err := ctx.Err(); err != nil {
					return context.Cause(ctx)
				}
				if err := reads[i].read(f, arena, &through); err != nil {
					return fmt.Errorf("read %s: %w", f.Path(), err)
				}
			}
		})
	}
	return group.Wait()
}

func coalesce(spans []Span) []Span {
	sorted := slices.Clone(spans)
	slices.SortStableFunc(sorted, func(a, b Span) int {
		return cmp.Or(cmp.Compare(a.Part, b.Part), cmp.Compare(a.Offset, b.Offset), cmp.Compare(a.Size, b.Size))
	})
	var out []Span
	for _, s := range sorted {
		if s.Size == 0 {
			continue
		}
		if n := len(out); n > 0 {
			if last := &out[n-1]; last.Rows == (Rows{}) && s.Rows == (Rows{}) && last.Part == s.Part && last.Offset+last.Size == s.Offset && last.At+last.Size == s.At {
				last.Size += s.Size
				continue
			}
		}
		out = append(out, s)
	}
	return out
}

// chunks splits spans into reads of readChunk bytes. A remainder of up to half that size joins the last read.
func chunks(spans []Span) []Span {
	var out []Span
	for _, s := range spans {
		for s.extent() > readChunk+readChunk/2 {
			first := s
			if s.Rows.Count < 2 {
				first.Size = readChunk
				s.Offset, s.Size, s.At = s.Offset+readChunk, s.Size-readChunk, s.At+readChunk
			} else {
				n := max(1, readChunk/s.Rows.Stride)
				first.Rows.Count = n
				s.Offset, s.At, s.Rows.Count = s.Offset+n*s.Rows.Stride, s.At+n*s.Rows.Step, s.Rows.Count-n
			}
			out = append(out, first)
		}
		out = append(out, s)
	}
	return out
}
