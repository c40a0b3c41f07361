// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/farm/blobstore"
)

// collect gives each file of a node's output the coordinator's own name and copies
// it, before the client learns of it: workers name files alike, and go.
func (r *run) collect(ctx context.Context, output json.RawMessage, cached bool) (json.RawMessage, error) {
	ui, ok := asObject(output)
	if !ok {
		return output, nil
	}
	for _, m := range ui.Members() {
		items, ok := asList(m.Value)
		if !ok || m.Name == valuesOutput { // the values of a split prompt are not results
			continue
		}
		for j, item := range items {
			o, ok := asObject(item)
			if !ok || o.Text("filename") == "" {
				continue
			}
			theirs := file{Name: o.Text("filename"), Subfolder: o.Text("subfolder"), Type: o.Text("type")}
			if theirs.Type == "" {
				theirs.Type = kindOutput
			}
			ours, err := r.fetch(ctx, theirs, cached)
			if err != nil {
				return nil, fmt.Errorf("copy %s: %w", nameOf(theirs), err)
			}
			if ours != theirs {
				o = o.With("filename", quote(ours.Name))
				if ours.Subfolder != theirs.Subfolder {
					o = o.With("subfolder", quote(ours.Subfolder))
				}
			}
			items[j] = o.JSON()
		}
		raw, err := json.Marshal(items)
		if err != nil {
			return nil, err
		}
		ui.Set(m.Name, raw)
	}
	return ui.JSON(), nil
}

// fetch copies one file of the worker. A node that was cached names the file of an
// earlier run, which has its name already. One that the worker does not hand out,
// that is larger than the file store or slower than an interrupt, keeps its name and is relayed when asked for.
func (r *run) fetch(ctx context.Context, theirs file, cached bool) (file, error) {
	p, w := r.pool, r.worker
	if _, err := resultName(theirs); err != nil || theirs.Type == kindInput {
		return theirs, nil
	}
	p.mu.Lock()
	ours, known := w.names[theirs]
	p.mu.Unlock()
	if known && cached && (p.store.has(ours) || p.origin(ours) == origin{w.registration.Name, theirs}) {
		return ours, nil
	}
	for {
		err := r.retryStore(ctx, func(ctx context.Context) (err error) {
			ours, err = r.storeResult(ctx, theirs)
			return err
		})
		if errors.Is(err, blobstore.ErrFull) { // another worker would fare no better
			return ours, &comfy.PromptError{Type: "storage_full", Message: fmt.Sprintf("cannot store %s: %v", nameOf(theirs), err)}
		}
		if !errors.Is(err, blobstore.ErrExists) {
			return ours, err
		}
	}
}

// storeResult stores one file of the worker under a new name, and returns that name.
func (r *run) storeResult(ctx context.Context, theirs file) (file, error) {
	p, w := r.pool, r.worker
	ours, err := resultName(theirs)
	if err == nil {
		ours, err = p.store.claim(ctx, ours)
	}
	if err != nil {
		return theirs, err
	}
	p.remember(w, theirs, ours)
	err = r.copyOf(ctx, theirs, ours)
	var refused *statusError
	if errors.As(err, &refused) || errors.Is(err, errTooLarge) || errors.Is(err, blobstore.ErrBadKey) || errors.Is(err, comfy.ErrInterrupted) {
		w.log.Warn("cannot copy the output of a comfyui worker", "file", nameOf(theirs), "error", err)
		return ours, nil
	}
	if err != nil {
		p.store.release(ours)
		p.forget(w, theirs, ours)
	}
	return ours, err
}

// retryStore repeats op while the blob store is unreachable, until the prompt is interrupted.
// An outage of the store thus delays a prompt, and does not count as a lost worker.
func (r *run) retryStore(ctx context.Context, op func(context.Context) error) error {
	for failures := 0; ; failures++ {
		err := op(ctx)
		if !errors.Is(err, blobstore.ErrUnreachable) {
			return err
		}
		if failures == 0 {
			r.worker.log.Warn("a prompt waits for the blob store", "prompt_id", r.prompt.ID, "error", err)
		}
		select {
		case <-time.After(storeRetry):
		case <-r.halted:
			return comfy.ErrInterrupted
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func (r *run) copyOf(storeCtx context.Context, theirs, ours file) error {
	ctx, stalled, end := r.transfer(storeCtx)
	defer end()
	resp, err := r.api.view(ctx, theirs, nil)
	if err == nil {
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return &statusError{"/view", resp.StatusCode, nil}
		}
		err = r.pool.store.put(storeCtx, ours, &progressReader{resp.Body, stalled, r.pool.cfg.Silence}) // the store has its own timeout
	}
	if cause := context.Cause(ctx); err != nil && cause != nil && !isStoreError(err) {
		err = cause
	}
	return err
}

func isStoreError(err error) bool {
	return errors.Is(err, blobstore.ErrUnreachable) || errors.Is(err, blobstore.ErrFull) || errors.Is(err, blobstore.ErrExists)
}

// transfer is the time in which a file goes from or to the worker: it ends when
// stalled fires, and soon after an interrupt, which waits for it.
func (r *run) transfer(ctx context.Context) (tctx context.Context, stalled *time.Timer, end func()) {
	tctx, cancel := context.WithCancelCause(ctx)
	stalled = time.AfterFunc(r.pool.cfg.Silence, func() { cancel(fmt.Errorf("no bytes transferred in %v", r.pool.cfg.Silence)) })
	var watch sync.WaitGroup
	watch.Go(func() {
		select {
		case <-r.halted:
		case <-tctx.Done():
			return
		}
		if backoff.Sleep(tctx, r.pool.cfg.Halt) {
			cancel(comfy.ErrInterrupted)
		}
	})
	return tctx, stalled, func() {
		stalled.Stop()
		cancel(nil)
		watch.Wait()
	}
}

// progressReader puts a timer off as long as bytes come.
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

func (p *Pool) origin(f file) origin {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.origins[f]
}

func (p *Pool) remember(w *worker, theirs, ours file) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(w.names) >= maxNames {
		clear(w.names)
	}
	if len(p.origins) >= maxOrigins {
		clear(p.origins)
	}
	w.names[theirs] = ours
	p.origins[ours] = origin{w.registration.Name, theirs}
}

func (p *Pool) forget(w *worker, theirs, ours file) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(w.names, theirs)
	delete(p.origins, ours)
}

// uploadInputs gives the worker the files of the coordinator that the prompt names, and
// has the prompt name them as the worker does.
func (r *run) uploadInputs(ctx context.Context, g graph) (graph, error) {
	out := g.copied()
	for _, id := range g.ids {
		n := out.nodes[id]
		for _, m := range n.inputs.Members() {
			value, ok := asText(m.Value)
			if !ok || value == "" || len(value) > maxNameLen {
				continue
			}
			f := annotated(value)
			if valid(f) != nil || !r.pool.store.has(f) {
				continue
			}
			var theirs file
			err := r.retryStore(ctx, func(ctx context.Context) (err error) {
				theirs, err = r.upload(ctx, f)
				return err
			})
			if errors.Is(err, fs.ErrNotExist) {
				continue // dropped meanwhile: the worker says what is missing
			}
			if err != nil {
				return g, fmt.Errorf("upload to the worker %s: %w", nameOf(f), err)
			}
			if theirs != f {
				n.inputs.Set(m.Name, quote(annotation(theirs, value)))
			}
		}
		out.nodes[id] = n
	}
	return out, nil
}

// upload uploads a file unless the worker has had it on this connection.
func (r *run) upload(ctx context.Context, f file) (file, error) {
	p, w := r.pool, r.worker
	if err := p.store.awaitIndex(ctx, f); err != nil {
		return f, err
	}
	sum, err := p.store.sum(ctx, f)
	if err != nil {
		return f, err
	}
	key := sent{f, sum}
	p.mu.Lock()
	theirs, done := w.sent[key]
	if !done {
		for name, ours := range w.names { // it made the file itself
			if ours == f && p.origins[f] == (origin{w.registration.Name, name}) {
				theirs, done = name, true
			}
		}
	}
	p.mu.Unlock()
	if done {
		return theirs, nil
	}
	content, err := p.store.open(ctx, f)
	if err != nil {
		return f, err
	}
	defer content.Close()
	tctx, stalled, end := r.transfer(ctx)
	defer end()
	theirs, err = r.api.upload(tctx, "/upload/image", w.storableName(f), false, nil, &progressReader{content, stalled, p.cfg.Silence})
	if err != nil {
		if isStoreError(err) {
			return f, err
		}
		return f, cmp.Or(context.Cause(tctx), err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(w.sent) >= maxNames {
		clear(w.sent)
	}
	w.sent[key] = theirs
	return theirs, nil
}

// forgetFiles makes the next try give all files again; it reports whether any were
// given before.
func (r *run) forgetFiles() bool {
	r.pool.mu.Lock()
	defer r.pool.mu.Unlock()
	any := len(r.worker.sent) > 0
	clear(r.worker.sent)
	return any
}

// answer is a response that the coordinator makes itself.
func answer(status int, contentType string, body []byte) *http.Response {
	h := http.Header{}
	if contentType != "" {
		h.Set("Content-Type", contentType)
	}
	return &http.Response{
		StatusCode: status, Status: http.StatusText(status), Header: h, ContentLength: int64(len(body)), Body: io.NopCloser(bytes.NewReader(body)),
	}
}
