// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package blobs opens a coordinator's blob store from its configuration, and migrates the folder store to S3.
//
// Only the commands import it.
package blobs

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/internal/farm/blobstore"
)

// Folder is the folder of the data directory that holds the folder store. It also holds caches and a secret.
const Folder = "comfy"

// migratedMarker names the file that records that the folder's content is in a bucket.
const migratedMarker = "copied-to-s3"

// identityPrefix holds the id of the store's queue. Package farm hands that over, so it is not copied.
const identityPrefix = "queue/"

// QueuePrefixes returns the prefixes of the blobs that belong to the cluster's records. Bodies come
// early, because a running coordinator deletes them while a backup is written.
func QueuePrefixes() []string {
	return []string{identityPrefix, "bodies/", "history/", "batches/", "times/"}
}

// UserPrefixes returns the prefixes of the blobs that belong to the user, and so outlive the cluster.
func UserPrefixes() []string { return []string{"files/", blobstore.UserPrefix} }

// ClusterState returns the names in Folder that are invalid in any other cluster.
func ClusterState() []string {
	return append(QueuePrefixes(), "user-cache", "connection", migratedMarker)
}

// IsMigrated reports whether the store in dir has been replaced by a bucket.
func IsMigrated(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, migratedMarker))
	return err == nil
}

// Open returns the configured bucket, or else the store in dir, the data directory's Folder.
// In a bucket, the cluster's id names its subfolder, so that clusters never delete each other's blobs.
// Open does not contact the service.
func Open(cfg config.S3, dir, cluster string) (blobstore.Store, error) {
	if cfg.Bucket == "" {
		return blobstore.OpenFolder(dir)
	}
	return blobstore.OpenS3(blobstore.S3Config{
		Endpoint: cfg.Endpoint, Bucket: cfg.Bucket, Prefix: path.Join(cfg.Prefix, cluster), Region: cfg.Region,
		AccessKeyFile: cfg.AccessKeyFile, SecretKeyFile: cfg.SecretKeyFile, CAFile: cfg.CAFile,
		Timeout: cfg.Timeout, TempDir: filepath.Join(dir, "tmp"),
	})
}

// Migrate copies the folder store in dir to a shared store, once. It must succeed before this coordinator
// dispatches, and resumes after an error. It replaces no blob in the shared store and deletes no local file.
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
	for _, prefix := range append(UserPrefixes(), QueuePrefixes()...) {
		if prefix == identityPrefix {
			continue
		}
		missing, err := findMissing(ctx, from, to, prefix)
		if err == nil && len(missing) > 0 {
			log.Info("copying blobs to the bucket", "from", filepath.Join(dir, prefix), "to", to.String(), "files", len(missing))
			err = copyAll(ctx, from, to, missing)
		}
		if err != nil {
			return fmt.Errorf("copy %s to the bucket: %w", filepath.Join(dir, prefix), err)
		}
	}
	return wholefile.Bytes(marker, wholefile.Private, []byte(to.String()+"\n"))
}

// findMissing returns the blobs that only from has, oldest first, so that the copies keep their eviction order.
func findMissing(ctx context.Context, from, to blobstore.Store, prefix string) ([]blobstore.Info, error) {
	var local []blobstore.Info
	err := from.List(ctx, prefix, func(info blobstore.Info) error {
		local = append(local, info)
		return nil
	})
	if err != nil || len(local) == 0 {
		return nil, err
	}
	present := map[string]bool{}
	err = to.List(ctx, prefix, func(info blobstore.Info) error {
		present[info.Key] = true
		return nil
	})
	local = slices.DeleteFunc(local, func(info blobstore.Info) bool { return present[info.Key] })
	slices.SortFunc(local, func(a, b blobstore.Info) int { return a.Modified.Compare(b.Modified) })
	return local, err
}

func copyAll(ctx context.Context, from, to blobstore.Store, all []blobstore.Info) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(16)
	for _, info := range all {
		g.Go(func() error {
			content, err := from.Get(ctx, info.Key)
			if err != nil {
				return err
			}
			defer content.Close()
			if err := blobstore.Create(ctx, to, info.Key, content, info.Size); !errors.Is(err, blobstore.ErrExists) {
				return err
			}
			return nil
		})
	}
	return g.Wait()
}
