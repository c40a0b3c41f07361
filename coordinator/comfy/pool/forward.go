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
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// Forward implements comfy.Backend. ComfyUI does not list the routes of its node packs, so a request goes on to the
// next worker after the answer 404 or 405.
func (p *Pool) Forward(ctx context.Context, f *comfy.Forwarded) (*http.Response, error) {
	stored, err := p.findStoredFile(ctx, f.File)
	if filestore.IsLost(err) {
		return newResponse(http.StatusNotFound, "", nil), nil
	}
	if err != nil {
		return nil, err
	}
	workers, err := p.chooseRecipients(f)
	if err != nil {
		return nil, err
	}
	var resp *http.Response
	for _, w := range workers {
		closeBody(resp)
		if resp, err = w.forward(ctx, *f, stored); err != nil {
			return nil, fmt.Errorf("worker %s: %w", w.registration.Name, withoutURL(err))
		}
		if resp.StatusCode != http.StatusNotFound && resp.StatusCode != http.StatusMethodNotAllowed {
			break
		}
	}
	return resp, nil
}

// withoutURL removes the worker's address from the error of a request.
func withoutURL(err error) error {
	if failed, ok := errors.AsType[*url.Error](err); ok {
		return failed.Err
	}
	return err
}

// findStoredFile returns the farm's file with a name, or nil if the name is none of the farm's. The error matches
// filestore.IsLost if the farm has given out the name and no longer has the file.
func (p *Pool) findStoredFile(ctx context.Context, name *file) (*comfy.StoredFile, error) {
	if name == nil {
		return nil, nil
	}
	stored, lost := p.store.Identify(ctx, *name, false)
	if !filestore.IsLost(lost) {
		return &stored, lost
	}
	isIssued, err := p.store.CheckIssued(ctx, *name)
	if err == nil && (isIssued || isRelocated(*name)) {
		return nil, lost
	}
	return nil, err
}

// chooseRecipients returns the connected workers that may answer a request, the likeliest first.
func (p *Pool) chooseRecipients(f *comfy.Forwarded) ([]*worker, error) {
	body, _ := asObject(f.Body)
	promptID := cmp.Or(body.Text("prompt_id"), f.Query.Get("prompt_id"))
	p.mu.Lock()
	defer p.mu.Unlock()
	workers := p.liveWorkersLocked()
	if len(workers) == 0 {
		return nil, &comfy.NoWorkerError{}
	}
	if i := slices.IndexFunc(workers, func(w *worker) bool { return promptID != "" && w.lease != nil && w.lease.prompt.ID == promptID }); i >= 0 {
		return workers[i : i+1], nil
	}
	if f.IsChat {
		w, err := p.findChatWorker(workers, cmp.Or(body.Text("filename"), f.Query.Get("filename")))
		return []*worker{w}, err
	}
	isAsking := func(w *worker) int { return oneIf(w.registration.Name == f.Worker) }
	slices.SortStableFunc(workers, func(a, b *worker) int { // a pack's routes often read or change its state
		return cmp.Or(cmp.Compare(isAsking(b), isAsking(a)), cmp.Compare(p.countHomes(b), p.countHomes(a)))
	})
	return workers, nil
}

// idPair is an id as the client knows it and as the worker knows it.
type idPair struct{ client, worker string }

// runningIDs returns the ids of the worker's present prompt, by the name of their parameter.
func (w *worker) runningIDs() map[string]idPair {
	w.pool.mu.Lock()
	defer w.pool.mu.Unlock()
	l := w.lease
	if l == nil || l.promptID() == "" {
		return nil
	}
	ids := map[string]idPair{"prompt_id": {l.prompt.ID, l.promptID()}}
	if client := clientOf(l.prompt); client != "" {
		ids["client_id"] = idPair{client, l.client}
	}
	return ids
}

// forward sends a request with the worker's ids and file name. stored is the file that it names, or nil.
func (w *worker) forward(ctx context.Context, f comfy.Forwarded, stored *comfy.StoredFile) (*http.Response, error) {
	f.Query = maps.Clone(f.Query)
	if stored != nil {
		c, at := copier{worker: w}, file{Type: kindTemp, Name: stored.File.Name}
		if stored.File.Type == kindInput { // a route may ignore the parameter type
			at.Type = kindInput
		}
		at = c.relocate(at, stored.Digest, true)
		if err := c.supply(ctx, at, *stored); err != nil {
			return nil, err
		}
		maps.Copy(f.Query, url.Values{"filename": {at.Name}, "subfolder": {at.Subfolder}, "type": {at.Type}})
	}
	ids := w.runningIDs()
	for name, id := range ids {
		if f.Query.Get(name) == id.client {
			f.Query.Set(name, id.worker)
		}
		if body, _ := asObject(f.Body); body.Text(name) == id.client {
			f.Body = body.With(name, quote(id.worker)).JSON()
		}
	}
	resp, err := w.api.forward(ctx, &f)
	if err != nil || ids == nil || f.Method == http.MethodHead || !strings.HasPrefix(resp.Header.Get("Content-Type"), "application/json") ||
		resp.ContentLength < 0 || resp.ContentLength > maxResponseBytes {
		return resp, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, err
	}
	restored := *resp
	restored.Body = io.NopCloser(bytes.NewReader(bytes.ReplaceAll(body, quote(ids["prompt_id"].worker), quote(ids["prompt_id"].client))))
	restored.Header.Del("Content-Length")
	return &restored, nil
}

// forward sends a client's request. The header Via keeps the node pack from taking it for the owner's, even if the
// coordinator runs on the worker's machine.
func (a api) forward(ctx context.Context, f *comfy.Forwarded) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, f.Method, a.base+f.Path, bytes.NewReader(f.Body))
	if err != nil {
		return nil, err
	}
	req.URL.RawQuery = f.Query.Encode()
	maps.Copy(req.Header, f.Header)
	req.Header.Set("Via", "1.1 distorch")
	if caller := comfy.Caller(ctx); caller != "" {
		req.Header.Set("X-Forwarded-For", caller)
	}
	return a.http.Do(req)
}
