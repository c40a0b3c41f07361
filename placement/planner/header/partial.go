// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package header

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/source"
)

// Bounds on the bytes that are read of a [Partial] file.
const (
	MaxBytes   = 5 << 20
	firstBytes = 64 << 10
	maxParts   = 8192
	maxName    = 255
)

// Partial is a checkpoint of which only some bytes are available, such as a file that was dropped on a web page.
type Partial struct {
	Name  string `json:"name"`
	Size  int64  `json:"size_bytes"`
	Parts []Part `json:"parts"`
}

// Part is a run of a file's bytes.
type Part struct {
	Offset int64  `json:"offset"`
	Data   []byte `json:"data"`
}

// Range is a run of a file's bytes that is still needed.
type Range struct {
	Offset int64 `json:"offset"`
	Bytes  int64 `json:"bytes"`
}

// FromPartial returns the model in a checkpoint, or else the ranges to add to its parts before the next call. These
// are the header and, of a quantised safetensors file, the small tensors that describe the quantisation.
func FromPartial(p Partial, tables Tables) (*Model, []Range, error) {
	src, err := newSparseFile(p)
	if err != nil {
		return nil, nil, err
	}
	var m *Model
	f, err := checkpoint.OpenFrom(p.Name, func(path string) (source.Opened, error) {
		if path != p.Name {
			return nil, fmt.Errorf("%s is one of several files; choose the published model instead, or run distorch plan on the first file", p.Name)
		}
		return src, nil
	})
	if err == nil {
		m, err = FromFile(f, tables) // f holds nothing that needs closing
	}
	needed := src.neededRanges(p.Name, err != nil)
	if len(needed) == 0 {
		return m, nil, err
	}
	total := src.held
	for _, r := range needed {
		total += r.Bytes
	}
	if total > MaxBytes || len(p.Parts)+len(needed) > maxParts {
		return nil, nil, fmt.Errorf("%s is no checkpoint, or its header exceeds %d MiB; run distorch plan on the file to find out", p.Name, MaxBytes>>20)
	}
	return nil, needed, nil
}

// sparseFile serves reads from the parts of a file, and records the reads that it cannot serve.
type sparseFile struct {
	size, held int64
	parts      []Part // by offset
	misses     []Range
}

var errNotAvailable = errors.New("these bytes were not read")

func newSparseFile(p Partial) (*sparseFile, error) {
	if p.Name == "" || len(p.Name) > maxName || p.Size < 0 {
		return nil, fmt.Errorf("checkpoint: give its size and a name of 1 to %d bytes", maxName)
	}
	s := &sparseFile{size: p.Size, parts: slices.Clone(p.Parts)}
	slices.SortFunc(s.parts, func(a, b Part) int { return cmp.Compare(a.Offset, b.Offset) })
	for _, part := range s.parts {
		if part.Offset < 0 || part.Offset > p.Size-int64(len(part.Data)) {
			return nil, fmt.Errorf("checkpoint %s: the part at offset %d lies outside its %d bytes; choose the file again", p.Name, part.Offset, p.Size)
		}
		s.held += int64(len(part.Data))
	}
	if s.held > MaxBytes || len(s.parts) > maxParts {
		return nil, fmt.Errorf("checkpoint %s: send only the ranges that the answer lists, at most %d MiB", p.Name, MaxBytes>>20)
	}
	return s, nil
}

func (s *sparseFile) Size() int64 { return s.size }

func (s *sparseFile) Close() error { return nil }

// heldUntil returns the first offset from at on that no part holds.
func (s *sparseFile) heldUntil(at int64) int64 {
	for _, p := range s.parts {
		if p.Offset <= at {
			at = max(at, p.Offset+int64(len(p.Data)))
		}
	}
	return at
}

func (s *sparseFile) ReadAt(dst []byte, offset int64) (n int, err error) {
	for _, p := range s.parts {
		if skip := offset + int64(n) - p.Offset; skip >= 0 && skip < int64(len(p.Data)) {
			n += copy(dst[n:], p.Data[skip:])
		}
	}
	at := offset + int64(n)
	switch {
	case n == len(dst):
		return n, nil
	case at >= s.size:
		return n, io.EOF
	}
	s.misses = append(s.misses, Range{at, min(int64(len(dst)-n), s.size-at)})
	return n, errNotAvailable
}

// neededRanges turns the missed reads into ranges that take few round trips. A buffered reader also misses bytes that
// it never uses, so a miss in the header counts only if reading has failed.
func (s *sparseFile) neededRanges(name string, hasFailed bool) []Range {
	misses := slices.Clone(s.misses)
	if len(misses) == 0 {
		return nil
	}
	if f, err := safetensors.From(name, s); err == nil {
		return s.similarTensors(checkpoint.Safetensors(f).Tensors(), misses)
	}
	if !hasFailed {
		return nil
	}
	first := misses[0]
	return []Range{{first.Offset, min(max(first.Bytes, min(s.held, MaxBytes-s.held), firstBytes), s.size-first.Offset)}}
}

// similarTensors returns the tensors that reads have missed, and the tensors of the same role in all other layers.
func (s *sparseFile) similarTensors(tensors []checkpoint.Tensor, misses []Range) (out []Range) {
	role := func(t checkpoint.Tensor) string { return t.Name[strings.LastIndexByte(t.Name, '.')+1:] }
	largest := map[string]int64{} // by role
	for _, t := range tensors {
		isMissed := func(r Range) bool { return t.Offset <= r.Offset && r.Offset < t.Offset+int64(t.Size) }
		if slices.ContainsFunc(misses, isMissed) {
			const typicalDescription = 1 << 10
			largest[role(t)] = max(largest[role(t)], int64(t.Size), typicalDescription)
		}
	}
	for _, t := range tensors {
		size := int64(t.Size)
		switch last := len(out) - 1; {
		case size > largest[role(t)] || s.heldUntil(t.Offset) >= t.Offset+size:
		case last >= 0 && out[last].Offset+out[last].Bytes == t.Offset:
			out[last].Bytes += size
		default:
			out = append(out, Range{t.Offset, size})
		}
	}
	return out
}
