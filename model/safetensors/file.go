// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package safetensors

import (
	"fmt"
	"io"
	"maps"

	"github.com/distorch/distorch/model/internal/tensorfile"
	"github.com/distorch/distorch/model/source"
	"github.com/distorch/distorch/model/tensor"
)

// Source is bytes of a known size read by position.
type Source = source.Source

// File is a safetensors file whose header has been read and checked.
type File struct {
	reader
	src    Source
	header *header
}

// reader provides Close, Path, Size, Tensors, Lookup and ReadAt.
type reader = tensorfile.Reader[Tensor]

// Open reads and checks the header of the file at path. Close it after use.
// Errors of the format are *FormatError.
func Open(path string) (*File, error) { return tensorfile.Open("safetensors", path, parse) }

// From is Open of bytes that path is the name of. The File owns src, which is
// closed too when it cannot be used.
func From(path string, src source.Opened) (*File, error) { return tensorfile.From(path, src, parse) }

// Parse reads and checks the header of src, which must not change while the
// File is in use.
func Parse(src Source) (*File, error) { return parse("", src, nil) }

func parse(path string, src Source, closer io.Closer) (*File, error) {
	h, err := readHeader(src)
	if err != nil {
		return nil, err
	}
	read := func(dst []byte, at int64) error { return readFull(src, dst, at) }
	return &File{tensorfile.New(path, src, closer, read, h.tensors), src, h}, nil
}

// Metadata is a copy of __metadata__; nil where the file has none.
func (f *File) Metadata() map[string]string { return maps.Clone(f.header.metadata) }

// ReadRange fills dst from a position in the file.
func (f *File) ReadRange(dst []byte, offset int64) error {
	if offset < 0 || offset > f.src.Size() || int64(len(dst)) > f.src.Size()-offset {
		return fmt.Errorf("read bytes %d to %d: the file had %d", offset, offset+int64(len(dst)), f.src.Size())
	}
	return readFull(f.src, dst, offset)
}

// Read is the whole of a tensor in new memory.
func (f *File) Read(name string) ([]byte, Tensor, error) {
	t, ok := f.Lookup(name)
	if !ok {
		return nil, Tensor{}, fmt.Errorf("read tensor %q: the file has no such tensor", name)
	}
	raw := make([]byte, t.Size)
	return raw, t, f.ReadAt(raw, t, 0)
}

// Float32s is a tensor of any float dtype expanded to float32 (see
// tensor.ToF32), and its shape.
func (f *File) Float32s(name string) ([]float32, tensor.Shape, error) {
	raw, t, err := f.Read(name)
	if err != nil {
		return nil, nil, err
	}
	if !t.DType.Float() {
		return nil, nil, fmt.Errorf("read tensor %q: %v is not a float dtype", name, t.DType)
	}
	v := make([]float32, len(raw)/t.DType.Size())
	return v, t.Shape, tensor.ToF32(v, raw, t.DType)
}

// readFull fills dst from the offset at.
func readFull(src Source, dst []byte, at int64) error {
	return tensorfile.ReadFull(src, dst, at, func(detail string) error { return refuse(ChangedOnDisk, "", "%s", detail) })
}

// QuickID returns [source.QuickID] of the file.
func (f *File) QuickID() (string, error) {
	return tensorfile.QuickID(&f.reader, "distorch quick id 1", f.header.data)
}
