// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package userdata

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

const (
	// prefetchTimeout limits the downloads at the start. The remaining files are downloaded when they are read.
	prefetchTimeout   = 2 * time.Second
	parallelDownloads = 16
)

// mirror keeps settings and user data in a shared blob store, so that they follow a change of dispatcher.
// Requests read a local copy, and write to the store first. Without a shared store, blobs is nil and the
// local folder is the only copy.
//
// Every blob has a local file, so listings and name conflicts include a blob that could not be downloaded.
// Such a file is empty and has no checksum. A copy without a checksum is never served or
// uploaded: it is downloaded first.
type mirror struct {
	*disk
	blobs blobstore.Store
}

// openMirror opens the local folder, and downloads the changes of other dispatchers. It fails if the store
// cannot be listed, but not for a single blob.
func openMirror(ctx context.Context, cfg Config) (m mirror, err error) {
	if cfg.Blobs != nil && cfg.Blobs.IsShared() {
		m.blobs = cfg.Blobs
	}
	if m.disk, err = openDisk(cfg.Dir, m.blobs != nil, cfg.Log); err != nil || m.blobs == nil {
		return m, err
	}
	missing, err := m.dropStaleCopies(ctx)
	if err != nil {
		return m, errors.Join(fmt.Errorf("download the user data: %w", err), m.root.Close())
	}
	m.prefetch(ctx, missing)
	return m, nil
}

// dropStaleCopies deletes the local files that differ from their blobs in size or modification time.
// It returns the blobs that have no local file, by name.
func (m mirror) dropStaleCopies(ctx context.Context) (map[string]blobstore.Info, error) {
	missing := map[string]blobstore.Info{}
	err := m.blobs.List(ctx, blobstore.UserPrefix, func(info blobstore.Info) error {
		missing[strings.TrimPrefix(info.Key, blobstore.UserPrefix)] = info
		return nil
	})
	if err != nil {
		return nil, err
	}
	var folders []string
	err = m.walk(".", func(name string, entry fs.DirEntry) error {
		if entry.IsDir() {
			folders = append(folders, name)
		} else if local, err := entry.Info(); err == nil && local.Size() == missing[name].Size && local.ModTime().Equal(missing[name].Modified) {
			delete(missing, name)
		} else {
			return m.remove(ctx, name)
		}
		return nil
	})
	for _, folder := range slices.Backward(folders) {
		_ = m.root.Remove(folder) // succeeds only for an empty folder, whose name a file may have now
	}
	return missing, err
}

// prefetch gives each blob an empty local file, and downloads as many as prefetchTimeout allows.
func (m mirror) prefetch(ctx context.Context, missing map[string]blobstore.Info) {
	ctx, cancel := context.WithTimeout(ctx, prefetchTimeout)
	defer cancel()
	var g errgroup.Group
	g.SetLimit(parallelDownloads)
	for name, info := range missing {
		g.Go(func() error {
			m.forgetChecksum(ctx, name)
			err := errors.Join(m.root.MkdirAll(path.Dir(name), 0o700), m.root.WriteFile(name, nil, 0o600), m.root.Chtimes(name, info.Modified, info.Modified))
			if err == nil && ctx.Err() == nil {
				err = m.download(ctx, name)
			}
			if err != nil {
				m.log.Warn("cannot download user data; it stays in the bucket, and each read tries again", "file", name, "error", err)
			}
			return nil
		})
	}
	_ = g.Wait() //nolint:errcheck // no function fails
}

// download replaces a local file by its blob, unless a request changes the file meanwhile.
func (m mirror) download(ctx context.Context, name string) error {
	local, err := m.root.Stat(name)
	if err != nil {
		return err
	}
	content, err := m.blobs.Get(ctx, blobstore.UserPrefix+name)
	if err != nil {
		return err
	}
	defer content.Close()
	next, err := m.writeDraft(name, content, local.ModTime())
	if err != nil {
		return err
	}
	return m.commit(ctx, next, local)
}

// read opens a file after it has verified the content. It repairs a copy from the store. The error
// matches fs.ErrNotExist only if there is no such file.
func (m mirror) read(ctx context.Context, name string) (*os.File, error) {
	file, isVerified, err := m.open(ctx, name)
	if m.blobs == nil || isVerified || errors.Is(err, fs.ErrNotExist) {
		return file, err
	}
	if err == nil {
		_ = file.Close() // it was only read
	}
	if err := m.download(ctx, name); err != nil {
		return nil, err
	}
	file, _, err = m.open(ctx, name)
	return file, err
}

// write replaces a file atomically, first in the store.
func (m mirror) write(ctx context.Context, name string, content []byte) error {
	next, err := m.writeDraft(name, bytes.NewReader(content), time.Time{})
	if err != nil {
		return err
	}
	if m.blobs != nil {
		if err = m.checkRename(next.name, name); err == nil {
			err = blobstore.PutBytes(ctx, m.blobs, blobstore.UserPrefix+name, content)
		}
	}
	if err != nil {
		return errors.Join(err, m.root.Remove(next.name))
	}
	return m.commit(ctx, next, nil)
}

// checkRename refuses what the local rename would refuse, because a key cannot be both a blob and a folder.
func (m mirror) checkRename(from, to string) error {
	source, err := m.root.Stat(from)
	if err != nil {
		return err
	}
	if target, err := m.root.Stat(to); err == nil && (target.IsDir() || source.IsDir()) || strings.HasPrefix(to, from+"/") {
		return fmt.Errorf("cannot replace %s: %w", to, fs.ErrExist)
	}
	return nil
}

// deleteBlob removes the blob of one file.
func (m mirror) deleteBlob(ctx context.Context, name string) error {
	if m.blobs == nil {
		return nil
	}
	return m.blobs.Delete(ctx, blobstore.UserPrefix+name)
}

// move renames a file or folder in the store and locally. It copies first, so a failure loses no file.
func (m mirror) move(ctx context.Context, from, to string) error {
	if from == to {
		return nil
	}
	files, err := m.filesBelow(from)
	if err == nil {
		err = m.root.MkdirAll(path.Dir(to), 0o700)
	}
	if err == nil && m.blobs != nil {
		err = m.copyBlobs(ctx, from, to, files)
	}
	if err == nil {
		err = m.rename(ctx, from, to, files)
	}
	for i := 0; err == nil && i < len(files); i++ {
		err = m.deleteBlob(ctx, files[i])
	}
	return err
}

// copyBlobs stores the given files at or below from under their names below to. It stores none unless all are intact.
func (m mirror) copyBlobs(ctx context.Context, from, to string, files []string) error {
	if err := m.checkRename(from, to); err != nil {
		return err
	}
	for _, isUpload := range []bool{false, true} {
		for _, name := range files {
			file, err := m.read(ctx, name)
			if err != nil {
				return err
			}
			if isUpload {
				err = m.blobs.Put(ctx, blobstore.UserPrefix+to+strings.TrimPrefix(name, from), file, -1)
			}
			if err := errors.Join(err, file.Close()); err != nil {
				return err
			}
		}
	}
	return nil
}
