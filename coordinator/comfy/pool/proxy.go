// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy"
)

const (
	// filesRoute, followed by a kind of files, lists the top level of that folder, the newest file first.
	filesRoute = "/internal/files/"
	jsonType   = "application/json; charset=utf-8"
)

// HasFile implements comfy.Backend.
func (p *Pool) HasFile(f comfy.FileRef) bool {
	if isStored := p.store.Has(f); isStored || p.store.IsIssued(f) {
		return isStored
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(p.knownWorkersLocked(), func(w *worker) bool { return w.lists(f) })
}

func closeBody(resp *http.Response) {
	if resp != nil {
		_ = resp.Body.Close() //nolint:errcheck // the body is not needed
	}
}

// Upload implements comfy.Backend.
func (p *Pool) Upload(ctx context.Context, u *comfy.Upload) (comfy.FileRef, error) {
	if err := u.FileRef.Check(); err != nil {
		return comfy.FileRef{}, err
	}
	if u.Original != nil {
		return p.uploadMask(ctx, u)
	}
	return p.store.Upload(ctx, u)
}

// Get implements comfy.Backend. It merges the lists of several workers, without duplicates.
func (p *Pool) Get(ctx context.Context, path string, q url.Values) (*http.Response, error) {
	if kind, ok := strings.CutPrefix(path, filesRoute); ok {
		return p.listFiles(ctx, kind)
	}
	workers := p.liveWorkers()
	if len(workers) == 0 {
		if kept := p.cache.loadPage(path, q); kept != nil {
			return kept, nil
		}
		return nil, &comfy.NoWorkerError{}
	}
	resp, err := p.proxyTo(ctx, workers, (&url.URL{Path: path}).EscapedPath(), q) // a decoded "?" must not end the path
	if err != nil {
		return nil, err
	}
	return p.cache.storePage(path, q, resp)
}

func (p *Pool) proxyTo(ctx context.Context, workers []*worker, path string, q url.Values) (*http.Response, error) {
	if !isListRoute(path) {
		return p.firstSuccess(ctx, workers, path, q)
	}
	all := mergeLists(ctx, workers, path, q)
	if all == nil {
		return p.firstSuccess(ctx, workers, path, q)
	}
	return newResponse(http.StatusOK, jsonType, toJSON(all)), nil
}

// mergeLists returns the union of the lists that workers return for a route, or nil if none returns a list.
func mergeLists(ctx context.Context, workers []*worker, path string, q url.Values) []json.RawMessage {
	answers := make([][]json.RawMessage, len(workers))
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(8)
	for i, w := range workers {
		g.Go(func() error {
			gctx, cancel := context.WithTimeout(gctx, callTimeout)
			defer cancel()
			raw, err := w.api.read(gctx, http.MethodGet, path, q, nil, maxResponseBytes)
			if err == nil {
				answers[i], _ = asList(raw)
			}
			return nil
		})
	}
	_ = g.Wait() //nolint:errcheck // a worker that fails adds nothing
	var all []json.RawMessage
	seen := map[string]bool{}
	for _, list := range answers {
		if list != nil && all == nil {
			all = []json.RawMessage{}
		}
		for _, v := range list {
			if k := canonicalJSON(v); !seen[k] {
				seen[k] = true
				all = append(all, v)
			}
		}
	}
	return all
}

// listFiles answers filesRoute from the store, because workers number their results differently. Workers' own input
// files follow the uploads.
func (p *Pool) listFiles(ctx context.Context, kind string) (*http.Response, error) {
	names, err := p.store.ListShared(ctx, kind)
	if errors.Is(err, comfy.ErrBadFile) {
		return newResponse(http.StatusBadRequest, "", nil), nil
	}
	if err != nil {
		return nil, err
	}
	if kind == kindInput {
		for _, item := range mergeLists(ctx, p.liveWorkers(), filesRoute+kind, nil) {
			name, _ := asText(item)
			if f := parseAnnotated(name); p.mayBeOwnFile(f) {
				names = append(names, f.Name)
			}
		}
	}
	listed := []string{}
	for _, name := range names {
		if !strings.HasPrefix(name, ".") { // as in ComfyUI
			listed = append(listed, name+" ["+kind+"]")
		}
	}
	return newResponse(http.StatusOK, jsonType, toJSON(listed)), nil
}

func isListRoute(path string) bool {
	return path == "/api/embeddings" || path == "/api/models" || strings.HasPrefix(path, "/api/models/") || path == "/api/extensions"
}

// firstSuccess returns the first successful response of a worker, or else the last error response.
func (p *Pool) firstSuccess(ctx context.Context, workers []*worker, path string, q url.Values) (*http.Response, error) {
	var last *http.Response
	var failed error
	for _, w := range workers {
		resp, err := w.api.forward(ctx, &comfy.Forwarded{Method: http.MethodGet, Path: path, Query: q})
		if err != nil {
			failed = err
			continue
		}
		closeBody(last)
		last = resp
		if resp.StatusCode < http.StatusBadRequest {
			return resp, nil
		}
	}
	if last == nil {
		return nil, fmt.Errorf("GET %s of the comfyui workers: %w", path, failed)
	}
	return last, nil
}

// Free implements comfy.Backend.
func (p *Pool) Free(ctx context.Context, body json.RawMessage) error {
	var g errgroup.Group
	flags, _ := asObject(body)
	isSet := func(name string) bool {
		value, _ := flags.Get(name)
		return string(value) == "true"
	}
	if p.cfg.Free != nil { // there may be no worker, or none whose node pack passes it on
		g.Go(func() error { return p.cfg.Free(ctx, isSet("unload_models"), isSet("free_memory")) })
	}
	for _, w := range p.liveWorkers() {
		g.Go(func() error {
			err := w.withCallTimeout(ctx, func(ctx context.Context) error {
				_, err := w.api.read(ctx, http.MethodPost, "/api/free", nil, body, maxErrorBytes)
				return err
			})
			if err != nil {
				return fmt.Errorf("free memory of worker %s: %w", w.registration.Name, err)
			}
			p.mu.Lock()
			defer p.mu.Unlock()
			if isSet("unload_models") || isSet("free_memory") {
				w.markCold()
				p.notify()
			}
			return nil
		})
	}
	return g.Wait()
}

// publicFlags returns those of a worker's command-line flags that restrict its page's use of outside services. Stats
// reports no others, because they may contain paths and secrets, or announce routes that the endpoint lacks.
func publicFlags(argv []string) []string {
	return slices.DeleteFunc(append([]string{}, argv...), func(flag string) bool {
		return flag != "--offline" && flag != "--disable-partner-nodes" && flag != "--disable-api-nodes"
	})
}

// Stats implements comfy.Backend: the versions of the first worker, the memory of
// all, and their devices under the workers' names.
func (p *Pool) Stats() comfy.SystemStats {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := comfy.SystemStats{System: comfy.SystemInfo{Argv: []string{}}, Devices: []comfy.DeviceStats{}}
	for i, w := range p.knownWorkersLocked() {
		ram, free := out.System.RAMTotal, out.System.RAMFree
		if i == 0 {
			out.System, out.Features = w.stats.System, w.features
			out.System.Argv = publicFlags(out.System.Argv)
		}
		if !w.live && w != p.cachedWorker { // an absent worker gives only its versions
			out.System.RAMTotal, out.System.RAMFree = ram, free
			continue
		}
		out.System.RAMTotal, out.System.RAMFree = ram+w.stats.System.RAMTotal, free+w.stats.System.RAMFree
		for _, d := range w.stats.Devices {
			d.Name = w.registration.Name + ": " + d.Name
			out.Devices = append(out.Devices, d)
		}
	}
	return out
}

// tryView returns a worker's response for one of its files, or nil if the request fails.
func (w *worker) tryView(ctx context.Context, f file, v comfy.View) *http.Response {
	resp, err := w.api.viewRange(ctx, f, v)
	if err != nil || resp.StatusCode >= http.StatusBadRequest {
		closeBody(resp)
		return nil
	}
	return resp
}
