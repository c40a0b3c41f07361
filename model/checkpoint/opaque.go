// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package checkpoint

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/model/gguf"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/source"
	"github.com/distorch/distorch/model/tensor"
)

// An opaque id covers the size of a file, and opaqueSamples evenly spaced ranges of opaqueSampleBytes.
const (
	opaqueSamples     = 64
	opaqueSampleBytes = 16 << 10
)

// OpenBytes is Open for a caller that only hashes or copies a checkpoint. It also accepts a safetensors or GGUF file
// of one part whose header has a tensor type that this build does not read. That File has no tensors.
func OpenBytes(path string) (File, error) {
	return OpenBytesFrom(path, func(path string) (source.Opened, error) { return source.Open(path) })
}

// OpenBytesFrom is OpenBytes of a checkpoint whose bytes open returns.
func OpenBytesFrom(path string, open Opener) (File, error) {
	f, err := OpenFrom(path, open)
	if !hasUnknownType(err) || len(Parts(path)) != 1 {
		return f, err
	}
	src, err := open(path)
	if err != nil {
		return nil, fmt.Errorf("open checkpoint: %w", err)
	}
	return &file{open: open, parts: []part{{format: opaqueFormat{src, path}}}}, nil
}

func hasUnknownType(err error) bool {
	if e, ok := errors.AsType[*safetensors.FormatError](err); ok {
		return e.Reason == safetensors.DTypeUnknown && errors.Is(e, ErrUnsupported)
	}
	e, ok := errors.AsType[*gguf.FormatError](err)
	return ok && e.Reason == gguf.TypeUnsupported
}

// OpaqueID identifies a file of one part without interpreting it. It never equals a QuickID of a readable file, so a
// build that learns the file's format announces it under another id.
func OpaqueID(f File) (string, error) {
	return sampleBytes(int64(f.Size()), func(dst []byte, offset int64) error { return f.ReadPart(dst, 0, offset) })
}

func sampleBytes(size int64, read func(dst []byte, offset int64) error) (string, error) {
	h := blake3.New()
	_, _ = h.Write(binary.LittleEndian.AppendUint64([]byte("distorch opaque id 1"), uint64(size))) // It cannot fail.
	sample := make([]byte, min(size, opaqueSampleBytes))
	last := size - int64(len(sample))
	count := min(opaqueSamples, last/opaqueSampleBytes+2)
	for i := range count {
		if err := read(sample, last*i/(count-1)); err != nil {
			return "", err
		}
		_, _ = h.Write(sample)
	}
	return hex.EncodeToString(h.Sum(nil)), nil
}

// opaqueFormat is a file whose tensors are unknown.
type opaqueFormat struct {
	source.Opened
	path string
}

func (o opaqueFormat) Path() string { return o.path }

func (o opaqueFormat) Size() tensor.Bytes { return tensor.Bytes(o.Opened.Size()) }

func (o opaqueFormat) Metadata() map[string]string { return nil }

func (o opaqueFormat) QuickID() (string, error) { return sampleBytes(o.Opened.Size(), o.ReadRange) }

func (o opaqueFormat) ReadRange(dst []byte, offset int64) error {
	if n, err := o.ReadAt(dst, offset); n < len(dst) {
		return fmt.Errorf("read %s at %d: %w", o.path, offset, err)
	}
	return nil
}
