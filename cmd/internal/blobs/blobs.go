// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package blobs opens a coordinator's blob store from its configuration, and migrates the folder store to S3.
//
// Only the commands import it.
package blobs

import (
	"os"
	"path"
	"path/filepath"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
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
	return []string{identityPrefix, blobstore.BodyPrefix, blobstore.HistoryPrefix, blobstore.BatchPrefix, "times/", blobstore.WorkerPrefix}
}

// UserPrefixes returns the prefixes of the blobs that belong to the user, and so outlive the cluster.
func UserPrefixes() []string { return []string{blobstore.FilesPrefix, blobstore.UserPrefix} }

// ClusterState returns the names in Folder that are invalid in any other cluster.
func ClusterState() []string {
	return append(QueuePrefixes(), "user-cache", "user-cache-checksums", "connection", migratedMarker)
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
