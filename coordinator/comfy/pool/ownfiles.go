// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"io"
	"maps"
	"math"
	"net/http"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// A worker's own files are those that its user put into its folders. Its menus list only the top level of
// the input folder, so the pool probes for a file with GET /view, and caches the answer per connection.
const (
	probesAtOnce     = 4       // per worker
	maxQueuedProbes  = 1024    // per worker
	maxOwnFiles      = 1 << 17 // cached answers per worker; more than the values of a batch
	probesPerRefresh = 64      // cached answers that are checked again in each Config.Refresh
	// maxDigestBytes is the size above which a file gets a digest only if two workers' copies have equal size.
	maxDigestBytes = 64 << 20
	// locateTimeout is how long a submission waits for one file. The probe continues while bytes arrive.
	locateTimeout = 2 * time.Second
	// ownFileTTL is how long an answer is cached after its last use.
	ownFileTTL = 10 * time.Minute
)

// ownFile is a worker's answer about one of its own files.
type ownFile struct {
	exists bool
	size   int64  // in bytes; -1 if the worker does not report it
	digest string // SHA-256 in hexadecimal; may be empty above maxDigestBytes
}

// differsFrom reports whether two existing files are known to have different content.
func (f ownFile) differsFrom(other ownFile) bool {
	return f.size >= 0 && other.size >= 0 && f.size != other.size || f.digest != "" && other.digest != "" && f.digest != other.digest
}

// ownFileEntry is the cached state of one file on one worker. The pool's lock guards it.
type ownFileEntry struct {
	ownFile
	isKnown   bool // the worker has answered
	isOverdue bool // the last probe failed, or outlasted a submission
	isAwaited bool // a routing decision was made without an answer
	isAnySize bool // probes compute a digest above maxDigestBytes too
	etag      string
	probed    time.Time     // when the last probe was queued
	used      time.Time     // by a submission or by routing
	done      chan struct{} // closed when the current probe ends; nil without one
}

// ownFiles is a worker's cache and its queue of probes.
type ownFiles struct {
	entries map[file]*ownFileEntry // guarded by the pool's lock
	probes  chan file
}

func newOwnFiles() ownFiles {
	return ownFiles{entries: map[file]*ownFileEntry{}, probes: make(chan file, maxQueuedProbes)}
}

// mayBeOwnFile reports whether a name can mean a worker's own file. The farm's names and its copies on workers cannot.
func (p *Pool) mayBeOwnFile(f file) bool {
	return f.Check() == nil && !isRelocated(f) && !p.store.IsIssued(f)
}

// LocateFile implements comfy.FileLocator.
func (p *Pool) LocateFile(ctx context.Context, f comfy.FileRef) bool {
	if !p.mayBeOwnFile(f) {
		return false
	}
	var entries []*ownFileEntry
	var pending []chan struct{}
	p.mu.Lock()
	for _, w := range p.liveWorkersLocked() {
		e := w.ownEntry(f)
		w.queueProbe(f, e)
		if entries = append(entries, e); e.done != nil && !e.isOverdue {
			pending = append(pending, e.done)
		}
	}
	p.mu.Unlock()

	ctx, cancel := context.WithTimeout(ctx, locateTimeout)
	defer cancel()
	for _, done := range pending {
		select {
		case <-done:
		case <-ctx.Done():
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	return mayHaveOwnFile(f, entries)
}

// ConfirmFile implements comfy.FileLocator.
func (p *Pool) ConfirmFile(ctx context.Context, f comfy.FileRef) bool {
	var entries []*ownFileEntry
	var pending []chan struct{}
	p.mu.Lock()
	for _, w := range p.liveWorkersLocked() {
		e := w.ownEntry(f)
		if entries = append(entries, e); e.done != nil {
			pending = append(pending, e.done)
		}
	}
	p.mu.Unlock()
	isFound := func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return slices.ContainsFunc(entries, func(e *ownFileEntry) bool { return e.exists })
	}
	for _, done := range pending {
		if isFound() {
			return true
		}
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return mayHaveOwnFile(f, entries)
}

// mayHaveOwnFile reports whether a worker may have f. entries are those of the connected workers, and it marks the
// unanswered ones as overdue. The pool's lock is held.
func mayHaveOwnFile(f file, entries []*ownFileEntry) bool {
	mayExist := len(entries) == 0 && f.Type == kindInput && f.Subfolder != "" // the menus of absent workers list only the top level
	for _, e := range entries {
		e.isOverdue = e.isOverdue || e.done != nil || !e.isKnown
		mayExist = mayExist || e.exists || e.isOverdue
	}
	return mayExist
}

// ownFile returns the cached answer of a worker about f, and whether there is one. If there is none, it
// queues a probe, whose answer makes the scheduler decide again. The lock is held.
func (p *Pool) ownFile(w *worker, f file) (info ownFile, isKnown bool) {
	if !w.live || !p.mayBeOwnFile(f) {
		return ownFile{}, false
	}
	e := w.ownEntry(f)
	if !e.isKnown {
		e.isAwaited = true
		if e.probed.IsZero() {
			w.queueProbe(f, e)
		}
	}
	return e.ownFile, e.isKnown
}

// canLoad reports whether a prompt whose input names a file may go to w. If no worker has the file, any may
// take the prompt, because a node pack's loader can give the value another meaning. A bound file has a
// snapshot, so its prompt does not wait for an absent worker. The lock is held.
func (p *Pool) canLoad(w *worker, value string, isBound bool) bool {
	f := parseAnnotated(value)
	if p.store.Has(f) || !p.mayBeOwnFile(f) || p.hasOwnFile(w, f) {
		return true
	}
	isProbing := false
	for _, other := range p.knownWorkersLocked() {
		if p.hasOwnFile(other, f) && (other.live || !isBound) {
			return false
		}
		e := other.own.entries[f]
		isProbing = isProbing || e != nil && !e.isKnown && !e.isOverdue
	}
	return !isProbing
}

// hasOwnFile reports whether w has its own file f. A probe's answer is more recent than the menus. The lock is held.
func (p *Pool) hasOwnFile(w *worker, f file) bool {
	info, isKnown := p.ownFile(w, f)
	if isKnown && (info.exists || !w.lists(f)) {
		return info.exists
	}
	return w.lists(f) // also if /view refuses the name, or a node pack lists another folder
}

// lists reports whether a menu of the worker offers f. The pool's lock is held.
func (w *worker) lists(f file) bool { return f.Type == kindInput && w.listed[formatAnnotated(f, "")] }

// ownEntry returns the entry of f, which it creates if necessary, and marks it as used. The pool's lock is held.
func (w *worker) ownEntry(f file) *ownFileEntry {
	e := w.own.entries[f]
	if e == nil {
		if len(w.own.entries) >= maxOwnFiles {
			w.dropOwnFiles(func(*ownFileEntry) bool { return true })
		}
		e = &ownFileEntry{}
		w.own.entries[f] = e
	}
	e.used = time.Now()
	return e
}

// dropOwnFiles removes the matching entries that have no probe. Waiting prompts then ask for theirs again.
// The pool's lock is held.
func (w *worker) dropOwnFiles(matches func(*ownFileEntry) bool) (hasDropped bool) {
	before := len(w.own.entries)
	maps.DeleteFunc(w.own.entries, func(_ file, e *ownFileEntry) bool { return e.done == nil && matches(e) })
	if hasDropped = len(w.own.entries) < before; hasDropped {
		w.pool.revision++
	}
	return hasDropped
}

// queueProbe starts a probe unless one is under way or the queue is full. The pool's lock is held.
func (w *worker) queueProbe(f file, e *ownFileEntry) {
	if e.done != nil {
		return
	}
	select {
	case w.own.probes <- f:
		e.done, e.probed = make(chan struct{}), time.Now()
	default:
	}
}

// probeFiles sends the queued probes and refreshes the cache until the connection ends. It then empties the cache.
func (w *worker) probeFiles(ctx context.Context) error {
	var g errgroup.Group
	for range probesAtOnce {
		g.Go(func() error {
			for {
				select {
				case f := <-w.own.probes:
					w.probe(ctx, f)
				case <-ctx.Done():
					return nil
				}
			}
		})
	}
	t := time.NewTicker(w.pool.cfg.Refresh)
	defer t.Stop()
	for ctx.Err() == nil {
		select {
		case <-t.C:
			w.refreshOwnFiles()
		case <-ctx.Done():
		}
	}
	err := g.Wait()
	w.pool.mu.Lock()
	defer w.pool.mu.Unlock()
	for _, e := range w.own.entries {
		if e.isOverdue = true; e.done != nil {
			close(e.done)
		}
	}
	w.own = newOwnFiles()
	return err
}

// refreshOwnFiles drops unused answers, and probes for the oldest of the others again.
func (w *worker) refreshOwnFiles() {
	w.pool.mu.Lock()
	defer w.pool.mu.Unlock()
	if w.dropOwnFiles(func(e *ownFileEntry) bool { return time.Since(e.used) > ownFileTTL }) {
		w.pool.notify()
	}
	entries := w.own.entries
	oldest := slices.SortedFunc(maps.Keys(entries), func(a, b file) int { return entries[a].probed.Compare(entries[b].probed) })
	for _, f := range oldest[:min(len(oldest), probesPerRefresh)] {
		w.queueProbe(f, entries[f])
	}
}

// probe asks the worker about f and records the answer.
func (w *worker) probe(ctx context.Context, f file) {
	p := w.pool
	p.mu.Lock()
	e := w.own.entries[f]
	cached, etag, maxSize := e.ownFile, e.etag, int64(maxDigestBytes)
	if e.isAnySize {
		maxSize = math.MaxInt64 - 1
	}
	p.mu.Unlock()
	if cached.digest == "" && cached.size <= maxSize {
		etag = ""
	}

	info, etag, err := w.statFile(ctx, f, cached, etag, maxSize)
	if err != nil {
		w.log.Debug("cannot probe a file of a comfyui worker", "file", filestore.PathOf(f), "error", err)
	} else if info.digest != "" { // so that a run need not download it again
		copier{worker: w}.remember(f, workerCopy{digest: info.digest, etag: etag})
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	hasChanged := e.isAwaited || err == nil && e.isKnown && info != e.ownFile
	if err == nil {
		e.ownFile, e.etag, e.isKnown = info, etag, true
	}
	close(e.done)
	e.done, e.isOverdue, e.isAwaited = nil, err != nil, false
	if hasChanged {
		p.invalidateClasses()
		p.notify()
	}
}

// statFile describes a file of the worker and returns its ETag. It returns cached if etag is still current.
// A file of at most maxSize bytes gets a digest.
func (w *worker) statFile(ctx context.Context, f file, cached ownFile, etag string, maxSize int64) (ownFile, string, error) {
	ctx, stalled, end := copier{worker: w}.transfer(ctx)
	defer end()
	req, err := w.api.viewRequest(ctx, f, comfy.View{})
	if err != nil {
		return ownFile{}, "", err
	}
	if etag != "" {
		req.Header.Set("If-None-Match", etag)
	}
	resp, err := w.api.http.Do(req)
	if err != nil {
		return ownFile{}, "", err
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusOK:
	case http.StatusNotModified:
		return cached, etag, nil
	case http.StatusNotFound, http.StatusForbidden, http.StatusBadRequest:
		return ownFile{}, "", nil
	default:
		return ownFile{}, "", &statusError{"/api/view", resp.StatusCode, nil}
	}
	info := ownFile{exists: true, size: resp.ContentLength}
	if info.size <= maxSize {
		found, err := filestore.RecordOf(io.LimitReader(&progressReader{resp.Body, stalled, w.pool.cfg.Silence}, maxSize+1))
		if err != nil {
			return ownFile{}, "", err
		}
		if found.Size <= maxSize {
			info.size, info.digest = found.Size, found.Digest
		}
	}
	return info, resp.Header.Get("ETag"), nil
}
