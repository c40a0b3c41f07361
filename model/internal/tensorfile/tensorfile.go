// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package tensorfile reads tensors by position from a file whose header has been parsed.
//
// Packages gguf and safetensors import it, and each embeds a [Reader] in its File type.
// It knows no file format.
package tensorfile

import (
	"errors"
	"fmt"
	"io"

	"github.com/distorch/distorch/model/source"
	"github.com/distorch/distorch/model/tensor"
)

// entry has the fields of each format's Tensor type.
type entry = struct {
	Name   string
	DType  tensor.DType
	Shape  tensor.Shape
	Offset int64
	Size   tensor.Bytes
}

// Reader finds and reads the tensors of one file.
type Reader[T ~entry] struct {
	src     source.Source
	read    func(dst []byte, at int64) error
	closer  io.Closer // nil if the caller owns src
	path    string
	tensors []T
	byName  map[string]int
}

// New returns a reader of tensors, which are sorted by offset. read fills dst from an offset of src.
// The reader closes closer, unless that is nil.
func New[T ~entry](path string, src source.Source, closer io.Closer, read func(dst []byte, at int64) error, tensors []T) Reader[T] {
	r := Reader[T]{src, read, closer, path, tensors, make(map[string]int, len(tensors))}
	for i, t := range tensors {
		r.byName[entry(t).Name] = i
	}
	return r
}

// Parser reads and checks the header of src, and returns a format's File. Its arguments are those of New.
type Parser[F any] func(path string, src source.Source, closer io.Closer) (*F, error)

// Open opens and parses the file at path. format names the file's format in errors.
func Open[F any](format, path string, parse Parser[F]) (*F, error) {
	src, err := source.Open(path)
	if err != nil {
		return nil, fmt.Errorf("open %s file: %w", format, err)
	}
	return From(path, src, parse)
}

// From parses an open file. The result owns src. If parsing fails, From closes src.
func From[F any](path string, src source.Opened, parse Parser[F]) (*F, error) {
	f, err := parse(path, src, src)
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", path, errors.Join(err, src.Close()))
	}
	return f, nil
}

// Close closes the file that Open opened.
func (r *Reader[T]) Close() error {
	if r.closer == nil {
		return nil
	}
	return r.closer.Close()
}

// Path returns the path that was given to Open. It is empty after Parse.
func (r *Reader[T]) Path() string { return r.path }

// Size returns the length of the whole file.
func (r *Reader[T]) Size() tensor.Bytes { return tensor.Bytes(r.src.Size()) }

// Tensors returns the entries sorted by offset. The caller must not modify the slice.
func (r *Reader[T]) Tensors() []T { return r.tensors }

// Lookup returns the entry of that name.
func (r *Reader[T]) Lookup(name string) (t T, ok bool) {
	if i, ok := r.byName[name]; ok {
		return r.tensors[i], true
	}
	return t, false
}

// ReadAt fills dst with the bytes of t that begin at offset within it.
func (r *Reader[T]) ReadAt(dst []byte, t T, offset int64) error {
	e := entry(t)
	if offset < 0 || offset > int64(e.Size) || int64(len(dst)) > int64(e.Size)-offset {
		return fmt.Errorf("read tensor %q: bytes %d to %d lie outside its %d", e.Name, offset, offset+int64(len(dst)), int64(e.Size))
	}
	if err := r.read(dst, e.Offset+offset); err != nil {
		return fmt.Errorf("read tensor %q: %w", e.Name, err)
	}
	return nil
}

// QuickID returns [source.QuickID] of a file whose header has the given length in bytes.
func QuickID[T ~entry](r *Reader[T], label string, header int64) (string, error) {
	extents := make([]source.Extent, len(r.tensors))
	for i, t := range r.tensors {
		extents[i] = source.Extent{Offset: entry(t).Offset, Size: int64(entry(t).Size)}
	}
	return source.QuickID(label, header, r.src.Size(), extents, r.read)
}

// ReadFull fills dst from the offset at. If the file has shrunk, it returns the error that truncated makes.
func ReadFull(src source.Source, dst []byte, at int64, truncated func(detail string) error) error {
	n, err := src.ReadAt(dst, at)
	switch {
	case n == len(dst):
		return nil
	case err == nil || errors.Is(err, io.EOF):
		return truncated(fmt.Sprintf("%d bytes at %d, %d wanted", n, at, len(dst)))
	}
	return fmt.Errorf("read %d bytes at %d: %w", len(dst), at, err)
}
