// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// maxThrottledRetries bounds the exponential backoff for a throttled or conflicting request.
	maxThrottledRetries = 4
	// probeTimeout bounds the request that tests whether the service works for another object.
	probeTimeout = 3 * time.Second
)

// call is one operation with an inactivity timeout, so that a slow transfer continues and a stalled one ends.
type call struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	timer   *time.Timer
	timeout time.Duration
	isKept  bool // the operation has taken the call over, and will end it
}

var errStalled = errors.New("no response within comfy.s3.timeout")

func startCall(ctx context.Context, timeout time.Duration) *call {
	c := &call{timeout: timeout}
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

// retry runs an operation on one object, and returns its explained error.
//
// A status code does not say whether the object or the whole service is at fault. After a failure,
// probe therefore makes the same kind of request for an unused key in the same folder. If that fails
// too, the error matches ErrUnreachable. Otherwise the operation runs once more, because an outage
// may just have ended, and a second failure is the object's.
func (b *bucket) retry(ctx context.Context, key string, probe func(c *call, key string) error, operation func(*call) error) error {
	for isProbed := false; ; isProbed = true {
		cause, err := b.retryThrottled(ctx, key, operation)
		if !errors.Is(err, ErrUnreachable) || !b.isServing(ctx, key, probe) {
			return err
		}
		if isProbed {
			return fmt.Errorf("%s in %s fails with %s, although other objects work: check this object in the service", key, b, cause)
		}
	}
}

// retryThrottled runs operation until the service no longer asks for a later attempt. The client
// library's own retries end within a second, and Cloudflare R2 allows one write per second to a key.
// cause describes the last failure without the service's message.
func (b *bucket) retryThrottled(ctx context.Context, key string, operation func(*call) error) (cause string, err error) {
	for retries := 0; ; retries++ {
		c := startCall(ctx, b.cfg.Timeout)
		failure := operation(c)
		err = b.explain(c, key, failure)
		cause = describeFailure(c, failure)
		if !c.isKept {
			c.end()
		}
		if !errors.Is(err, ErrUnreachable) || !isThrottled(failure) || retries == maxThrottledRetries {
			return cause, err
		}
		if !backoff.Sleep(ctx, b.retryDelay<<retries) {
			return cause, fmt.Errorf("%s in %s: %w", key, b, ctx.Err())
		}
	}
}

// isThrottled reports whether the service asks for a later attempt: it limits the request rate, or
// another request for the key is in progress.
func isThrottled(err error) bool {
	response := minio.ToErrorResponse(err)
	return response.StatusCode == http.StatusTooManyRequests || response.StatusCode == http.StatusConflict ||
		strings.HasPrefix(response.Code, "SlowDown")
}

func describeFailure(c *call, err error) string {
	if err == nil {
		return ""
	}
	if response, ok := errors.AsType[minio.ErrorResponse](err); ok {
		return fmt.Sprint(response.StatusCode, " ", response.Code)
	}
	if cause := context.Cause(c.ctx); cause != nil {
		return cause.Error()
	}
	return err.Error()
}

// isServing reports whether probe works for an unused key beside key. Listings omit that key.
func (b *bucket) isServing(ctx context.Context, key string, probe func(c *call, key string) error) bool {
	c := startCall(ctx, min(b.cfg.Timeout, probeTimeout))
	defer c.end()
	err := probe(c, path.Join(path.Dir(key), rand.Text()+partialSuffix))
	return err == nil || minio.ToErrorResponse(err).Code == minio.NoSuchKey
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
	case errors.Is(err, ErrExists) || errors.Is(err, errReplaced):
		return fmt.Errorf("%s in %s: %w", key, b, err)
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

// errorDetector gives the status 500 to a listing or an upload that has an error document with the
// status 200. The client library would take it for an empty listing or a stored object.
type errorDetector struct{ next http.RoundTripper }

func (d errorDetector) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := d.next.RoundTrip(request)
	if err != nil || response.StatusCode != http.StatusOK || request.Method != http.MethodPut && !request.URL.Query().Has("list-type") {
		return response, err
	}
	const headBytes = 128 // enough for an XML declaration and the root element
	body := bufio.NewReaderSize(response.Body, headBytes)
	head, err := body.Peek(headBytes)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, errors.Join(err, response.Body.Close())
	}
	if bytes.Contains(head, []byte("<Error>")) {
		response.StatusCode = http.StatusInternalServerError
	}
	response.Body = readCloser{body, response.Body}
	return response, nil
}

type readCloser struct {
	io.Reader
	io.Closer
}
