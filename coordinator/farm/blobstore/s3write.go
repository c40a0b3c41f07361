// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bytes"
	"context"
	"crypto/md5" //nolint:gosec // Content-MD5 is the one checksum that all S3-compatible services verify
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
)

const (
	// maxBufferedBytes is the size up to which Put buffers a blob in memory instead of a file.
	maxBufferedBytes = 4 << 20
	// maxPartBytes is below every service's limit for one request, which is about 5 GiB. One request
	// is preferred, because more services evaluate a condition there than in a multipart upload.
	maxPartBytes = 4 << 30
	// assemblyTimeout bounds the completion of a multipart upload, which can take minutes.
	assemblyTimeout = 10 * time.Minute

	// writeIDHeader identifies the call of Put or Create that stored an object.
	writeIDHeader = "X-Amz-Meta-Distorch-Write"
	// checksumHeader holds the MD5 of user data, which has no record that could hold a digest.
	checksumHeader = "X-Amz-Meta-Distorch-Md5"
)

func (b *bucket) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	return b.put(ctx, key, r, size, false)
}

// Create implements the function Create with a conditional write.
func (b *bucket) Create(ctx context.Context, key string, r io.Reader, size int64) error {
	return b.put(ctx, key, r, size, true)
}

// upload is one call of Put or Create. It may be sent several times.
type upload struct {
	bucket    *bucket
	key       string
	content   *io.SectionReader
	md5       string // in base64
	id        string
	mustBeNew bool
}

func (b *bucket) put(ctx context.Context, key string, r io.Reader, size int64, mustBeNew bool) error {
	if err := checkKey(key); err != nil {
		return err
	}
	hash := md5.New() //nolint:gosec // see the import
	content, release, err := b.buffer(io.TeeReader(r, hash), size)
	if IsDiskFull(err) { // not ErrFull, because evicting blobs from the bucket would not help
		return fmt.Errorf("%s in %s: free space on the disk of %s (data_dir), which buffers large files: %w", key, b, b.cfg.TempDir, err)
	}
	if err != nil {
		return fmt.Errorf("%s in %s: %w", key, b, err)
	}
	defer release()
	u := &upload{bucket: b, key: key, content: content, md5: base64.StdEncoding.EncodeToString(hash.Sum(nil)), id: rand.Text(), mustBeNew: mustBeNew}
	return b.retry(ctx, key, b.probeWrite, u.attempt)
}

// probeWrite writes an empty object and deletes it.
func (b *bucket) probeWrite(c *call, key string) error {
	_, err := b.client.PutObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+key, strings.NewReader(""), 0, "", "", minio.PutObjectOptions{DisableContentSha256: true})
	if err == nil {
		_ = b.client.RemoveObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+key, minio.RemoveObjectOptions{}) //nolint:errcheck // the object is empty and never listed
	}
	return err
}

// attempt stores the content. If the response to an earlier request was lost, the service refuses
// the retry although the upload has succeeded. The object's write ID shows that.
func (u *upload) attempt(c *call) error {
	b := u.bucket
	isConditional := u.mustBeNew && !b.lacksConditionalPut.Load()
	err := u.send(c, isConditional)
	response := minio.ToErrorResponse(err)
	if isConditional && response.StatusCode == http.StatusNotImplemented {
		b.lacksConditionalPut.Store(true)
		return u.attempt(c)
	}
	exists := isConditional && (response.StatusCode == http.StatusPreconditionFailed || response.Code == minio.PreconditionFailed)
	if !exists && response.Code != minio.NoSuchUpload {
		return err
	}
	c.resume()
	info, statErr := b.client.StatObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+u.key, minio.StatObjectOptions{})
	switch {
	case statErr != nil && minio.ToErrorResponse(statErr).Code != minio.NoSuchKey:
		return statErr
	case info.Metadata.Get(writeIDHeader) == u.id:
		return nil
	case exists:
		return ErrExists
	}
	return err
}

// send streams the content from its buffer. It uses the library's low-level calls, because its
// PutObject holds parts in memory and omits the condition when it completes a multipart upload.
func (u *upload) send(c *call, isConditional bool) error {
	b, size := u.bucket, u.content.Size()
	options := minio.PutObjectOptions{Progress: c, DisableContentSha256: true, UserMetadata: map[string]string{writeIDHeader: u.id}}
	if strings.HasPrefix(u.key, UserPrefix) {
		options.UserMetadata[checksumHeader] = u.md5
	}
	if size > b.partBytes {
		return u.sendParts(c, options, isConditional)
	}
	if isConditional {
		options.SetMatchETagExcept("*")
	}
	_, err := b.client.PutObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+u.key, io.NewSectionReader(u.content, 0, size), size, u.md5, "", options)
	return err
}

// sendParts makes a multipart upload, and aborts it after a failure so that its parts are not billed.
func (u *upload) sendParts(c *call, options minio.PutObjectOptions, isConditional bool) (err error) {
	b, name := u.bucket, u.bucket.cfg.Prefix+u.key
	id, err := b.client.NewMultipartUpload(c.ctx, b.cfg.Bucket, name, options)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(c.ctx), probeTimeout)
			defer cancel()
			_ = b.client.AbortMultipartUpload(ctx, b.cfg.Bucket, name, id) //nolint:errcheck // err is the cause
		}
	}()
	var parts []minio.CompletePart
	for offset := int64(0); offset < u.content.Size(); offset += b.partBytes {
		size := min(b.partBytes, u.content.Size()-offset)
		hash := md5.New() //nolint:gosec // see the import
		content := io.NewSectionReader(progressReader{u.content, c}, offset, size)
		if _, err := io.Copy(hash, io.NewSectionReader(content, 0, size)); err != nil {
			return err
		}
		part, err := b.client.PutObjectPart(c.ctx, b.cfg.Bucket, name, id, len(parts)+1, content, size,
			minio.PutObjectPartOptions{Md5Base64: base64.StdEncoding.EncodeToString(hash.Sum(nil)), DisableContentSha256: true})
		if err != nil {
			return err
		}
		parts = append(parts, minio.CompletePart{PartNumber: part.PartNumber, ETag: part.ETag})
	}
	var condition minio.PutObjectOptions
	if isConditional {
		condition.SetMatchETagExcept("*")
	}
	c.timer.Reset(assemblyTimeout)
	_, err = b.client.CompleteMultipartUpload(c.ctx, b.cfg.Bucket, name, id, parts, condition)
	return err
}

// progressReader restarts a call's timeout at each read.
type progressReader struct {
	content io.ReaderAt
	call    *call
}

func (r progressReader) ReadAt(p []byte, offset int64) (int, error) {
	r.call.resume()
	return r.content.ReadAt(p, offset)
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
	guard := &reserveGuard{w: file, dir: filepath.Dir(file.Name()), readSpace: b.readSpace}
	n, err := copyContent(guard, io.MultiReader(bytes.NewReader(head), r), size)
	if err != nil {
		release()
		return nil, nil, err
	}
	return io.NewSectionReader(file, 0, n), release, nil
}
