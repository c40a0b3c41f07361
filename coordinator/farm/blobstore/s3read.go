// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bufio"
	"bytes"
	"context"
	"crypto/md5" //nolint:gosec // detects damage; uploads compute it anyway
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/minio/minio-go/v7"
)

var (
	errReplaced     = errors.New("the object was replaced while it was read: read it again")
	errRangeIgnored = errors.New("a response that is not the requested range")
)

func (b *bucket) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	o := &object{bucket: b, key: key}
	o.open = func() error { return b.retry(ctx, key, b.probeRead, o.request) }
	if err := o.open(); err != nil {
		return nil, err
	}
	if o.md5 == "" {
		return o, nil
	}
	return o.readVerified()
}

func (b *bucket) probeRead(c *call, key string) error {
	body, _, _, err := b.client.GetObject(c.ctx, b.cfg.Bucket, b.cfg.Prefix+key, minio.GetObjectOptions{})
	if err != nil {
		return err
	}
	return body.Close()
}

// object reads one version of a blob. A Read after a Seek or a broken connection makes a range request.
type object struct {
	bucket *bucket
	key    string
	open   func() error // calls request with retries, in the context of Get

	// From the first response.
	isKnown   bool
	etag, md5 string
	size      int64

	offset     int64         // of the next Read
	body       io.ReadCloser // nil if no response is open
	bodyOffset int64
	call       *call // of body
}

// request opens the body at o.offset. It waits for the first byte, so each success makes progress.
func (o *object) request(c *call) error {
	var options minio.GetObjectOptions
	if o.offset > 0 {
		options.Set("Range", fmt.Sprintf("bytes=%d-", o.offset))
	}
	if o.etag != "" {
		options.Set("If-Match", `"`+o.etag+`"`)
	}
	body, info, header, err := o.bucket.client.GetObject(c.ctx, o.bucket.cfg.Bucket, o.bucket.cfg.Prefix+o.key, options)
	if minio.ToErrorResponse(err).Code == minio.PreconditionFailed {
		return errReplaced
	}
	if err != nil {
		return err
	}
	buffered := bufio.NewReaderSize(body, 1)
	switch {
	case o.isKnown && info.ETag != o.etag:
		err = errReplaced
	case o.offset > 0 && !strings.HasPrefix(header.Get("Content-Range"), fmt.Sprintf("bytes %d-", o.offset)):
		err = errRangeIgnored
	case o.isKnown || info.Size > 0:
		_, err = buffered.Peek(1)
	}
	if err != nil {
		return errors.Join(err, body.Close())
	}
	if !o.isKnown {
		o.isKnown, o.size, o.etag, o.md5 = true, info.Size, info.ETag, header.Get(checksumHeader)
	}
	c.pause()
	c.isKept = true
	o.body, o.bodyOffset, o.call = readCloser{buffered, body}, o.offset, c
	return nil
}

func (o *object) Read(p []byte) (int, error) {
	for o.offset < o.size {
		if o.body == nil || o.offset != o.bodyOffset {
			if err := errors.Join(o.Close(), o.open()); err != nil {
				return 0, err
			}
		}
		o.call.resume()
		n, err := o.body.Read(p)
		o.call.pause()
		o.offset += int64(n)
		o.bodyOffset = o.offset
		if err == nil {
			return n, nil
		}
		if err := o.Close(); err != nil || n > 0 {
			return n, err
		}
	}
	return 0, io.EOF
}

// readVerified reads the whole object into memory and closes it. It returns ErrDamaged unless the
// content has the stored checksum.
func (o *object) readVerified() (io.ReadSeekCloser, error) {
	content, err := io.ReadAll(o)
	if err := errors.Join(err, o.Close()); err != nil {
		return nil, err
	}
	if sum := md5.Sum(content); base64.StdEncoding.EncodeToString(sum[:]) != o.md5 { //nolint:gosec // see the import
		return nil, fmt.Errorf("%s in %s: %w: restore it, or save it again", o.key, o.bucket, ErrDamaged)
	}
	return verifiedContent{bytes.NewReader(content)}, nil
}

type verifiedContent struct{ *bytes.Reader }

func (verifiedContent) Close() error { return nil }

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

// Close ends the open response, if there is one.
func (o *object) Close() error {
	if o.body == nil {
		return nil
	}
	body := o.body
	o.body = nil
	defer o.call.end()
	return body.Close()
}
