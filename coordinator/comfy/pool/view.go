// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode"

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
		return p.viewOwnFile(ctx, v)
	}
	return newResponse(http.StatusNotFound, "", nil), nil
}

// viewOwnFile serves a file that is not the farm's from the workers. The error matches comfy.ErrAmbiguousFile if
// they have different content under that name.
func (p *Pool) viewOwnFile(ctx context.Context, v comfy.View) (*http.Response, error) {
	workers := p.liveWorkers()
	if len(workers) > 1 {
		copies, err := p.compareCopies(ctx, nil, v.File, workers)
		if err != nil {
			return nil, err
		}
		if a, b, ok := findDifferingCopies(copies); ok {
			return nil, fmt.Errorf("%w: %s differs between %s and %s; get it from the worker that you mean", comfy.ErrAmbiguousFile, filestore.PathOf(v.File), a, b)
		}
		workers = nil
		for _, c := range copies {
			workers = append(workers, c.worker)
		}
	}
	for _, w := range workers {
		if resp := w.tryView(ctx, v.File, v); resp != nil {
			return resp, nil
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
	out.Header.Set("Content-Disposition", viewDisposition(v.File.Name))
	out.Header.Set("Accept-Ranges", "bytes")
	out.ContentLength = size
	if isSingleRange(v.Range) {
		length, contentRange := selectRange(r, v.Range)
		out.StatusCode, out.Status, out.ContentLength = http.StatusPartialContent, "", length
		if length == 0 {
			out.StatusCode, contentRange = http.StatusRequestedRangeNotSatisfiable, fmt.Sprintf("bytes */%d", size)
		}
		out.Header.Set("Content-Range", contentRange)
	}
	start, err := r.Seek(0, io.SeekCurrent)
	if err != nil || v.IsHead {
		err = errors.Join(err, r.Close())
	} else {
		out.Body = &download{content: r, store: p.store, file: v.File, start: start, end: start + out.ContentLength}
	}
	if err != nil {
		return nil, err
	}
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
			resp.Header.Set("Content-Disposition", viewDisposition(v.File.Name))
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

// viewDisposition returns the Content-Disposition of a served file. A name that is not printable ASCII is also
// encoded by RFC 6266. ComfyUI's plain form stays at the end, where its clients look for it.
func viewDisposition(name string) string {
	plain := strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return '_'
		}
		return r
	}, name)
	header := `filename="` + strings.NewReplacer(`\`, `\\`, `"`, `\"`).Replace(plain) + `"`
	if strings.ContainsFunc(name, func(r rune) bool { return r < ' ' || r > '~' }) {
		return "inline; " + extendedFileName(name) + "; " + header
	}
	return header
}

// headRecorder is an http.ResponseWriter that keeps only the status and the headers.
type headRecorder struct{ resp *http.Response }

func (h headRecorder) Header() http.Header       { return h.resp.Header }
func (h headRecorder) WriteHeader(status int)    { h.resp.StatusCode = status }
func (headRecorder) Write(p []byte) (int, error) { return len(p), nil }

// selectRange seeks to the range that a Range header selects, and returns its length and Content-Range.
// The length is 0 if the range is unsatisfiable. It passes a HEAD request to http.ServeContent, which would
// hide the read error of a damaged file if it copied the body.
func selectRange(f io.ReadSeeker, header string) (length int64, contentRange string) {
	head := newResponse(http.StatusOK, "application/octet-stream", nil) // without a type, ServeContent reads the file
	http.ServeContent(headRecorder{head}, &http.Request{Method: http.MethodHead, Header: http.Header{"Range": {header}}}, "", time.Time{}, f)
	length, err := strconv.ParseInt(head.Header.Get("Content-Length"), 10, 64)
	if err != nil || head.StatusCode != http.StatusPartialContent {
		return 0, ""
	}
	return length, head.Header.Get("Content-Range")
}

// isSingleRange reports whether a Range header has exactly one byte range. Any other header is ignored.
func isSingleRange(header string) bool {
	spec, isBytes := strings.CutPrefix(header, "bytes=")
	from, to, hasDash := strings.Cut(spec, "-")
	_, fromErr := strconv.ParseInt(cmp.Or(from, to), 10, 64)
	_, toErr := strconv.ParseInt(cmp.Or(to, from), 10, 64)
	return isBytes && hasDash && fromErr == nil && toErr == nil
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
