// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// handOverQueue gives a new bucket the queue of this coordinator's folder, whose blobs it has received.
// The records stay where they are in etcd: only the queue's id moves.
//
// It fails while another store's queue is in use and the bucket has none. In a rolling restart, a
// coordinator without the folder would otherwise start an empty queue, and strand the accepted prompts.
func handOverQueue(ctx context.Context, folder, bucket blobstore.Store, inUse []string, log *slog.Logger) error {
	own, err := readQueueID(ctx, folder)
	if err != nil {
		return err
	}
	shared, err := readQueueID(ctx, bucket)
	if err == nil && shared == "" && slices.Contains(inUse, own) {
		err = blobstore.Create(ctx, bucket, queueIDKey, strings.NewReader(own), int64(len(own)))
		if err == nil || errors.Is(err, blobstore.ErrExists) {
			shared, err = readQueueID(ctx, bucket)
		}
	}
	switch {
	case err != nil:
		return err
	case shared == "" && len(inUse) > 0:
		return fmt.Errorf("%s is new, but the cluster has a queue in another blob store: restart the coordinator that stores it with comfy.s3, "+
			"or copy the former bucket; to start with an empty queue, upload a file %s with a new word to that path", bucket, queueIDKey)
	case own != "" && own == shared: // the folder's blobs go stale, so it must never open this queue again
		if err := folder.Delete(ctx, queueIDCopyKey); err != nil {
			return err
		}
		return blobstore.PutBytes(ctx, folder, queueIDKey, []byte(strings.ToLower(rand.Text()[:12])))
	case slices.Contains(inUse, own):
		log.Warn("the bucket has a queue already, so this coordinator's former queue and history stay in its folder", "folder", folder.String())
	}
	return nil
}

// readQueueID returns the id of a store's queue, or "" if it has none.
func readQueueID(ctx context.Context, s blobstore.Store) (string, error) {
	id, err := blobstore.GetBytes(ctx, s, queueIDKey)
	if errors.Is(err, blobstore.ErrNotFound) {
		return "", nil
	}
	return strings.TrimSpace(string(id)), err
}

// prepareBucket calls handOverQueue if the blob store is shared.
func (f *Farm) prepareBucket(ctx context.Context) error {
	if !f.blobs.IsShared() {
		return nil
	}
	folder, err := blobstore.OpenFolder(f.cfg.Dir)
	if err != nil {
		return err
	}
	inUse, err := f.cfg.Store.QueuesInUse(ctx)
	if err != nil {
		return err
	}
	return handOverQueue(ctx, folder, f.blobs, inUse, f.cfg.Log)
}
