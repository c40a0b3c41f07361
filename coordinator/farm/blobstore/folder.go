// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/distorch/distorch/internal/base/diskspace"
	"github.com/distorch/distorch/internal/base/oserror"
)

// partialSuffix ends the name of a file that is being written.
const partialSuffix = ".distorch-part"

// abandonedAfter is the age at which a partial file counts as left behind by a crash.
const abandonedAfter = 10 * time.Minute

// folder is a Store in which a blob's key is its path below dir.
//
// Files are opened and renamed through os.Root, because Windows can then replace and delete open files.
type folder struct {
	dir       string
	readSpace spaceReader
	mu        sync.Mutex // keeps an empty subfolder from being removed before its first file is created
}

// OpenFolder returns the store in dir, and creates dir if necessary. One process at a time may write to it.
func OpenFolder(dir string) (Store, error) {
	f := &folder{dir: filepath.Clean(dir), readSpace: diskspace.Read}
	if err := makeDurableDir(f.dir); err != nil {
		return nil, f.explain(err)
	}
	return f, nil
}

func (f *folder) IsShared() bool { return false }

func (f *folder) String() string { return "folder " + f.dir }

func (f *folder) path(key string) string { return filepath.Join(f.dir, filepath.FromSlash(key)) }

func (f *folder) explain(err error) error {
	if err == nil || errors.Is(err, ErrFull) {
		return err
	}
	if IsDiskFull(err) {
		return fmt.Errorf("%w: free space on the disk of %s (data_dir), or lower comfy.storage: %w", ErrFull, f, err)
	}
	return fmt.Errorf("blob store in %s: %w", f, err)
}

// IsDiskFull reports whether err comes from a full disk, an exhausted disk quota or etcd's reserve.
func IsDiskFull(err error) bool {
	return errors.As(err, new(reserveError)) || oserror.Is(err, syscall.ENOSPC, syscall.EDQUOT)
}

func (f *folder) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if err := errors.Join(checkKey(key), ctx.Err()); err != nil {
		return err
	}
	guard := &reserveGuard{dir: f.dir, readSpace: f.readSpace, isOutcome: isOutcome(key, size)}
	if err := guard.check(size); err != nil {
		return f.explain(err)
	}
	temp := rand.Text() + partialSuffix
	parent, file, err := f.createPartial(filepath.Dir(f.path(key)), temp)
	if err != nil {
		return f.explain(err)
	}
	guard.w = file
	if _, err = copyContent(guard, r, size); err == nil {
		err = file.Sync()
	}
	if err = errors.Join(err, file.Close(), ctx.Err()); err == nil {
		err = parent.Rename(temp, path.Base(key))
	}
	if err != nil {
		err = errors.Join(err, parent.Remove(temp), parent.Close())
		f.removeEmptyParents(key)
		return f.explain(err)
	}
	return f.explain(errors.Join(syncDir(parent.Name()), parent.Close()))
}

// createPartial creates the folder dir and a new file in it.
func (f *folder) createPartial(dir, name string) (*os.Root, *os.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := makeDurableDir(dir); err != nil {
		return nil, nil, err
	}
	parent, err := os.OpenRoot(dir)
	if err != nil {
		return nil, nil, err
	}
	file, err := parent.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil, nil, errors.Join(err, parent.Close())
	}
	return parent, file, nil
}

// makeDurableDir creates dir and its parents, and flushes each new directory entry.
func makeDurableDir(dir string) error {
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) || filepath.Dir(dir) == dir {
		return err
	}
	if err := makeDurableDir(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return syncDir(filepath.Dir(dir))
}

// syncDir flushes the entries of a directory, on the systems and file systems that can.
func syncDir(dir string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	d, err := os.Open(dir)
	if errors.Is(err, fs.ErrNotExist) { // a concurrent Delete has emptied it
		return nil
	}
	if err != nil {
		return err
	}
	defer d.Close()
	if err := d.Sync(); !errors.Is(err, syscall.EINVAL) && !errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

func isMissing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

func (f *folder) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if err := errors.Join(checkKey(key), ctx.Err()); err != nil {
		return nil, err
	}
	var file *os.File
	info, err := os.Lstat(f.path(key))
	if err == nil && info.Mode().IsRegular() {
		if file, err = os.OpenInRoot(filepath.Split(f.path(key))); err == nil {
			return file, nil
		}
	}
	if err == nil || isMissing(err) {
		return nil, fmt.Errorf("%s in %s: %w", key, f, ErrNotFound)
	}
	return nil, f.explain(err)
}

func (f *folder) Delete(ctx context.Context, key string) error {
	if err := errors.Join(checkKey(key), ctx.Err()); err != nil {
		return err
	}
	if info, err := os.Lstat(f.path(key)); err == nil && !info.Mode().IsRegular() {
		return nil
	}
	if err := os.Remove(f.path(key)); err != nil && !isMissing(err) {
		return f.explain(err)
	}
	f.removeEmptyParents(key)
	return nil
}

// removeEmptyParents removes the empty folders above key, except the top one.
func (f *folder) removeEmptyParents(key string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for dir := path.Dir(key); strings.Contains(dir, "/"); dir = path.Dir(dir) {
		if info, err := os.Lstat(f.path(dir)); err != nil || !info.IsDir() || os.Remove(f.path(dir)) != nil {
			return
		}
	}
}

// List also removes the partial files that an earlier process left behind.
func (f *folder) List(ctx context.Context, prefix string, fn func(Info) error) error {
	top, err := prefixFolder(prefix)
	if err != nil {
		return err
	}
	entries, err := os.ReadDir(f.path(top))
	if err != nil && !isMissing(err) {
		return f.explain(err)
	}
	l := &listing{folder: f, prefix: prefix, fn: fn, readDir: os.ReadDir}
	return l.run(ctx, top, entries)
}

// listing is one call of List.
type listing struct {
	*folder
	prefix     string
	fn         func(Info) error
	readDir    func(string) ([]fs.DirEntry, error)
	unreadable error // of the first subfolder that was skipped
}

func (l *listing) run(ctx context.Context, top string, entries []fs.DirEntry) error {
	if err := l.walk(ctx, top, entries); err != nil || l.unreadable == nil {
		return err
	}
	return fmt.Errorf("%w: %w", ErrIncomplete, l.explain(l.unreadable))
}

// walk lists the blobs at or below the entries of dir, which is empty or ends in a slash.
func (l *listing) walk(ctx context.Context, dir string, entries []fs.DirEntry) error {
	for _, entry := range entries {
		key := dir + entry.Name()
		switch {
		case ctx.Err() != nil:
		case strings.HasSuffix(key, partialSuffix):
			if info, err := entry.Info(); err == nil && time.Since(info.ModTime()) > abandonedAfter {
				_ = os.Remove(l.path(key)) //nolint:errcheck // the next listing tries again
			}
		case !strings.HasPrefix(key, l.prefix) || checkKey(key) != nil:
		case entry.IsDir():
			below, err := l.readDir(l.path(key))
			if !isMissing(err) {
				l.unreadable = cmp.Or(l.unreadable, err)
			}
			if err := l.walk(ctx, key+"/", below); err != nil {
				return err
			}
		case entry.Type().IsRegular():
			found := Info{Key: key, Modified: time.Unix(0, 0)} // a file with unreadable metadata fails when it is opened
			if info, err := entry.Info(); err == nil {
				found.Size, found.Modified = info.Size(), info.ModTime()
			} else if isMissing(err) {
				continue
			}
			if err := l.fn(found); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}
