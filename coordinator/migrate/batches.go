// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"strings"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

const parallelResults = 16

// errPostponed means that a step has converted everything except some blobs that it cannot access.
var errPostponed = errors.New("some blobs are not converted yet")

// addBatchDigests adds the digests that 0.2.0-beta.2 did not store to each batch's results and header. It logs
// each batch with an inaccessible blob, converts everything else, and then returns errPostponed.
func (q Queue) addBatchDigests(ctx context.Context) error {
	all, err := q.list(ctx, "batches/")
	if err != nil {
		return err
	}
	var postponed error
	for key, value := range all {
		var header struct {
			Digest      string `json:"definition_sha256"`
			IsTombstone bool   `json:"tombstone"`
		}
		if strings.Contains(key, ".") || json.Unmarshal(value, &header, lenient()) != nil || header.IsTombstone { // A dot marks outcomes.
			continue
		}
		batch := &batchConversion{Queue: q, key: key}
		err := batch.addResultDigests(ctx) // An older dispatcher may have added results without rewriting the header.
		if err == nil && header.Digest == "" {
			err = batch.addDefinitionDigest(ctx, value)
		}
		if err != nil {
			return fmt.Errorf("add the digests of %s in %s: %w", key, q.Blobs, err)
		}
		if skipped := batch.skipped.Load(); skipped != nil {
			postponed = errPostponed
			if q.Log != nil {
				q.Log.Warn("cannot migrate all files of a batch, and they stay unchanged; make them accessible and restart the coordinator, or delete the batch",
					"batch", path.Base(key), "blobs", q.Blobs.String(), "error", *skipped)
			}
		}
	}
	return postponed
}

// batchConversion converts the batch whose header has key. Its blobs lie below the same key.
type batchConversion struct {
	Queue
	key     string
	skipped atomic.Pointer[error] // the first error that affects only this batch, or nil
}

// skip returns an error that affects the whole blob store. It records any other error, and returns nil.
func (b *batchConversion) skip(ctx context.Context, err error) error {
	if err != nil && !errors.Is(err, blobstore.ErrNotFound) {
		b.skipped.CompareAndSwap(nil, &err)
	}
	return keepOutage(ctx, err)
}

func (b *batchConversion) addDefinitionDigest(ctx context.Context, header []byte) error {
	definition, err := blobstore.GetBytes(ctx, b.Blobs, b.key+"/definition")
	if err != nil {
		return b.skip(ctx, err)
	}
	return b.put(ctx, b.key, withMember(header, "definition_sha256", fmt.Sprintf("%x", sha256.Sum256(definition))))
}

// addResultDigests converts all results, and returns the first error that must stop the migration.
func (b *batchConversion) addResultDigests(ctx context.Context) error {
	var g errgroup.Group
	g.SetLimit(parallelResults)
	listErr := b.Blobs.List(ctx, b.key+"/", func(info blobstore.Info) error {
		if path.Base(info.Key) != "definition" {
			g.Go(func() error { return b.addResultDigest(ctx, info.Key) })
		}
		return ctx.Err()
	})
	if err := g.Wait(); err != nil {
		return err
	}
	return b.skip(ctx, listErr)
}

func (b *batchConversion) addResultDigest(ctx context.Context, key string) error {
	blob, err := blobstore.GetBytes(ctx, b.Blobs, key)
	if err != nil || !isOldResult(blob) {
		return b.skip(ctx, err)
	}
	err = blobstore.PutBytes(ctx, b.Blobs, key, blobcheck.EmbedDigest(key, blob))
	if errors.Is(err, fs.ErrPermission) { // Unlike a full disk, this can affect a single batch's folder.
		return b.skip(ctx, err)
	}
	return err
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
