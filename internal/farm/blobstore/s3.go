// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
)

// maxBufferedBytes is the size up to which Put buffers a blob in memory instead of a file.
const maxBufferedBytes = 4 << 20

// bucket is a Store in an S3-compatible service.
type bucket struct {
	cfg    S3Config
	client *minio.Client

	lacksConditionalPut atomic.Bool
}

func (b *bucket) IsShared() bool { return true }

func (b *bucket) String() string {
	return fmt.Sprintf("s3://%s/%s at %s", b.cfg.Bucket, b.cfg.Prefix, b.client.EndpointURL())
}

// call is one operation with an inactivity timeout, so that a slow transfer continues and a stalled one ends.
type call struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	timer   *time.Timer
	timeout time.Duration
}

var errStalled = errors.New("no response within comfy.s3.timeout")

func (b *bucket) startCall(ctx context.Context) *call {
	c := &call{timeout: b.cfg.Timeout}
	c.ctx, c.cancel = context.WithCancelCause(ctx)
	c.timer = time.AfterFunc(c.timeout, func() { c.cancel(errStalled) })
	return c
}

func (c *call) resume() { c.timer.Reset(c.timeout) }

func (c *call) pause() { c.timer.Stop() }

func (c *call) end() {
	c.pause()
	c.cancel(nil)
}

// Read restarts the timeout. The client library reports upload progress through it.
func (c *call) Read(p []byte) (int, error) {
	c.resume()
	return len(p), nil
}

// explain converts an error of the client library. It omits the service's message, which may quote the access key.
func (b *bucket) explain(c *call, key string, err error) error {
	if err == nil {
		return nil
	}
	if cause := context.Cause(c.ctx); errors.Is(cause, errStalled) {
		err = cause
	} else if cause != nil {
		return fmt.Errorf("%s in %s: %w", key, b, errors.Join(cause, c.ctx.Err()))
	}
	response, ok := errors.AsType[minio.ErrorResponse](err)
	switch code := response.Code; {
	case !ok:
		return fmt.Errorf("%w: %s: check the service and comfy.s3.endpoint: %w", ErrUnreachable, b, err)
	case code == "NoSuchKey":
		return fmt.Errorf("%s in %s: %w", key, b, ErrNotFound)
	case code == "NoSuchBucket":
		return fmt.Errorf("%w: %s: the bucket does not exist: create it, or correct comfy.s3.bucket", ErrUnreachable, b)
	case response.StatusCode == http.StatusInsufficientStorage || strings.Contains(code, "Quota") || strings.Contains(code, "StorageFull"):
		return fmt.Errorf("%w: %s answers %s: raise the quota of comfy.s3.bucket, or lower comfy.storage", ErrFull, b, code)
	case response.StatusCode == http.StatusForbidden || response.StatusCode == http.StatusUnauthorized:
		return fmt.Errorf("%w: %s answers %s: check the credentials (comfy.s3.access_key_file), their permissions and this machine's clock", ErrUnreachable, b, code)
	case strings.Contains(code, "TooLong") || strings.Contains(code, "InvalidObjectName"):
		return fmt.Errorf("%w: %s answers %s for %.200q", ErrBadKey, b, code, key)
	}
	return fmt.Errorf("%w: %s answers %d %s: check the service, comfy.s3.endpoint and comfy.s3.region", ErrUnreachable, b, response.StatusCode, response.Code)
}

func (b *bucket) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	return b.put(ctx, key, r, size, false)
}

// Create implements the function Create with a conditional write.
func (b *bucket) Create(ctx context.Context, key string, r io.Reader, size int64) error {
	return b.put(ctx, key, r, size, !b.lacksConditionalPut.Load())
}

func (b *bucket) put(ctx context.Context, key string, r io.Reader, size int64, mustBeNew bool) error {
	if err := checkKey(key); err != nil {
		return err
	}
	content, release, err := b.buffer(r, size)
	if IsDiskFull(err) {
		return fmt.Errorf("%w: free space on the disk of %s (data_dir), which buffers large files: %w", ErrFull, b.cfg.TempDir, err)
	}
	if err != nil {
		return fmt.Errorf("%s in %s: %w", key, b, err)
	}
	defer release()
	c := b.startCall(ctx)
	defer c.end()
	send := func(mustBeNew bool) error {
		// Content-MD5 is the one checksum that all S3-compatible services verify.
		options := minio.PutObjectOptions{Progress: c, SendContentMd5: true, DisableContentSha256: true}
		if mustBeNew {
			options.SetMatchETagExcept("*")
		}
		_, err := b.client.PutObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+key, io.NewSectionReader(content, 0, content.Size()), content.Size(), options)
		return err
	}
	err = send(mustBeNew)
	switch status := minio.ToErrorResponse(err).StatusCode; {
	case mustBeNew && status == http.StatusPreconditionFailed:
		return fmt.Errorf("%s in %s: %w", key, b, ErrExists)
	case mustBeNew && status == http.StatusNotImplemented:
		b.lacksConditionalPut.Store(true)
		err = send(false)
	}
	return b.explain(c, key, err)
}

// buffer reads r to its end, so that a request can be retried and a failing source stores nothing.
func (b *bucket) buffer(r io.Reader, size int64) (content *io.SectionReader, release func(), err error) {
	head, err := io.ReadAll(io.LimitReader(r, maxBufferedBytes))
	if err != nil {
		return nil, nil, err
	}
	if len(head) < maxBufferedBytes {
		n, err := copyContent(io.Discard, bytes.NewReader(head), size)
		return io.NewSectionReader(bytes.NewReader(head), 0, n), func() {}, err
	}
	if b.cfg.TempDir != "" {
		if err := os.MkdirAll(b.cfg.TempDir, 0o700); err != nil {
			return nil, nil, err
		}
	}
	file, err := os.CreateTemp(b.cfg.TempDir, "blob-*")
	if err != nil {
		return nil, nil, err
	}
	release = func() { _ = errors.Join(file.Close(), os.Remove(file.Name())) } //nolint:errcheck // the folder is cleared at the next start
	n, err := copyContent(file, io.MultiReader(bytes.NewReader(head), r), size)
	if err != nil {
		release()
		return nil, nil, err
	}
	return io.NewSectionReader(file, 0, n), release, nil
}

func (b *bucket) Delete(ctx context.Context, key string) error {
	if err := checkKey(key); err != nil {
		return err
	}
	c := b.startCall(ctx)
	defer c.end()
	err := b.explain(c, key, b.client.RemoveObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+key, minio.RemoveObjectOptions{}))
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return err
}

func (b *bucket) List(ctx context.Context, prefix string, fn func(Info) error) error {
	if _, err := prefixFolder(prefix); err != nil {
		return err
	}
	c := b.startCall(ctx)
	defer c.end()
	for found := range b.client.ListObjectsIter(c.ctx, b.cfg.Bucket, minio.ListObjectsOptions{Prefix: b.cfg.Prefix + prefix, Recursive: true}) {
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

func (b *bucket) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	o := &object{bucket: b, key: key, call: b.startCall(ctx)}
	defer o.call.pause()
	body, info, _, err := minio.Core{Client: b.client}.GetObject(o.call.ctx, b.cfg.Bucket, b.cfg.Prefix+key, minio.GetObjectOptions{})
	if err != nil {
		defer o.call.end()
		return nil, b.explain(o.call, key, err)
	}
	o.body, o.size, o.etag = body, info.Size, info.ETag
	return o, nil
}

// object reads one version of a blob. A Read after a Seek to another offset makes a range request.
type object struct {
	bucket *bucket
	call   *call
	key    string
	etag   string
	size   int64

	offset     int64 // of the next Read
	body       io.ReadCloser
	bodyOffset int64
}

func (o *object) Read(p []byte) (int, error) {
	if o.offset >= o.size {
		return 0, io.EOF
	}
	o.call.resume()
	defer o.call.pause()
	if o.offset != o.bodyOffset {
		if err := o.reopen(); err != nil {
			return 0, o.bucket.explain(o.call, o.key, err)
		}
	}
	n, err := o.body.Read(p)
	o.offset += int64(n)
	o.bodyOffset = o.offset
	if o.offset >= o.size {
		return n, nil
	}
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return n, o.bucket.explain(o.call, o.key, err)
}

func (o *object) reopen() error {
	var options minio.GetObjectOptions
	options.Set("Range", fmt.Sprintf("bytes=%d-", o.offset))
	if o.etag != "" {
		options.Set("If-Match", `"`+o.etag+`"`)
	}
	body, _, _, err := minio.Core{Client: o.bucket.client}.GetObject(o.call.ctx, o.bucket.cfg.Bucket, o.bucket.cfg.Prefix+o.key, options)
	if err != nil {
		return err
	}
	previous := o.body
	o.body, o.bodyOffset = body, o.offset
	return previous.Close()
}

func (o *object) Seek(offset int64, whence int) (int64, error) {
	switch whence {
	case io.SeekCurrent:
		offset += o.offset
	case io.SeekEnd:
		offset += o.size
	}
	if offset < 0 {
		return 0, fmt.Errorf("seek before the start of %s", o.key)
	}
	o.offset = offset
	return offset, nil
}

func (o *object) Close() error {
	defer o.call.end()
	return o.body.Close()
}
