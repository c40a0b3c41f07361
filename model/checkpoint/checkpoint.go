// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package checkpoint gives one view of a model's weights on disk: names, dtypes, shapes and byte ranges. It
// hides the file format (safetensors or GGUF) and the sharding over several files.
//
// The catalog, the stages, verify and the commands import it. It reads only headers and requested ranges, and
// never memory-maps a file. It must not import graphs, architectures or engines.
package checkpoint

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/model/gguf"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/source"
	"github.com/distorch/distorch/model/tensor"
)

// File is an open checkpoint of any format. It is safe for concurrent reads.
type File interface {
	Path() string
	Size() tensor.Bytes // of all parts
	Tensors() []Tensor  // in file order
	Lookup(name string) (Tensor, bool)
	Metadata() map[string]string // only the values that are strings
	// ReadAt fills dst with the bytes of t that begin at offset within it.
	ReadAt(dst []byte, t Tensor, offset int64) error
	// ReadPart fills dst from a position within a part of the file.
	ReadPart(dst []byte, part int, offset int64) error
	QuickID() (string, error)
	// Reopen opens the checkpoint again. Its files may have changed in the meantime.
	Reopen() (File, error)
	Close() error
}

// Opener opens one of a checkpoint's files by its path.
type Opener func(path string) (source.Opened, error)

// Tensor is an entry of a checkpoint. Shape is row-major, outermost first.
type Tensor struct {
	Name   string
	DType  tensor.DType
	Shape  tensor.Shape
	Part   int   // index of its file in a split checkpoint, or 0
	Offset int64 // of its first byte within the part
	Size   tensor.Bytes
	quantised.Form
}

// ErrUnsupported matches the error for a valid file with a version, byte order or type that this build does not
// read.
var ErrUnsupported = source.ErrUnsupported

// Open opens a checkpoint, and detects its format from the first bytes. For a split checkpoint, path must be the
// first part, such as NAME-00001-of-00003.gguf. All parts are opened, and the error names a missing one. Quantised
// safetensors weights appear as single tensors with their own dtypes. The caller must close the File.
func Open(path string) (File, error) {
	return OpenFrom(path, func(path string) (source.Opened, error) { return source.Open(path) })
}

// OpenFrom is like Open, but opens the files with open.
func OpenFrom(path string, open Opener) (File, error) {
	name, err := splitName(path)
	if err != nil {
		return nil, err
	}
	c := &file{open: open, byName: map[string]int{}}
	for i := range name.parts {
		p, err := openPart(open, name.path(i), i, name.parts)
		if err == nil {
			err = c.add(p)
		}
		if err != nil {
			return nil, errors.Join(err, c.Close())
		}
	}
	f, err := showQuantised(c)
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return f, nil
}

// openPart opens part i of n.
func openPart(open Opener, path string, i, n int) (part, error) {
	src, err := open(path)
	switch {
	case errors.Is(err, os.ErrNotExist) && n > 1:
		return part{}, fmt.Errorf("open checkpoint: part %d of %d is missing: put %s beside the others", i+1, n, path)
	case err != nil:
		return part{}, fmt.Errorf("open checkpoint: %w", err)
	}
	is, err := isGGUF(path, src)
	if err != nil {
		return part{}, fmt.Errorf("open checkpoint: %w", errors.Join(err, src.Close()))
	}
	if !is {
		f, err := safetensors.From(path, src)
		if err != nil {
			return part{}, err
		}
		return ofSafetensors(f), nil
	}
	f, err := gguf.From(path, src)
	if err != nil {
		return part{}, err
	}
	if no, count := f.Split(); (no != i || count != n) && (count > 1 || n > 1) {
		err := fmt.Errorf("open %s: its header says part %d of %d, its name part %d of %d; restore the file's original name", path, no+1, count, i+1, n)
		return part{}, errors.Join(err, f.Close())
	}
	return ofGGUF(f), nil
}

// isGGUF reports whether a file has the GGUF magic, or has a .gguf name and does not begin like a safetensors
// file. All other files go to the safetensors reader, because that format has no magic.
func isGGUF(path string, src source.Source) (bool, error) {
	var begin [9]byte                                                             // a safetensors file's header length, and its first character
	if _, err := src.ReadAt(begin[:], 0); err != nil && !errors.Is(err, io.EOF) { // the format's reader reports a short file
		return false, err // the error already names the file
	}
	if string(begin[:4]) == "GGUF" {
		return true, nil
	}
	renamed := begin[4]|begin[5]|begin[6]|begin[7] == 0 && begin[8] == '{'
	return strings.EqualFold(filepath.Ext(path), ".gguf") && !renamed, nil
}

// format is an open file of one format.
type format interface {
	Path() string
	Size() tensor.Bytes
	Metadata() map[string]string
	ReadRange(dst []byte, offset int64) error
	QuickID() (string, error)
	Close() error
}

// part is a file and its tensors.
type part struct {
	format
	tensors []Tensor
}

func ofSafetensors(f *safetensors.File) part {
	p := part{format: f}
	for _, t := range f.Tensors() {
		p.tensors = append(p.tensors, Tensor{Name: t.Name, DType: t.DType, Shape: t.Shape, Offset: t.Offset, Size: t.Size})
	}
	return p
}

func ofGGUF(f *gguf.File) part {
	p := part{format: f}
	for _, t := range f.Tensors() {
		p.tensors = append(p.tensors, Tensor{Name: t.Name, DType: t.DType, Shape: t.Shape, Offset: t.Offset, Size: t.Size})
	}
	unfoldKernels(p.tensors)
	return p
}

// Safetensors wraps an open safetensors file as a File, which takes ownership of it.
func Safetensors(f *safetensors.File) File {
	c := &file{byName: map[string]int{}}
	_ = c.add(ofSafetensors(f)) // a single file has no duplicate names
	return c
}

// file is a checkpoint of one or more parts.
type file struct {
	open    Opener // nil if Safetensors created it
	parts   []part
	tensors []Tensor
	byName  map[string]int
}

// add appends the next part. It takes ownership of the part even if it fails.
func (c *file) add(p part) error {
	i := len(c.parts)
	c.parts = append(c.parts, p)
	for _, t := range p.tensors {
		if first, twice := c.byName[t.Name]; twice {
			return fmt.Errorf("open %s: tensor %.200q is in %s as well; the parts belong to different checkpoints", p.Path(), t.Name, filepath.Base(c.parts[c.tensors[first].Part].Path()))
		}
		t.Part = i
		c.byName[t.Name] = len(c.tensors)
		c.tensors = append(c.tensors, t)
	}
	return nil
}

// Path returns the path of the first part.
func (c *file) Path() string { return c.parts[0].Path() }

func (c *file) Size() (n tensor.Bytes) {
	for _, p := range c.parts {
		n += p.Size()
	}
	return n
}

func (c *file) Tensors() []Tensor { return c.tensors }

func (c *file) Lookup(name string) (Tensor, bool) {
	i, ok := c.byName[name]
	if !ok {
		return Tensor{}, false
	}
	return c.tensors[i], true
}

// Metadata returns the metadata of all parts. For a duplicate key the first part wins, except that the
// descriptions of quantised layers are merged.
func (c *file) Metadata() map[string]string {
	out := map[string]string{}
	all := make([]map[string]string, len(c.parts))
	for i := range c.parts {
		all[i] = c.parts[i].Metadata()
	}
	for _, m := range slices.Backward(all) {
		maps.Copy(out, m)
	}
	quantised.Join(out, all)
	return out
}

func (c *file) ReadAt(dst []byte, t Tensor, offset int64) error {
	own, ok := c.Lookup(t.Name)
	if !ok {
		return fmt.Errorf("read tensor %q: %s has no such tensor", t.Name, c.Path())
	}
	if offset < 0 || offset > int64(own.Size) || int64(len(dst)) > int64(own.Size)-offset {
		return fmt.Errorf("read tensor %q: bytes %d to %d lie outside its %d", t.Name, offset, offset+int64(len(dst)), int64(own.Size))
	}
	if err := c.parts[own.Part].ReadRange(dst, own.Offset+offset); err != nil {
		return fmt.Errorf("read tensor %q: %w", t.Name, err)
	}
	return nil
}

func (c *file) ReadPart(dst []byte, part int, offset int64) error {
	if part < 0 || part >= len(c.parts) {
		return fmt.Errorf("read %s: of its %d parts number %d was asked for, from 0", c.Path(), len(c.parts), part)
	}
	return c.parts[part].ReadRange(dst, offset)
}

// QuickID returns the quick id of a single file, or the BLAKE3 hash of the ids of several parts.
func (c *file) QuickID() (string, error) {
	if len(c.parts) == 1 {
		return c.parts[0].QuickID()
	}
	h := blake3.New()
	var number [8]byte
	binary.LittleEndian.PutUint64(number[:], uint64(len(c.parts)))
	_, _ = h.WriteString("distorch quick id 1 parts") // writes to a hash never fail
	_, _ = h.Write(number[:])
	for _, p := range c.parts {
		id, err := p.QuickID()
		if err != nil {
			return "", err
		}
		_, _ = h.WriteString(id)
	}
	return hex.EncodeToString(h.Sum(nil)), nil
}

// Reopen opens the parts again by their paths. A checkpoint without a path is in memory and stays usable after
// Close, so it returns itself.
func (c *file) Reopen() (File, error) {
	switch {
	case c.open != nil:
		return OpenFrom(c.Path(), c.open)
	case c.Path() != "":
		return Open(c.Path())
	}
	return c, nil
}

func (c *file) Close() error {
	var errs []error
	for _, p := range c.parts {
		errs = append(errs, p.Close())
	}
	return errors.Join(errs...)
}
