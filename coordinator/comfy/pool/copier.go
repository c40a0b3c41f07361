// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/internal/base/backoff"
)

// copier moves files between the store and one worker.
type copier struct {
	*worker
	halted <-chan struct{} // closed by an interrupt; may be nil
	sink   comfy.Sink      // receives the reason of a wait for the blob store; may be nil
}

func (l *lease) copier() copier { return copier{worker: l.worker, halted: l.halted} }

func (r *run) copier() copier { return copier{r.worker, r.halted, r.sink} }

// workerCopy is the content that was last seen under a name on a worker.
type workerCopy struct {
	digest string // SHA-256 in hexadecimal; empty if the file was not hashed
	etag   string // ComfyUI derives it from the file's size and modification time; may be empty
}

// copyState is the result of comparing a worker's file with a stored one.
type copyState int

const (
	copyUnknown copyState = iota // the worker does not serve the file
	copyAbsent
	copyEqual
	copyDifferent
)

// storeError is a failure to read or write the blob store during a copy, as opposed to one of the worker.
type storeError struct{ error }

func (e storeError) Unwrap() error { return e.error }

// transfer returns the context of one transfer. It ends when stalled fires, and Config.Halt after an interrupt.
func (c copier) transfer(ctx context.Context) (tctx context.Context, stalled *time.Timer, end func()) {
	cfg := &c.pool.cfg
	tctx, cancel := context.WithCancelCause(ctx)
	stalled = time.AfterFunc(cfg.Silence, func() { cancel(fmt.Errorf("no bytes transferred in %v", cfg.Silence)) })
	var watch sync.WaitGroup
	watch.Go(func() {
		select {
		case <-c.halted:
		case <-tctx.Done():
			return
		}
		if backoff.Sleep(tctx, cfg.Halt) {
			cancel(comfy.ErrInterrupted)
		}
	})
	return tctx, stalled, func() {
		stalled.Stop()
		cancel(nil)
		watch.Wait()
	}
}

// progressReader restarts a timer whenever bytes arrive.
type progressReader struct {
	r     io.Reader
	timer *time.Timer
	by    time.Duration
}

func (s *progressReader) Read(b []byte) (int, error) {
	n, err := s.r.Read(b)
	if n > 0 {
		s.timer.Reset(s.by)
	}
	return n, err
}

// watchedReader remembers why its source failed, which the consumer's error may not show.
type watchedReader struct {
	r    io.Reader
	read int64 // in bytes
	err  error // other than io.EOF
}

func (w *watchedReader) Read(b []byte) (int, error) {
	n, err := w.r.Read(b)
	w.read += int64(n)
	if err != nil && err != io.EOF { //nolint:errorlint // only the plain value ends a stream
		w.err = err
	}
	return n, err
}

// lastSeen returns the cached digest and ETag of a file on the worker, and whether the cache has the file.
func (c copier) lastSeen(at file) (workerCopy, bool) {
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	seen, ok := c.copies[at]
	return seen, ok
}

// remember caches the digest and ETag of a file on the worker. A full cache is emptied first.
func (c copier) remember(at file, seen workerCopy) {
	if strings.HasPrefix(seen.etag, "W/") { // a weak tag does not identify the bytes
		seen.etag = ""
	}
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	if c.copies == nil || len(c.copies) >= maxNames {
		c.copies = map[file]workerCopy{}
	}
	c.copies[at] = seen
}

// compare reports whether the worker's file at has the content of want. An unchanged ETag saves the download.
// isJustSent means that the pool has just uploaded the file. An equal size then counts as equal content,
// provided that the worker sends an ETag by which a later change is detected.
func (c copier) compare(ctx context.Context, at file, want comfy.StoredFile, isJustSent bool) (copyState, error) {
	ctx, stalled, end := c.transfer(ctx)
	defer end()
	req, err := c.api.viewRequest(ctx, at, comfy.View{})
	if err != nil {
		return copyUnknown, err
	}
	if seen, _ := c.lastSeen(at); seen.digest == want.Digest && seen.etag != "" {
		req.Header.Set("If-None-Match", seen.etag)
	}
	resp, err := c.api.http.Do(req)
	if err != nil {
		return copyUnknown, cmp.Or(context.Cause(ctx), err)
	}
	defer resp.Body.Close()
	seen := workerCopy{etag: resp.Header.Get("Etag")}
	switch {
	case resp.StatusCode == http.StatusNotModified:
		return copyEqual, nil
	case resp.StatusCode == http.StatusNotFound:
		return copyAbsent, nil
	case resp.StatusCode != http.StatusOK:
		return copyUnknown, nil
	case resp.ContentLength >= 0 && resp.ContentLength != want.Size:
	case isJustSent && seen.etag != "" && resp.ContentLength == want.Size:
		seen.digest = want.Digest
	default:
		found, err := filestore.RecordOf(io.LimitReader(&progressReader{resp.Body, stalled, c.pool.cfg.Silence}, want.Size+1))
		if err != nil {
			return copyUnknown, cmp.Or(context.Cause(ctx), err)
		}
		seen.digest = found.Digest
	}
	if c.remember(at, seen); seen.digest != want.Digest {
		return copyDifferent, nil
	}
	return copyEqual, nil
}

// send uploads a stored file, and reports whether the worker now has it under the name at. A damaged file
// aborts the request, so the worker stores nothing.
func (c copier) send(ctx context.Context, at file, f comfy.StoredFile, overwrite bool) (bool, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	content, err := c.openInput(ctx, cancel, f)
	if err != nil {
		return false, err
	}
	defer content.Close()
	source := &watchedReader{r: content}
	tctx, stalled, end := c.transfer(ctx)
	theirs, err := c.api.upload(tctx, "/api/upload/image", at, overwrite, nil, &progressReader{source, stalled, c.pool.cfg.Silence})
	cause := context.Cause(tctx)
	end()
	switch {
	case source.err != nil:
		return false, c.pool.inputFailures.record(ctx, f, source.err, false)
	case err != nil:
		return false, cmp.Or(cause, err)
	case theirs.Name != at.Name:
		return false, nil
	}
	c.remember(at, workerCopy{digest: f.Digest})
	state, err := c.compare(ctx, at, f, true)
	return state == copyEqual || state == copyUnknown, err
}

// supply makes the worker hold a stored file under a name that only the farm uses.
func (c copier) supply(ctx context.Context, at file, f comfy.StoredFile) error {
	state, err := c.compare(ctx, at, f, false)
	if err != nil || state == copyEqual {
		return err
	}
	isStored, err := c.send(ctx, at, f, true)
	if err == nil && !isStored {
		err = fmt.Errorf("the worker's copy %s differs from the file that was sent; check its disk", filestore.PathOf(at))
	}
	return err
}

// offer uploads a stored file under the client's name, and reports whether the worker now has that content there.
// It overwrites nothing, because the worker's user may have a file of that name. It also avoids a name that had
// other content, because ComfyUI's cache may identify a node's file only by name.
func (c copier) offer(ctx context.Context, at file, f comfy.StoredFile) (bool, error) {
	if seen, ok := c.lastSeen(at); ok && seen.digest != f.Digest {
		return false, nil
	}
	state, err := c.compare(ctx, at, f, false)
	if err != nil || state == copyEqual || state == copyDifferent {
		return state == copyEqual, err
	}
	return c.send(ctx, at, f, false)
}
