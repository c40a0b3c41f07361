// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package blobcheck verifies the blobs of a folder store without the dispatcher that wrote them, for a
// backup or a copy to a bucket. It also keeps the checksums of user data.
//
// It reads the blobs of the packages pool, documents and batchstore, whose tests call Verify. A batch's
// definition has its digest in etcd, so only the dispatcher verifies it. Any package may import blobcheck.
package blobcheck

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

const (
	// RecordPrefix starts the keys of the records that hold the digest and the owner of each upload and result.
	RecordPrefix = blobstore.FilesPrefix + blobstore.RecordFolder
	// TombstonePrefix is where the pool records the names of files that are gone, so that it never reuses them.
	TombstonePrefix = blobstore.FilesPrefix + blobstore.TombstoneFolder
	// replacedPrefix starts the keys of the former contents of overwritten files. Each key ends in its digest.
	replacedPrefix = blobstore.FilesPrefix + "replaced/"
	// RestoredName is the name of an output whose tombstone marks a store that was rebuilt from a backup. Such
	// a store does not know the names that were given out after the backup.
	RestoredName = "distorch-restored"
)

// FileName returns the part of an upload's or a result's key that follows RecordPrefix and TombstonePrefix
// in the keys of its record and its tombstone. It reports false for any other key.
func FileName(key string) (string, bool) {
	name, hasPrefix := strings.CutPrefix(key, blobstore.FilesPrefix)
	return name, hasPrefix && (strings.HasPrefix(name, "input/") || IsResult(name))
}

// IsResult reports whether a name from FileName belongs to a result, which is an output or a temporary file.
func IsResult(name string) bool { return hasAnyPrefix(name, "output/", "temp/") }

func hasAnyPrefix(key string, prefixes ...string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

// Verify reads a whole blob and compares it with its digest, if it has one. The error matches
// blobstore.ErrDamaged if they differ. Any other error means that the blob or its record is unreadable.
//
// A copy of a damaged blob is still recognised as damaged if its record or checksum is copied too.
func Verify(ctx context.Context, s blobstore.Store, key string) error {
	err := verifyOnce(ctx, s, key)
	if errors.Is(err, blobstore.ErrDamaged) { // a running dispatcher may have replaced the blob between two reads
		err = verifyOnce(ctx, s, key)
	}
	if errors.Is(err, blobstore.ErrDamaged) {
		return fmt.Errorf("%s in %s: %w", key, s, err)
	}
	return err
}

func verifyOnce(ctx context.Context, s blobstore.Store, key string) error {
	blob, err := s.Get(ctx, key)
	if err != nil {
		return err
	}
	defer blob.Close()
	if file, ok := blob.(*os.File); ok && strings.HasPrefix(key, blobstore.UserPrefix) {
		_, err := Checksums{s, ChecksumPrefix}.Verify(ctx, strings.TrimPrefix(key, blobstore.UserPrefix), file)
		return err
	}
	if hasAnyPrefix(key, RecordPrefix, ChecksumPrefix, blobstore.BatchPrefix) {
		content, err := io.ReadAll(blob)
		if err == nil && !isIntact(key, content) {
			return blobstore.ErrDamaged
		}
		return err
	}
	digest, err := hashContent(blob)
	if err != nil {
		return err
	}
	wanted, err := findDigests(ctx, s, key)
	if err == nil && len(wanted) > 0 && !slices.Contains(wanted, digest) {
		return blobstore.ErrDamaged
	}
	return err
}

// isIntact verifies a small blob that contains its own checksum.
func isIntact(key string, content []byte) bool {
	if !strings.HasPrefix(key, blobstore.BatchPrefix) {
		_, isSealed := Unseal(content)
		return isSealed
	}
	if hasDigest, isMatch := CheckEmbeddedDigest(key, content); hasDigest {
		return isMatch
	}
	return path.Base(key) == "definition" || json.Valid(content) // A backup or a copy may precede the migration that adds digests.
}

// findDigests returns the digests that a blob may have, or none if it has no digest. There are two while
// an upload is overwritten.
func findDigests(ctx context.Context, s blobstore.Store, key string) ([]string, error) {
	if sum, err := hex.DecodeString(path.Base(key)); err == nil && len(sum) == sha256.Size && hasAnyPrefix(key, blobstore.BodyPrefix, blobstore.HistoryPrefix, replacedPrefix) {
		return []string{path.Base(key)}, nil
	}
	name, isFile := FileName(key)
	if !isFile {
		return nil, nil
	}
	blob, err := blobstore.GetBytes(ctx, s, RecordPrefix+name)
	if errors.Is(err, blobstore.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var record struct {
		Digest   string `json:"sha256"`
		Previous struct {
			Digest string `json:"sha256"`
		} `json:"previous"`
	}
	if text, isSealed := Unseal(blob); !isSealed || json.Unmarshal(text, &record) != nil {
		return nil, blobstore.ErrDamaged
	}
	return []string{record.Digest, record.Previous.Digest}, nil
}
