// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/model/tensor"
)

// OutFile is an output file whose disk space is reserved in advance, so that a full disk or a
// read-only folder is reported before the work starts. An existing file is unchanged until Commit.
type OutFile struct {
	Path string
	temp *os.File
}

// ReserveFile reserves size bytes in a temporary file beside path, with mode less the umask. If ctx
// ends, it leaves no file.
func ReserveFile(ctx context.Context, path string, size int, mode os.FileMode) (_ *OutFile, err error) {
	fail := func(err error) error {
		if inner, ok := errors.AsType[*fs.PathError](err); ok { // it names the temporary file
			err = inner.Err
		}
		return fmt.Errorf("write %s: %w; free some space or choose another place", path, err)
	}
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return nil, fail(errors.New("not a regular file"))
	}
	if free, err := examine.Free(filepath.Dir(path)); err == nil && free < int64(size) {
		return nil, fail(fmt.Errorf("it needs up to %v, and the disk has %v free", tensor.Bytes(size), tensor.Bytes(free)))
	}
	name := filepath.Join(filepath.Dir(path), fmt.Sprintf(".%s.%d.part", filepath.Base(path), os.Getpid()))
	f, err := os.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, mode)
	if err != nil {
		return nil, fail(err)
	}
	o := &OutFile{Path: path, temp: f}
	// Write zeros, because a sparse file reserves no disk space.
	zeros := make([]byte, min(size, 1<<20))
	for left := size; left > 0 && err == nil; left -= len(zeros) {
		if ctx.Err() != nil {
			o.Abort()
			return nil, context.Cause(ctx)
		}
		_, err = f.Write(zeros[:min(left, len(zeros))])
	}
	if err == nil {
		err = f.Sync()
	}
	if err != nil {
		o.Abort()
		return nil, fail(err)
	}
	return o, nil
}

// Commit writes the content and renames the file to its final path.
func (o *OutFile) Commit(content []byte) error {
	_, err := o.temp.WriteAt(content, 0)
	if err == nil {
		err = o.temp.Truncate(int64(len(content)))
	}
	if err == nil {
		err = o.temp.Sync()
	}
	err = errors.Join(err, o.temp.Close())
	if err == nil {
		err = wholefile.Rename(o.temp.Name(), o.Path)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", o.Path, errors.Join(err, os.Remove(o.temp.Name())))
	}
	o.temp = nil
	return nil
}

// Abort removes the temporary file. It does nothing after Commit or on nil.
func (o *OutFile) Abort() {
	if o == nil || o.temp == nil {
		return
	}
	_ = o.temp.Close()
	_ = os.Remove(o.temp.Name()) // an empty file with a dot before its name
	o.temp = nil
}

// FileExists reports whether path exists.
func FileExists(path string) bool {
	_, err := os.Stat(path)
	return !errors.Is(err, fs.ErrNotExist)
}
