// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"archive/tar"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/blobs"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/transport/identity"
)

// Contents selects the blobs of a backup.
type Contents int

const (
	// StateOnly has no blobs. It suits a copy on the same disk.
	StateOnly Contents = iota
	// WithoutResults has all blobs of the folder store except generated images and videos.
	WithoutResults
	// WithResults has all blobs of the folder store.
	WithResults
)

const (
	blobPart = blobs.Folder + "/"
	// maxTombstones is the number of newest results that get a tombstone in any case. It matches the default history.
	maxTombstones = 10_000
)

func blobPrefixes() []string { return append(blobs.QueuePrefixes(), blobs.UserPrefixes()...) }

// describeBlobs records where the blobs of a data directory are, if it has any.
func (a *About) describeBlobs(dir identity.Dir) {
	folder := filepath.Join(dir.Path(), blobs.Folder)
	if a.BlobsInBucket = blobs.IsMigrated(folder); a.BlobsInBucket {
		return
	}
	if slices.ContainsFunc(blobPrefixes(), func(prefix string) bool { return exists(filepath.Join(folder, prefix)) }) {
		a.Blobs, a.Format = true, formatWithBlobs
	}
}

// addFolder adds the folder store of a data directory.
func addFolder(ctx context.Context, t *tar.Writer, dir identity.Dir, contents Contents, about *About, log *slog.Logger) error {
	store, err := blobstore.OpenFolder(filepath.Join(dir.Path(), blobs.Folder))
	if err != nil {
		return err
	}
	return blobArchiver{store, t, about, log}.addBlobs(ctx, contents)
}

// blobArchiver adds the blobs of a folder store to a backup, and reports what it found in about.
type blobArchiver struct {
	store blobstore.Store
	tar   *tar.Writer
	about *About
	log   *slog.Logger
}

// addBlobs adds the folder store. It must follow the snapshot, because a blob is written before the
// record that names it.
func (a blobArchiver) addBlobs(ctx context.Context, contents Contents) error {
	var omitted []blobstore.Info
	for _, prefix := range blobPrefixes() {
		err := blobstore.ListReadable(ctx, a.store, prefix, func(info blobstore.Info) error {
			if name, isFile := blobcheck.FileName(info.Key); contents == WithoutResults && isFile && blobcheck.IsResult(name) {
				omitted = append(omitted, info)
				a.about.OmittedResultBytes += info.Size
				return nil
			}
			if name, isRecord := strings.CutPrefix(info.Key, blobcheck.RecordPrefix); contents == WithoutResults && isRecord && blobcheck.IsResult(name) {
				return nil // the digests of the omitted results
			}
			return a.addVerified(ctx, info)
		}, a.reportUnreadable)
		if err != nil {
			return err
		}
	}
	slices.SortFunc(omitted, func(a, b blobstore.Info) int { return b.Modified.Compare(a.Modified) })
	for _, info := range needTombstones(omitted) {
		if err := a.addTombstone(info); err != nil {
			return err
		}
	}
	return nil
}

// addVerified adds a blob unless it is unreadable. A damaged blob is added with its digest, so that it is
// still refused after a restore, and its bytes are not lost.
//
// The blob is read twice, because a tar entry cannot be withdrawn after a read error in its middle.
func (a blobArchiver) addVerified(ctx context.Context, info blobstore.Info) error {
	switch err := blobcheck.Verify(ctx, a.store, info.Key); {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, blobstore.ErrDamaged):
		a.about.DamagedBlobs++
		a.log.Warn("a blob in the backup is damaged", "error", err)
	case err != nil && !errors.Is(err, blobstore.ErrNotFound):
		a.reportUnreadable(fmt.Errorf("%s: %w", info.Key, err))
		return a.addTombstone(info)
	}
	return addBlob(ctx, a.tar, a.store, info)
}

func (a blobArchiver) reportUnreadable(err error) {
	a.about.UnreadableBlobs++
	a.log.Warn("leaving unreadable data out of the backup", "error", err)
}

// addTombstone keeps the name of an omitted upload or result from being used again. It ignores other blobs.
func (a blobArchiver) addTombstone(info blobstore.Info) error {
	name, isFile := blobcheck.FileName(info.Key)
	if !isFile {
		return nil
	}
	return addBytes(a.tar, blobPart+blobcheck.TombstonePrefix+name, nil, info.Modified)
}

// numberedKey matches the key of a result with ComfyUI's counter. The first group names its series.
var numberedKey = regexp.MustCompile(`^(.*_)(\d{5})_?\.[^./]+$`)

// needTombstones returns the omitted results that need a tombstone. results must be sorted newest first.
// After the first maxTombstones, a numbered result needs none if its series has one with a higher number,
// because the pool continues a series after its highest number.
func needTombstones(results []blobstore.Info) (selected []blobstore.Info) {
	highest := map[string]string{}
	for i, info := range results {
		if m := numberedKey.FindStringSubmatch(info.Key); m != nil && !strings.Contains(info.Key, "/.escaped/") {
			if i >= maxTombstones && m[2] <= highest[m[1]] {
				continue
			}
			highest[m[1]] = max(highest[m[1]], m[2])
		}
		selected = append(selected, info)
	}
	return selected
}

func addBlob(ctx context.Context, t *tar.Writer, store blobstore.Store, info blobstore.Info) error {
	r, err := store.Get(ctx, info.Key)
	if errors.Is(err, blobstore.ErrNotFound) { // the running coordinator has deleted it
		return nil
	}
	if err != nil {
		return err
	}
	defer r.Close()
	size, err := r.Seek(0, io.SeekEnd) // the blob may have been replaced since the listing
	if err == nil {
		_, err = r.Seek(0, io.SeekStart)
	}
	if err == nil {
		err = t.WriteHeader(&tar.Header{Name: blobPart + info.Key, Mode: 0o600, Size: size, ModTime: info.Modified, Format: tar.FormatPAX})
	}
	if err == nil {
		_, err = io.Copy(t, r)
	}
	return err
}

// blobKey returns the key of an entry, and reports whether the entry is a blob.
func blobKey(h *tar.Header) (string, bool) {
	key, ok := strings.CutPrefix(h.Name, blobPart)
	return key, ok && h.Typeflag == tar.TypeReg && slices.ContainsFunc(blobPrefixes(), func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

// stageBlob unpacks one blob. The store refuses a key that would leave its folder.
func (s *Staged) stageBlob(ctx context.Context, key string, h *tar.Header, content io.Reader) error {
	folder := filepath.Join(s.Dir.Path(), blobs.Folder)
	store, err := blobstore.OpenFolder(folder)
	if err != nil {
		return err
	}
	if err := store.Put(ctx, key, content, h.Size); err != nil {
		return err
	}
	return os.Chtimes(filepath.Join(folder, key), h.ModTime, h.ModTime)
}

// staleState returns the paths in the data directory, besides etcd and the identities, that do not fit the backup.
// A backup of the same cluster without blobs, such as an automatic one, uses the blobs that are there.
func (s *Staged) staleState(to identity.Dir) (paths []string) {
	var inFolder []string
	if old, err := to.Cluster(); err != nil || old.ID != s.Cluster {
		paths, inFolder = []string{"history", periodicDir}, blobs.ClusterState()
		if err != nil && !errors.Is(err, identity.ErrNotJoined) { // a damaged identity may be this cluster's
			paths, inFolder = nil, nil
		}
	}
	if s.Blobs && inFolder == nil {
		inFolder = blobs.QueuePrefixes()
	}
	for _, name := range inFolder {
		paths = append(paths, filepath.Join(blobs.Folder, name))
	}
	return paths
}

// markRestored tells the pool that the staged store may lack names that were given out after the backup.
func (s *Staged) markRestored() error {
	folder := filepath.Join(s.Dir.Path(), blobs.Folder, filepath.FromSlash(blobcheck.TombstonePrefix), "output")
	if err := os.MkdirAll(folder, 0o700); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(folder, blobcheck.RestoredName), nil, 0o600)
}

// adoptBlobs moves the staged blobs into the data directory. Uploads, results and workflows that are there stay.
func (s *Staged) adoptBlobs(to identity.Dir) error {
	if !exists(filepath.Join(s.Dir.Path(), blobs.Folder)) {
		return nil
	}
	if !exists(filepath.Join(to.Path(), blobs.Folder, blobstore.FilesPrefix)) {
		if err := s.markRestored(); err != nil {
			return err
		}
	}
	return fs.WalkDir(os.DirFS(s.Dir.Path()), blobs.Folder, func(name string, entry fs.DirEntry, err error) error {
		target := filepath.Join(to.Path(), name)
		if err != nil || exists(target) {
			return err
		}
		if err := wholefile.Rename(filepath.Join(s.Dir.Path(), name), target); err != nil || !entry.IsDir() {
			return err
		}
		return fs.SkipDir
	})
}
