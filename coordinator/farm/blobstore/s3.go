// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
)

// bucket is a Store in an S3-compatible service.
type bucket struct {
	cfg        S3Config
	client     minio.Core
	partBytes  int64         // larger blobs are uploaded in parts of this size
	retryDelay time.Duration // before the first retry of a throttled request
	readSpace  spaceReader

	lacksConditionalPut atomic.Bool
}

func (b *bucket) IsShared() bool { return true }

func (b *bucket) String() string {
	return fmt.Sprintf("s3://%s/%s at %s", b.cfg.Bucket, b.cfg.Prefix, b.client.EndpointURL())
}

func (b *bucket) Delete(ctx context.Context, key string) error {
	if err := checkKey(key); err != nil {
		return err
	}
	remove := func(c *call, key string) error {
		return b.client.RemoveObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+key, minio.RemoveObjectOptions{})
	}
	err := b.retry(ctx, key, remove, func(c *call) error { return remove(c, key) })
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return err
}

func (b *bucket) List(ctx context.Context, prefix string, fn func(Info) error) error {
	if _, err := prefixFolder(prefix); err != nil {
		return err
	}
	c := startCall(ctx, b.cfg.Timeout)
	defer c.end()
	// The library asks for each object's owner by default, which makes a long listing slower.
	options := minio.ListObjectsOptions{Prefix: b.cfg.Prefix + prefix, Recursive: true, FetchOwner: new(false)}
	for found := range b.client.Client.ListObjectsIter(c.ctx, b.cfg.Bucket, options) {
		if found.Err != nil {
			return b.explain(c, prefix, found.Err)
		}
		c.pause()
		if key := strings.TrimPrefix(found.Key, b.cfg.Prefix); checkKey(key) == nil { // skips folder markers
			if err := fn(Info{Key: key, Size: found.Size, Modified: found.LastModified}); err != nil {
				return err
			}
		}
		c.resume()
	}
	return b.explain(c, prefix, c.ctx.Err()) // a cancelled listing ends without an error
}
