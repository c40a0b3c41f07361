// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json/v2"
	"fmt"
	"path"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

const parallelResults = 16

// addBatchDigests adds the digests that 0.2.0-beta.2 did not store to each batch's results and header. The header
// comes last, because its digest means that an unreadable result no longer stops the migration.
func (q Queue) addBatchDigests(ctx context.Context) error {
	all, err := q.list(ctx, "batches/")
	if err != nil {
		return err
	}
	for key, value := range all {
		var header struct {
			Digest      string `json:"definition_sha256"`
			IsTombstone bool   `json:"tombstone"`
		}
		if strings.Contains(key, ".") || json.Unmarshal(value, &header, lenient()) != nil || header.IsTombstone { // A dot marks outcomes.
			continue
		}
		if header.Digest == "" {
			err = q.convertBatch(ctx, key, value)
		} else { // An older dispatcher may have added results without rewriting the header, even if the batch has ended since.
			err = q.addResultDigests(ctx, key, func(err error) error { return keepOutage(ctx, err) })
		}
		if err != nil {
			return fmt.Errorf("add the digests of %s in %s: %w", key, q.Blobs, err)
		}
	}
	return nil
}

// convertBatch adds all digests of the batch whose header has this key. Its blobs lie below the same key.
func (q Queue) convertBatch(ctx context.Context, key string, header []byte) error {
	if err := q.addResultDigests(ctx, key, ignoreMissing); err != nil {
		return err
	}
	definition, err := blobstore.GetBytes(ctx, q.Blobs, key+"/definition")
	if err != nil {
		return ignoreMissing(err)
	}
	return q.put(ctx, key, withMember(header, "definition_sha256", fmt.Sprintf("%x", sha256.Sum256(definition))))
}

// addResultDigests converts all results of a batch, and returns the first error. filter returns nil for the error
// of a read that need not stop the migration.
func (q Queue) addResultDigests(ctx context.Context, batchKey string, filter func(error) error) error {
	var g errgroup.Group
	g.SetLimit(parallelResults)
	listErr := q.Blobs.List(ctx, batchKey+"/", func(info blobstore.Info) error {
		if path.Base(info.Key) != "definition" {
			g.Go(func() error {
				blob, err := blobstore.GetBytes(ctx, q.Blobs, info.Key)
				if err != nil || !isOldResult(blob) {
					return filter(err)
				}
				return blobstore.PutBytes(ctx, q.Blobs, info.Key, blobcheck.EmbedDigest(info.Key, blob))
			})
		}
		return ctx.Err()
	})
	if err := g.Wait(); err != nil {
		return err
	}
	return filter(listErr)
}

// isOldResult reports whether a result has only the members of 0.2.0-beta.2. Any other one has a digest or is
// damaged, perhaps in the digest's name, and a new digest would hide that.
func isOldResult(blob []byte) bool {
	var old struct {
		PromptID string  `json:"prompt_id"`
		Seconds  float64 `json:"seconds"`
		Error    string  `json:"error"`
		Files    []struct {
			Node      string `json:"node"`
			Name      string `json:"filename"`
			Subfolder string `json:"subfolder"`
			Type      string `json:"type"`
		} `json:"files"`
		Texts []string `json:"texts"`
	}
	return bytes.HasPrefix(blob, []byte("{")) && json.Unmarshal(blob, &old, json.RejectUnknownMembers(true)) == nil
}
