// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/store"
)

// noteEvery is how often it is noted how far a file is.
const noteEvery = time.Second

// RefusedError is of a file that trying again does not change.
type RefusedError struct{ why string }

func (e *RefusedError) Error() string { return e.why }

func refused(format string, args ...any) error { return &RefusedError{fmt.Sprintf(format, args...)} }

// Fetch has a model in dir when it returns nil; came says whether it was not there before.
// free is what a folder's disk has left; nil, or an error: not known.
func Fetch(ctx context.Context, dir string, m Model, free func(dir string) (int64, error)) (came bool, err error) {
	file := filepath.Join(dir, m.Name)
	if sumOf(file) == m.Digest && exists(file) && !exists(file+noteEnding) {
		return false, nil
	}
	lock, err := store.Lock(file + lockEnding)
	if errors.Is(err, fs.ErrPermission) {
		return false, fmt.Errorf("%w; let the user that this runs as (%d) write to %s", err, os.Getuid(), dir)
	}
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	f := &fetching{file: file, model: m, free: free, note: Note{From: shown(m.URL)}}
	came, err = f.run(ctx)
	if err != nil && ctx.Err() == nil {
		f.note.Problem = err.Error()
		return came, errors.Join(err, f.note.write(file))
	}
	return came, err
}

type fetching struct {
	file  string
	model Model
	free  func(dir string) (int64, error)
	note  Note
	noted time.Time
	began time.Time // of what comes now
	first int64     // bytes that were there then
}

func (f *fetching) run(ctx context.Context) (came bool, err error) {
	if exists(f.file) {
		got, err := f.there(ctx)
		switch {
		case err != nil:
			return false, err
		case got == f.model.Digest:
			return false, f.settle()
		case sumOf(f.file) == "": // otherwise it is of an earlier list
			return false, refused("%s already exists with %s, and the list says %s: correct the digest, or remove the file", f.file, got, f.model.Digest)
		}
	}
	if err := f.note.write(f.file); err != nil {
		return false, err
	}
	if err := f.bring(ctx); err != nil {
		return false, err
	}
	if err := wholefile.Rename(f.file+partEnding, f.file); err != nil {
		return false, err
	}
	return true, f.settle()
}

// there is the digest of the file that has the name already. It is noted, so that the file is
// not read at each try.
func (f *fetching) there(ctx context.Context) (string, error) {
	stamp, err := checkpoint.StampOf(f.file)
	if err != nil {
		return "", err
	}
	if n, _, ok := Noted(f.file + noteEnding); ok && stamp.Equal(n.There.Stamp) {
		f.note.There = n.There
		return n.There.Digest, nil
	}
	got, err := digest(ctx, f.file)
	if err == nil {
		f.note.There = There{stamp, got}
	}
	return got, err
}

// settle notes that the file is what it should be.
func (f *fetching) settle() error {
	line := strings.TrimPrefix(f.model.Digest, "sha256:") + "  " + f.model.Name + "\n"
	err := wholefile.Bytes(f.file+sumEnding, wholefile.Private, []byte(line))
	if err == nil {
		if err = os.Remove(f.file + noteEnding); errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
	}
	return err
}

// bring fills the part, from where it ends, and compares it.
func (f *fetching) bring(ctx context.Context) (err error) {
	part, err := os.OpenFile(f.file+partEnding, os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, part.Close()) }()
	info, err := part.Stat()
	if err != nil {
		return err
	}
	f.note.Bytes = info.Size()
	sum := sha256.New()
	if f.note.Bytes > 0 {
		// Check that the source responds before hashing the partial file, which may have tens of GB. A
		// source would time out during that read, so the rest needs a new request.
		in, err := f.ask(ctx)
		if err != nil {
			return err
		}
		_ = in.Close() // nothing of it was wanted
		if f.note.Bytes, err = io.Copy(sum, reader(ctx, part)); err != nil {
			return err
		}
		if named(sum) == f.model.Digest {
			return part.Sync()
		}
	}
	in, err := f.ask(ctx)
	if err != nil {
		return err
	}
	defer in.Close()             //nolint:errcheck // was only read
	if in.from != f.note.Bytes { // the server gives all of it or nothing
		if err := errors.Join(part.Truncate(0), seek(part)); err != nil {
			return err
		}
		sum.Reset()
		f.note.Bytes = 0
	}
	f.note.Total, f.began, f.first = in.total, time.Now(), f.note.Bytes
	if _, err := io.Copy(io.MultiWriter(part, sum, f), in); err != nil {
		return fmt.Errorf("%s was interrupted after %d bytes and will resume: %w", f.note.From, f.note.Bytes, err)
	}
	if f.note.Total > 0 && f.note.Bytes < f.note.Total {
		return fmt.Errorf("%s was interrupted after %d of %d bytes and will resume", f.note.From, f.note.Bytes, f.note.Total)
	}
	got := named(sum)
	if got != f.model.Digest && f.first > 0 {
		return errors.Join(fmt.Errorf("%s has a different %s than when the download began: it starts again", f.note.From, f.model.Name), part.Truncate(0))
	}
	if got != f.model.Digest {
		return errors.Join(refused("%s gives a %s with %s, and the list says %s: correct the digest or the URL", f.note.From, f.model.Name, got, f.model.Digest), part.Truncate(0))
	}
	return part.Sync()
}

// ask opens the source where the part ends, if there is room for the rest.
func (f *fetching) ask(ctx context.Context) (*source, error) {
	in, err := downloader{client: downloadClient()}.open(ctx, f.model, f.note.Bytes)
	if err != nil {
		return nil, err
	}
	if err := f.room(in.total); err != nil {
		_ = in.Close() // nothing of it was wanted
		return nil, err
	}
	return in, nil
}

func seek(f *os.File) error {
	_, err := f.Seek(0, io.SeekStart)
	return err
}

// Write counts what came.
func (f *fetching) Write(p []byte) (int, error) {
	f.note.Bytes += int64(len(p))
	if time.Since(f.noted) < noteEvery {
		return len(p), nil
	}
	f.noted = time.Now()
	if came := f.note.Bytes - f.first; f.note.Total > 0 {
		f.note.Left = time.Duration(float64(time.Since(f.began)) / float64(came) * float64(f.note.Total-f.note.Bytes))
	}
	if err := f.room(f.note.Total); err != nil { // others write to the disk, too
		return len(p), err
	}
	return len(p), f.note.write(f.file)
}

func named(sum hash.Hash) string { return "sha256:" + hex.EncodeToString(sum.Sum(nil)) }

// digest reads a whole file.
func digest(ctx context.Context, path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close() //nolint:errcheck // was only read
	sum := sha256.New()
	_, err = io.Copy(sum, reader(ctx, f))
	return named(sum), err
}

// sumOf is what a file was compared with when it came; empty: it did not come by a list.
func sumOf(file string) string {
	text, err := os.ReadFile(file + sumEnding)
	if sum, _, ok := strings.Cut(string(text), " "); err == nil && ok {
		return "sha256:" + sum
	}
	return ""
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// reader ends with ctx: reading a large file takes minutes.
func reader(ctx context.Context, r io.Reader) io.Reader {
	return readFunc(func(p []byte) (int, error) {
		if ctx.Err() != nil {
			return 0, context.Cause(ctx)
		}
		return r.Read(p)
	})
}

type readFunc func([]byte) (int, error)

func (f readFunc) Read(p []byte) (int, error) { return f(p) }
