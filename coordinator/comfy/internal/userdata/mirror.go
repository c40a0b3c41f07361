// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package userdata

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/internal/farm/blobstore"
)

// userMirror keeps settings and user data in a shared blob store, so that they follow a change of dispatcher.
// Requests read a local copy, and write to the store first. Without a shared store, blobs is nil and the
// local folder is the only copy.
type userMirror struct{ blobs blobstore.Store }

func newUserMirror(blobs blobstore.Store) userMirror {
	if blobs == nil || !blobs.IsShared() {
		return userMirror{}
	}
	return userMirror{blobs}
}

// openUserData returns the local folder of the user data, after it has downloaded the changes of other dispatchers.
func openUserData(ctx context.Context, cfg Config) (*os.Root, error) {
	mirror, dir := newUserMirror(cfg.Blobs), filepath.Join(cfg.Dir, "user")
	if mirror.blobs != nil {
		dir += "-cache" // the folder user stays as it was before the switch to a bucket
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	root, err := os.OpenRoot(dir)
	if err != nil || mirror.blobs == nil {
		return root, err
	}
	if err := mirror.download(ctx, root); err != nil {
		return nil, errors.Join(fmt.Errorf("download the user data: %w", err), root.Close())
	}
	return root, nil
}

// download makes root a copy of the store. A file with the blob's size and modification time is current.
func (m userMirror) download(ctx context.Context, root *os.Root) error {
	missing := map[string]blobstore.Info{}
	err := m.blobs.List(ctx, blobstore.UserPrefix, func(info blobstore.Info) error {
		missing[strings.TrimPrefix(info.Key, blobstore.UserPrefix)] = info
		return nil
	})
	if err != nil {
		return err
	}
	var folders []string
	err = fs.WalkDir(root.FS(), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			folders = append(folders, name)
			return err
		}
		if local, err := entry.Info(); err == nil && local.Size() == missing[name].Size && local.ModTime().Equal(missing[name].Modified) {
			delete(missing, name)
			return nil
		}
		return root.Remove(name)
	})
	if err != nil {
		return err
	}
	for i := len(folders) - 1; i > 0; i-- {
		_ = root.Remove(folders[i]) // succeeds only for an empty folder, whose name a file may have now
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(16)
	for name, info := range missing {
		g.Go(func() error { return m.downloadFile(ctx, root, name, info) })
	}
	return g.Wait()
}

func (m userMirror) downloadFile(ctx context.Context, root *os.Root, name string, info blobstore.Info) error {
	content, err := m.blobs.Get(ctx, info.Key)
	if errors.Is(err, blobstore.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	defer content.Close()
	if err := root.MkdirAll(path.Dir(name), 0o700); err != nil {
		return err
	}
	file, err := root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(file, content)
	if err := errors.Join(err, file.Close()); err != nil {
		return err
	}
	return root.Chtimes(name, info.Modified, info.Modified)
}

// upload stores the local file or folder from under the name to. The caller renames it locally afterwards.
func (m userMirror) upload(ctx context.Context, root *os.Root, from, to string) error {
	if m.blobs == nil {
		return nil
	}
	// Refuse what the rename would refuse, because a key cannot be both a blob and a folder.
	source, err := root.Stat(from)
	if err != nil {
		return err
	}
	if target, err := root.Stat(to); err == nil && (target.IsDir() || source.IsDir()) || strings.HasPrefix(to, from+"/") {
		return fmt.Errorf("cannot replace %s: %w", to, fs.ErrExist)
	}
	return fs.WalkDir(root.FS(), from, func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		file, err := root.Open(name)
		if err != nil {
			return err
		}
		defer file.Close()
		return m.blobs.Put(ctx, blobstore.UserPrefix+to+strings.TrimPrefix(name, from), file, -1)
	})
}

// delete removes the blob of one file.
func (m userMirror) delete(ctx context.Context, name string) error {
	if m.blobs == nil {
		return nil
	}
	return m.blobs.Delete(ctx, blobstore.UserPrefix+name)
}

// move renames a file or folder in the store and in root. It copies first, so a failure loses no file.
func (m userMirror) move(ctx context.Context, root *os.Root, from, to string) error {
	if from == to {
		return nil
	}
	if err := root.MkdirAll(path.Dir(to), 0o700); err != nil {
		return err
	}
	if err := m.upload(ctx, root, from, to); err != nil {
		return err
	}
	if err := root.Rename(from, to); err != nil || m.blobs == nil {
		return err
	}
	return fs.WalkDir(root.FS(), to, func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		return m.delete(ctx, from+strings.TrimPrefix(name, to))
	})
}
