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
	"net/url"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
)

// Files of equal size may differ too. Before each prompt, its worker's node pack therefore gives the digests of the
// prompt's model files. The pack caches them, so that costs one request. Other workers are asked only about a file
// whose digest differs, or that no worker has read.

// hashingInGraces is how long a worker may read a prompt's model files, in multiples of Config.Grace. The default of
// 30 minutes suffices for 50 GB at 30 MB/s.
const hashingInGraces = 180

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
	if isRouteAbsent(err) {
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

// awaitDigests repeats fetchDigests until the pack has read the files. The pack delays each pending answer, after
// which onPending is called.
func (w *worker) awaitDigests(ctx context.Context, names []string, onPending func()) error {
	for {
		if isPending, err := w.fetchDigests(ctx, names); !isPending {
			return err
		}
		onPending()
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

// compareDigests records the digests of the run's worker, and then those of each other worker that has different ones.
// If no worker has read a file yet, all read it at once. A worker that joins later reads it before its own first
// prompt. An interrupt ends the wait.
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
	awaitPeers := r.askPeers(ctx, names, func(_ *worker, name string) bool {
		return !slices.ContainsFunc(r.pool.liveWorkersLocked(), func(w *worker) bool { _, isKnown := w.digests[name]; return isKnown })
	})
	err := r.awaitOwnDigests(ctx, names)
	if err != nil {
		cancel()
	}
	awaitPeers()
	r.askPeers(ctx, names, func(o *worker, name string) bool {
		return err == nil && o.digests[name].differsFrom(r.worker.digests[name])
	})()
	if r.isInterrupted() {
		return comfy.ErrInterrupted
	}
	return err
}

// awaitOwnDigests records the digests of the run's worker. Pool.State reports the wait.
func (r *run) awaitOwnDigests(parent context.Context, names []string) error {
	setHashing := func(names []string) {
		r.pool.mu.Lock()
		defer r.pool.mu.Unlock()
		r.hashing = names
	}
	defer setHashing(nil)
	timeout := hashingInGraces * r.pool.cfg.Grace
	ctx, cancel := context.WithTimeout(parent, timeout)
	defer cancel()
	err := r.worker.awaitDigests(ctx, names, func() { setHashing(names) })
	if err == nil || parent.Err() != nil || ctx.Err() == nil {
		return err
	}
	failure := &comfy.PromptError{Type: "worker_failed", Message: fmt.Sprintf(
		"worker %s has not read %s within %v; check its disk", r.Worker(), strings.Join(names, ", "), timeout)}
	if err := r.passOn(failure); err != nil {
		return err
	}
	return failure
}

// askPeers requests the digests from each other worker for which a name is due. isDue is called under the pool's lock.
// The caller must call await, which waits at most Config.Grace. A slower worker compares before its own next prompt.
func (r *run) askPeers(ctx context.Context, names []string, isDue func(o *worker, name string) bool) (await func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	var peers sync.WaitGroup
	r.pool.mu.Lock()
	defer r.pool.mu.Unlock()
	for _, o := range r.pool.workers {
		if o != r.worker && o.canDigest() && slices.ContainsFunc(names, func(name string) bool { return isDue(o, name) }) {
			peers.Go(func() {
				if err := o.awaitDigests(ctx, names, func() {}); err != nil && !errors.Is(context.Cause(ctx), context.Canceled) {
					o.log.Warn("cannot read the digests of model files; the worker compares them before its next prompt", "files", names, "error", err)
				}
			})
		}
	}
	return func() {
		defer cancel(nil)
		timer := time.AfterFunc(r.pool.cfg.Grace, func() { cancel(context.DeadlineExceeded) })
		defer timer.Stop()
		peers.Wait()
	}
}

// judgeDigestError returns the result of a run for an error of verifyModels. The prompt has not been submitted, so a
// request that fails on its way uses no attempt.
func (r *run) judgeDigestError(ctx context.Context, err error) error {
	if isUndelivered(err) {
		return r.judgeRefusal(ctx, err)
	}
	if _, isBroken := errors.AsType[*url.Error](err); isBroken {
		return &workerFault{err: err}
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
