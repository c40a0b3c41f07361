// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobs

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/wholefile"
)

const parallelCopies = 16

// Migrate copies the folder store in dir to a shared store, once. It must succeed before this coordinator
// dispatches, and resumes after an error. It replaces no blob in the shared store and deletes no local file.
//
// It logs and skips a blob that is unreadable, or that the bucket refuses while it accepts others.
func Migrate(ctx context.Context, dir string, to blobstore.Store, log *slog.Logger) error {
	marker := filepath.Join(dir, migratedMarker)
	if !to.IsShared() { // the folder is in use again, so a later switch must copy it again
		return os.RemoveAll(marker)
	}
	if IsMigrated(dir) {
		return nil
	}
	from, err := blobstore.OpenFolder(dir)
	if err != nil {
		return err
	}
	m := &migration{from: from, to: to, log: log}
	// Records go first, because a file without its record would have no digest and no owner.
	for _, prefix := range slices.Concat([]string{blobcheck.RecordPrefix}, UserPrefixes(), QueuePrefixes()) {
		if prefix == identityPrefix {
			continue
		}
		missing, err := m.findMissing(ctx, prefix)
		if err == nil && len(missing) > 0 {
			log.Info("copying blobs to the bucket", "from", filepath.Join(dir, prefix), "to", to.String(), "files", len(missing))
			err = m.copyAll(ctx, missing)
		}
		if err != nil {
			return fmt.Errorf("copy %s to the bucket: %w", filepath.Join(dir, prefix), err)
		}
	}
	return wholefile.Bytes(marker, wholefile.Private, []byte(to.String()+"\n"))
}

// migration is one call of Migrate.
type migration struct {
	from, to blobstore.Store
	log      *slog.Logger
	skipped  sync.Map // the set of keys that stay in the folder
}

func (m *migration) isSkipped(key string) bool {
	_, ok := m.skipped.Load(key)
	return ok
}

// findMissing returns the blobs that only the folder has, oldest first, so that the copies keep their eviction order.
func (m *migration) findMissing(ctx context.Context, prefix string) ([]blobstore.Info, error) {
	var local []blobstore.Info
	err := blobstore.ListReadable(ctx, m.from, prefix, func(info blobstore.Info) error {
		if !strings.HasPrefix(info.Key, blobcheck.ChecksumPrefix) && !m.isSkipped(info.Key) { // a bucket has its own checksums
			local = append(local, info)
		}
		return nil
	}, func(err error) { m.log.Warn("cannot copy an unreadable folder to the bucket", "error", err) })
	if err != nil || len(local) == 0 {
		return nil, err
	}
	present := map[string]bool{}
	err = m.to.List(ctx, prefix, func(info blobstore.Info) error {
		present[info.Key] = true
		return nil
	})
	local = slices.DeleteFunc(local, func(info blobstore.Info) bool { return present[info.Key] })
	slices.SortFunc(local, func(a, b blobstore.Info) int { return a.Modified.Compare(b.Modified) })
	return local, err
}

func (m *migration) copyAll(ctx context.Context, all []blobstore.Info) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelCopies)
	for _, info := range all {
		g.Go(func() error {
			err := m.copyBlob(ctx, info)
			if err == nil || affectsAllBlobs(ctx, err) {
				return err
			}
			return m.skip(ctx, info.Key, err)
		})
	}
	return g.Wait()
}

func affectsAllBlobs(ctx context.Context, err error) bool {
	return blobstore.IsOutage(ctx, err) || errors.Is(err, blobstore.ErrFull) || blobstore.IsDiskFull(err)
}

// copyBlob verifies and copies one blob. A damaged blob keeps its digest, so the dispatcher refuses it as
// before. Damaged user data is not copied, because the bucket would give it a new checksum.
func (m *migration) copyBlob(ctx context.Context, info blobstore.Info) error {
	if name, isFile := blobcheck.FileName(info.Key); isFile && m.isSkipped(blobcheck.RecordPrefix+name) {
		return errors.New("its record was not copied")
	}
	err := blobcheck.Verify(ctx, m.from, info.Key)
	if errors.Is(err, blobstore.ErrDamaged) && !strings.HasPrefix(info.Key, blobstore.UserPrefix) {
		m.log.Warn("a blob is damaged, and stays unusable in the bucket", "error", err)
	} else if err != nil {
		return err
	}
	content, err := m.from.Get(ctx, info.Key)
	if err != nil {
		return err
	}
	defer content.Close()
	if err := blobstore.Create(ctx, m.to, info.Key, content, info.Size); !errors.Is(err, blobstore.ErrExists) {
		return err
	}
	return nil
}

// skip leaves a blob in the folder. An upload or a result gets a tombstone, so that its name is not used again.
func (m *migration) skip(ctx context.Context, key string, cause error) error {
	m.skipped.Store(key, nil)
	if name, isFile := blobcheck.FileName(key); isFile {
		err := blobstore.PutBytes(ctx, m.to, blobcheck.TombstonePrefix+name, nil)
		if err != nil && affectsAllBlobs(ctx, err) {
			return err
		}
		cause = errors.Join(cause, err)
	}
	m.log.Warn("cannot copy a blob to the bucket; it stays only in the folder", "blob", key, "folder", m.from.String(), "error", cause)
	return nil
}
