// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package source holds the checkpoint readers' shared code: random access to a file's bytes, and a quick
// content hash that identifies a file of tensors.
//
// The file format packages import it. It must not import any of them.
package source

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"

	"github.com/zeebo/blake3"
)

// Source is a sequence of bytes of known size with random access, such as a file or a *bytes.Reader.
type Source interface {
	io.ReaderAt
	Size() int64
}

// Opened is a Source that its user closes.
type Opened interface {
	Source
	io.Closer
}

// File is an open file as a Source.
type File struct {
	*os.File
	size int64
}

// Size returns the length that the file had when it was opened.
func (f File) Size() int64 { return f.size }

// Open opens a regular file.
func Open(path string) (File, error) {
	f, err := openRemovable(path)
	if err != nil {
		return File{}, err
	}
	info, err := f.Stat()
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%s is not a regular file", path)
	}
	if err != nil {
		return File{}, errors.Join(err, f.Close())
	}
	return File{f, info.Size()}, nil
}

// Extent is the location of a tensor's bytes.
type Extent struct{ Offset, Size int64 }

// quickPrefix is the number of bytes of each tensor that the quick id covers. Two fine-tunes can share a header,
// but not the beginning of every tensor.
const quickPrefix = 64 << 10

// QuickID identifies a file's content well enough to plan, and to load a node's own file. It is the hexadecimal
// BLAKE3 hash of the format's label, the header, the file's size, and the first 64 KiB of each tensor in the given
// order. It reads about 50 MB of a FLUX.1 checkpoint. read fills dst from an offset.
func QuickID(label string, header, size int64, tensors []Extent, read func(dst []byte, at int64) error) (string, error) {
	h := blake3.New()
	var number [8]byte
	add := func(b []byte) {
		binary.LittleEndian.PutUint64(number[:], uint64(len(b)))
		_, _ = h.Write(number[:]) // writes to a hash never fail
		_, _ = h.Write(b)
	}
	add([]byte(label))
	raw := make([]byte, header)
	if err := read(raw, 0); err != nil {
		return "", err
	}
	add(raw)
	binary.LittleEndian.PutUint64(number[:], uint64(size))
	_, _ = h.Write(number[:])
	buf := make([]byte, quickPrefix)
	for _, t := range tensors {
		part := buf[:min(t.Size, quickPrefix)]
		if err := read(part, t.Offset); err != nil {
			return "", err
		}
		add(part)
	}
	return hex.EncodeToString(h.Sum(nil)), nil
}

// openRemovable opens a file for reading, and lets others rename or delete it meanwhile. On Windows that needs
// FILE_SHARE_DELETE, which only os.Root passes. os.Root refuses a link to another folder, which os.Open follows.
func openRemovable(path string) (*os.File, error) {
	if runtime.GOOS == "windows" {
		if f, err := os.OpenInRoot(filepath.Dir(path), filepath.Base(path)); err == nil {
			return f, nil
		}
	}
	return os.Open(path)
}
