// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package userdata

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// disk is a local folder whose files have checksums. It is safe for concurrent use.
type disk struct {
	root *os.Root
	sums blobcheck.Checksums
	log  *slog.Logger
	mu   sync.RWMutex // makes the change of a file and of its checksum one step for readers
}

// openDisk opens the user data of a folder store in dir, or else the cache of a bucket. The folder
// user stays as it was before the switch to a bucket.
func openDisk(dir string, isCache bool, log *slog.Logger) (*disk, error) {
	files, sums := filepath.Join(dir, "user"), filepath.Join(dir, blobcheck.ChecksumPrefix)
	if isCache {
		files, sums = filepath.Join(dir, "user-cache"), filepath.Join(dir, "user-cache-checksums")
	}
	blobs, err := blobstore.OpenFolder(sums)
	if err := errors.Join(err, os.MkdirAll(files, 0o700)); err != nil {
		return nil, err
	}
	root, err := os.OpenRoot(files)
	return &disk{root: root, sums: blobcheck.Checksums{Blobs: blobs}, log: log}, err
}

// open opens a file. The error matches blobstore.ErrDamaged if its content is wrong. isVerified is false
// for a file without a checksum, such as one that another program wrote.
func (d *disk) open(ctx context.Context, name string) (file *os.File, isVerified bool, err error) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if file, err = d.root.Open(name); err != nil {
		return nil, false, err
	}
	if isVerified, err = d.sums.Verify(ctx, name, file); err != nil {
		return nil, false, errors.Join(fmt.Errorf("%s: %w", file.Name(), err), file.Close())
	}
	return file, isVerified, nil
}

// draft is a complete file under a temporary name.
type draft struct {
	name, target string
	digest       []byte
}

// writeDraft writes the next content of a file durably. A zero time leaves the time of the write.
func (d *disk) writeDraft(name string, content io.Reader, modified time.Time) (draft, error) {
	if err := d.root.MkdirAll(path.Dir(name), 0o700); err != nil {
		return draft{}, err
	}
	next, hash := draft{name: path.Join(path.Dir(name), rand.Text()+".new"), target: name}, sha256.New()
	file, err := d.root.OpenFile(next.name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return draft{}, err
	}
	_, err = io.Copy(io.MultiWriter(file, hash), content)
	if err := errors.Join(err, file.Sync(), file.Close(), d.root.Chtimes(next.name, modified, modified)); err != nil {
		return draft{}, errors.Join(err, d.root.Remove(next.name))
	}
	next.digest = hash.Sum(nil)
	return next, nil
}

// commit replaces a file by its draft, or deletes the draft. If expected is not nil, the file is replaced
// only if it is still that one.
func (d *disk) commit(ctx context.Context, next draft, expected fs.FileInfo) error {
	ctx = context.WithoutCancel(ctx)
	d.mu.Lock()
	defer d.mu.Unlock()
	if current, err := d.root.Stat(next.target); expected != nil && (err != nil || !os.SameFile(current, expected) || !current.ModTime().Equal(expected.ModTime())) {
		return d.root.Remove(next.name)
	}
	d.forgetChecksum(ctx, next.target) // the old content may have the same modification time
	info, err := d.root.Stat(next.name)
	if err == nil {
		err = d.root.Rename(next.name, next.target)
	}
	if err != nil {
		return errors.Join(err, d.root.Remove(next.name))
	}
	if err := d.sums.Record(ctx, next.target, info.ModTime().UnixNano(), next.digest); err != nil {
		d.log.Warn("cannot store the checksum of user data", "file", next.target, "error", err)
	}
	return nil
}

func (d *disk) forgetChecksum(ctx context.Context, name string) {
	if err := d.sums.Forget(context.WithoutCancel(ctx), name); err != nil {
		d.log.Warn("cannot delete the checksum of user data", "file", name, "error", err)
	}
}

// remove deletes a file or an empty folder.
func (d *disk) remove(ctx context.Context, name string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.root.Remove(name); err != nil {
		return err
	}
	d.forgetChecksum(ctx, name)
	return nil
}

// filesBelow returns the names of the files at or below name.
func (d *disk) filesBelow(name string) (files []string, err error) {
	err = fs.WalkDir(d.root.FS(), name, func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			files = append(files, name)
		}
		return err
	})
	return files, err
}

// rename moves a file or a folder, with the checksums of the given files in it.
func (d *disk) rename(ctx context.Context, from, to string, files []string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, name := range files {
		if err := d.sums.Copy(ctx, name, to+strings.TrimPrefix(name, from)); err != nil {
			return err
		}
	}
	if err := d.root.Rename(from, to); err != nil {
		return err
	}
	for _, name := range files {
		d.forgetChecksum(ctx, name)
	}
	return nil
}

// walk is fs.WalkDir, but logs and skips a subfolder that cannot be read.
func (d *disk) walk(dir string, visit func(name string, entry fs.DirEntry) error) error {
	return fs.WalkDir(d.root.FS(), dir, func(name string, entry fs.DirEntry, err error) error {
		switch {
		case name == dir:
			return err
		case err == nil:
			return visit(name, entry)
		case !errors.Is(err, fs.ErrNotExist):
			d.log.Warn("cannot list a folder of the user data", "folder", name, "error", err)
		}
		return nil
	})
}
