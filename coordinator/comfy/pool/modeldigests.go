// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy"
)

// Files of equal size may differ too. Before each prompt, its worker's node pack therefore gives the digests of the
// prompt's model files. The pack caches them, so that costs one request. Other workers are asked only about a file
// whose digest is unknown or differs.

// errModelsDiffer gives a prompt back to the queue, where checkModels holds it.
var errModelsDiffer = fmt.Errorf("%w: a model file differs among the workers", comfy.ErrWorkerFault)

// fileDigests has the SHA-256 digests of a worker's files with one name, by model folder. It is replaced, never modified.
type fileDigests map[string]string

// digestOf returns the digest of the worker's file with the key folder/name, or "". The pool's lock is held.
func (w *worker) digestOf(key string) string {
	folder, name, _ := strings.Cut(key, "/")
	return w.digests[name][folder]
}

// canDigest reports whether the worker is connected and has the node pack. The pool's lock is held.
func (w *worker) canDigest() bool { return w.live && w.hasOwnPack() }

// hasOwnPack reports whether the worker has distorch's node pack. The pool's lock is held.
func (w *worker) hasOwnPack() bool {
	_, hasLoader := w.classes[w.pool.cfg.Loader]
	return hasLoader
}

// isOwnPack reports whether a class belongs to distorch's node pack, whose loaders name the cluster's files. The pool's
// lock is held.
func (w *worker) isOwnPack(name string) bool {
	module := w.classes[name].module
	return name == w.pool.cfg.Loader || module != "" && module == w.classes[w.pool.cfg.Loader].module
}

// modelDigests returns the digests of the worker's files by name. isPending means that the pack still reads a file, and
// the result is then empty. A pack without the route gives no digests.
func (a api) modelDigests(ctx context.Context, names []string) (digests map[string]fileDigests, isPending bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, submitTimeout)
	defer cancel()
	raw, err := a.read(ctx, http.MethodPost, "/api/distorch/model-digests", nil, names, maxResponseBytes)
	if s, ok := errors.AsType[*statusError](err); ok && (s.status == http.StatusNotFound || s.status == http.StatusMethodNotAllowed) {
		return nil, false, nil
	}
	if err != nil {
		return nil, false, err
	}
	var answer struct {
		Digests map[string]fileDigests `json:"digests"`
		Pending bool                   `json:"pending"`
	}
	if err := json.Unmarshal(raw, &answer); err != nil {
		return nil, false, fmt.Errorf("/api/distorch/model-digests: %w", err)
	}
	return answer.Digests, answer.Pending, nil
}

// fetchDigests records the present digests of the worker's files with the names, unless they are pending.
func (w *worker) fetchDigests(ctx context.Context, names []string) (isPending bool, err error) {
	digests, isPending, err := w.api.modelDigests(ctx, names)
	if err != nil || isPending {
		return isPending, err
	}
	p := w.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if w.digests == nil || len(w.digests) >= maxNames {
		w.digests = map[string]fileDigests{}
	}
	isChanged := false
	for _, name := range names {
		if old := w.digests[name]; !maps.Equal(old, digests[name]) {
			isChanged, w.hasReplacedModel = true, w.hasReplacedModel || len(old) > 0
		}
		w.digests[name] = digests[name]
	}
	if isChanged && !maps.EqualFunc(p.unevenness().models, findDifferingModels(p.liveWorkersLocked()), slices.Equal) {
		p.invalidateClasses()
		p.notify()
	}
	return false, nil
}

// awaitDigests repeats fetchDigests until the pack has read the files. The pack delays each pending answer.
func (w *worker) awaitDigests(ctx context.Context, names []string) error {
	for isFirst := true; ; isFirst = false {
		isPending, err := w.fetchDigests(ctx, names)
		if !isPending {
			return err
		}
		if isFirst {
			w.log.Info("a prompt waits while a comfyui worker computes the digests of its model files", "files", names)
		}
	}
}

// refreshDigests asks again for the files that differ among the workers. Their prompts are held, so no run asks.
func (w *worker) refreshDigests(ctx context.Context) {
	w.pool.mu.Lock()
	differing := w.pool.unevenness().models
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(differing)), func(name string) bool { return len(w.digests[name]) == 0 })
	w.pool.mu.Unlock()
	if len(names) == 0 {
		return
	}
	if _, err := w.fetchDigests(ctx, names); err != nil {
		w.log.Debug("cannot read the digests of model files", "error", err)
	}
}

// findLocalModels returns the names of the model files that a graph may load on the worker, and the nodes that name
// them. The pool's lock is held.
func (w *worker) findLocalModels(g graph, outputs []string) (names, nodes []string) {
	for in, text := range (&demand{Prompt: &comfy.Prompt{Outputs: outputs}, graph: &g}).namedModels() {
		found := w.inventory.namesByText[text]
		if len(found) == 0 && (isModelName(text) || strings.EqualFold(path.Ext(text), ".onnx")) { // ComfyUI lists no size of some formats
			found = []string{text}
		}
		if len(found) > 0 && !w.isOwnPack(in.Class) {
			names, nodes = append(names, found...), append(nodes, in.Node)
		}
	}
	slices.Sort(names)
	return slices.Compact(names), nodes
}

// verifyModels returns errModelsDiffer if a model file of g differs from another worker's. If a file has been replaced
// on the worker, it has ComfyUI drop the loaded models, and returns g with loaders that do not come from the cache.
func (r *run) verifyModels(ctx context.Context, g graph) (graph, error) {
	p, w := r.pool, r.worker
	p.mu.Lock()
	var names, loaders []string
	if len(p.workers) > 1 && w.canDigest() {
		names, loaders = w.findLocalModels(g, r.prompt.Outputs)
	}
	p.mu.Unlock()
	if len(names) == 0 {
		return g, nil
	}
	if err := r.compareDigests(ctx, names); err != nil {
		return g, err
	}
	p.mu.Lock()
	var refusal *comfy.NoWorkerError
	if len(p.unevenness().models) > 0 {
		_, _, err := p.findStart(r.whole, p.liveWorkersLocked())
		refusal, _ = errors.AsType[*comfy.NoWorkerError](err)
	}
	isReplaced := w.hasReplacedModel
	p.mu.Unlock()
	if refusal != nil && refusal.Ambiguity != "" {
		return g, fmt.Errorf("%w: %s", errModelsDiffer, refusal.Ambiguity)
	}
	if !isReplaced {
		return g, nil
	}
	err := w.withCallTimeout(ctx, func(ctx context.Context) error {
		_, err := w.api.read(ctx, http.MethodPost, "/api/free", nil, map[string]bool{"unload_models": true, "free_memory": true}, maxErrorBytes)
		return err
	})
	p.mu.Lock()
	defer p.mu.Unlock()
	w.hasReplacedModel = err != nil
	w.markCold()
	return g.uncached(loaders), err // ComfyUI may apply that request only after the next prompt
}

// compareDigests records the digests of the run's worker, and then those of each other worker that has unknown or
// other ones. An interrupt ends it.
func (r *run) compareDigests(parent context.Context, names []string) error {
	ctx, cancel := context.WithCancel(parent)
	var group sync.WaitGroup
	defer group.Wait()
	defer cancel()
	group.Go(func() {
		select {
		case <-r.halted:
			cancel()
		case <-ctx.Done():
		}
	})
	var peers sync.WaitGroup
	ask := func(isDue func(o *worker, name string) bool) {
		r.pool.mu.Lock()
		defer r.pool.mu.Unlock()
		for _, o := range r.pool.workers {
			if o != r.worker && o.canDigest() && slices.ContainsFunc(names, func(name string) bool { return isDue(o, name) }) {
				peers.Go(func() {
					if err := o.awaitDigests(ctx, names); err != nil && ctx.Err() == nil { // its own next prompt compares them
						o.log.Warn("cannot read the digests of model files", "error", err)
					}
				})
			}
		}
	}
	ask(func(o *worker, name string) bool { _, isKnown := o.digests[name]; return !isKnown }) // all workers read their files at once
	err := r.worker.awaitDigests(ctx, names)
	if err != nil {
		cancel()
	}
	peers.Wait()
	ask(func(o *worker, name string) bool {
		return err == nil && o.digests[name].differsFrom(r.worker.digests[name])
	})
	if peers.Wait(); r.isInterrupted() {
		return comfy.ErrInterrupted
	}
	return err
}

// differsFrom reports whether two workers have different content in a folder.
func (d fileDigests) differsFrom(other fileDigests) bool {
	for folder, digest := range d {
		if other[folder] != "" && other[folder] != digest {
			return true
		}
	}
	return false
}
