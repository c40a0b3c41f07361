// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gguf

import (
	"fmt"
	"io"

	"github.com/distorch/distorch/model/internal/tensorfile"
	"github.com/distorch/distorch/model/source"
)

// Source is bytes of a known size read by position.
type Source = source.Source

// File is a GGUF file whose header has been read and checked.
type File struct {
	reader
	src    Source
	header *header
}

// reader provides Close, Path, Size, Tensors, Lookup and ReadAt.
type reader = tensorfile.Reader[Tensor]

// Open reads and checks the header of the file at path. Close it after use.
// Errors of the format are *FormatError.
func Open(path string) (*File, error) { return tensorfile.Open("GGUF", path, parse) }

// From is Open of bytes that path is the name of. The File owns src, which is
// closed too when it cannot be used.
func From(path string, src source.Opened) (*File, error) { return tensorfile.From(path, src, parse) }

func parse(path string, src Source, closer io.Closer) (*File, error) {
	h, err := readHeader(src)
	if err != nil {
		return nil, err
	}
	read := func(dst []byte, at int64) error { return readFull(src, dst, at) }
	return &File{tensorfile.New(path, src, closer, read, h.tensors), src, h}, nil
}

// Version is 2 or 3.
func (f *File) Version() int { return int(f.header.version) }

// Values is all metadata by key: bool, uint8 to float64, string, slices of
// these, or []any for arrays of arrays. The map is the File's own.
func (f *File) Values() map[string]any { return f.header.values }

// Metadata is the metadata that is text.
func (f *File) Metadata() map[string]string {
	out := map[string]string{}
	for key, v := range f.header.values {
		if s, ok := v.(string); ok {
			out[key] = s
		}
	}
	return out
}

// Split is which part of how many this file is, from 0; 0 of 1 without the
// keys split.no and split.count.
func (f *File) Split() (part, parts int) {
	count, ok := integer(f.header.values[keySplitCount])
	if !ok || count < 2 {
		return 0, 1
	}
	no, _ := integer(f.header.values[keySplitNo])
	return int(no), int(count)
}

// ReadRange fills dst with the bytes of the file that begin at offset.
func (f *File) ReadRange(dst []byte, offset int64) error {
	if offset < 0 {
		return fmt.Errorf("read %d bytes at %d: negative offset", len(dst), offset)
	}
	return readFull(f.src, dst, offset)
}

// readFull fills dst from the offset at.
func readFull(src Source, dst []byte, at int64) error {
	return tensorfile.ReadFull(src, dst, at, func(detail string) error { return refuse(ChangedOnDisk, "", "%s", detail) })
}

// QuickID returns [source.QuickID] of the file.
func (f *File) QuickID() (string, error) {
	return tensorfile.QuickID(&f.reader, "distorch quick id 1 gguf", f.header.end)
}
