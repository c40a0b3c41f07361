// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// View implements comfy.Backend. A name that the farm has given out returns its own content or 404. Only
// other names are looked up on the workers. The body fails instead of ending if a large file is damaged.
func (p *Pool) View(ctx context.Context, v comfy.View) (*http.Response, error) {
	f := v.File
	if err := f.Check(); err != nil {
		return nil, err
	}
	view := p.preview
	if v.Query.Get("preview") == "" && v.Query.Get("channel") == "" ||
		p.cache != nil && len(p.liveWorkers()) == 0 { // the whole image is better than no preview
		view = p.serveStored
	}
	resp, err := view(ctx, v)
	if !filestore.IsLost(err) {
		return resp, err
	}
	if errors.Is(err, filestore.ErrDamaged) {
		p.log.Warn("cannot serve a comfyui file", "error", err)
	}
	isIssued, err := p.store.CheckIssued(ctx, f)
	if err != nil {
		return nil, err
	}
	if !isIssued && !isRelocated(f) {
		for _, w := range p.liveWorkers() {
			if resp := w.tryView(ctx, f, v); resp != nil {
				return resp, nil
			}
		}
	}
	return newResponse(http.StatusNotFound, "", nil), nil
}

func (p *Pool) serveStored(ctx context.Context, v comfy.View) (*http.Response, error) {
	r, err := p.store.Open(ctx, v.File)
	if err != nil {
		return nil, err
	}
	size, err := r.Seek(0, io.SeekEnd)
	if err == nil {
		_, err = r.Seek(0, io.SeekStart)
	}
	if err != nil {
		return nil, errors.Join(err, r.Close())
	}
	out := newResponse(http.StatusOK, contentType(v.File.Name), nil)
	out.Header.Set("Content-Disposition", fmt.Sprintf("filename=%q", v.File.Name))
	out = serveRange(out, r, size, v.Range)
	out.Header.Set("Content-Length", strconv.FormatInt(out.ContentLength, 10)) // so that a client notices an early end
	return out, nil
}

// preview has a worker convert a stored file: the worker that made it, if its copy is unchanged, or else any.
func (p *Pool) preview(ctx context.Context, v comfy.View) (*http.Response, error) {
	f, err := p.store.Identify(ctx, v.File, false)
	if err != nil {
		return nil, err
	}
	p.mu.Lock()
	made, workers := p.origins[v.File], p.liveWorkersLocked()
	p.mu.Unlock()
	if len(workers) == 0 {
		return nil, &comfy.NoWorkerError{}
	}
	convert := func(w *worker, at file) *http.Response {
		resp := w.tryView(ctx, at, v)
		if resp != nil {
			resp.Header.Set("Content-Disposition", fmt.Sprintf("filename=%q", v.File.Name))
		}
		return resp
	}
	for _, w := range workers {
		if w.registration.Name != made.worker {
			continue
		}
		if state, err := (copier{worker: w}).compare(ctx, made.file, f, false); err == nil && state == copyEqual {
			if resp := convert(w, made.file); resp != nil {
				return resp, nil
			}
		}
	}
	for _, w := range workers {
		c := copier{worker: w}
		_, extension := filestore.SplitExtension(v.File.Name)
		at := c.relocate(file{Type: kindTemp, Name: "preview" + extension}, f.Digest, true)
		err := c.supply(ctx, at, f)
		if _, ok := errors.AsType[storeError](err); ok {
			return nil, err
		}
		if err != nil {
			continue
		}
		if resp := convert(w, at); resp != nil {
			return resp, nil
		}
	}
	return newResponse(http.StatusNotFound, "", nil), nil
}

// serveRange gives a response a file as body, or the one range of it that was asked for.
func serveRange(out *http.Response, f io.ReadSeekCloser, size int64, asked string) *http.Response {
	out.Body, out.ContentLength = f, size
	out.Header.Set("Accept-Ranges", "bytes")
	from, to, ok := strings.Cut(strings.TrimPrefix(asked, "bytes="), "-")
	if !ok || !strings.HasPrefix(asked, "bytes=") {
		return out
	}
	first, err := strconv.ParseInt(from, 10, 64)
	last := size - 1
	switch {
	case from == "": // the last bytes
		n, e := strconv.ParseInt(to, 10, 64)
		first, err = max(0, size-n), e
	case to != "" && err == nil:
		var n int64
		n, err = strconv.ParseInt(to, 10, 64)
		last = min(last, n)
	}
	if err != nil || first < 0 {
		return out // not one range: all of it
	}
	if first > last {
		out.StatusCode, out.Status = http.StatusRequestedRangeNotSatisfiable, ""
		out.Header.Set("Content-Range", fmt.Sprintf("bytes */%d", size))
		_ = f.Close() //nolint:errcheck // it was not read
		out.Body, out.ContentLength = http.NoBody, 0
		return out
	}
	if _, err := f.Seek(first, io.SeekStart); err != nil {
		return out
	}
	out.StatusCode, out.Status = http.StatusPartialContent, ""
	out.Header.Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", first, last, size))
	out.ContentLength = last - first + 1
	out.Body = struct {
		io.Reader
		io.Closer
	}{io.LimitReader(f, out.ContentLength), f}
	return out
}

// newResponse builds a response that comes from the coordinator itself.
func newResponse(status int, contentType string, body []byte) *http.Response {
	h := http.Header{}
	if contentType != "" {
		h.Set("Content-Type", contentType)
	}
	return &http.Response{
		StatusCode: status, Status: http.StatusText(status), Header: h, ContentLength: int64(len(body)), Body: io.NopCloser(bytes.NewReader(body)),
	}
}
