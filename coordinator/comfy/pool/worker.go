// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"log/slog"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/internal/event"
)

const (
	firstDelay      = 200 * time.Millisecond
	maxDelay        = 15 * time.Second
	callTimeout     = 10 * time.Second
	infoTimeout     = 60 * time.Second // packs with many models list their folders first
	maxPollFailures = 3                // polls in a row that may fail while the socket lives
	maxOrphans      = 1000
	maxNames        = 100_000
)

// worker is one registered ComfyUI. The pool's mutex guards the fields after api.
type worker struct {
	pool         *Pool
	registration Registration
	log          *slog.Logger
	stop         func()
	client       string // the client id that its socket has
	refresh      chan struct{}
	api          api

	live    bool
	closing bool // gets no further prompt
	refused bool // it refuses connections: its process is gone
	session int  // grows with each connection
	problem string
	// connectProblem is why the last attempt to connect its node pack failed.
	connectProblem string
	isLineRefused  bool                    // a prompt has shown that its node pack needs a new connection line
	disconnect     context.CancelCauseFunc // ends its present connection
	setbacks       []setback               // its last failures with prompts, oldest first
	classes        map[string]class
	digest         [sha256.Size]byte              // of the answer that classes come from
	listed         map[string]bool                // input files that its nodes offer
	modelFiles     map[modelFile]bool             // model files that its loaders list
	sizes          map[modelFile]int64            // of these files in bytes, if the worker reports them
	renamed        map[string][]comfy.Replacement // successors of removed node classes
	stateReports   map[string]stateReport         // by class; nil unless its node pack has answered
	inventory      inventory
	digests        map[string]fileDigests // of the model files that prompts have named, by name; may be nil
	// hasReplacedModel means that one of those files has changed, so that ComfyUI may have its old content loaded.
	hasReplacedModel bool
	nextListing      time.Time // of its model files, at the earliest
	own              ownFiles
	stats            comfy.SystemStats
	features         json.RawMessage // its feature flags, or nil
	stuck            string          // id of a cancelled prompt that it still runs, or ""; it gets no other prompt meanwhile
	foreign          int             // prompts of other clients in its queue
	recent           []string        // ids of our last prompts on it
	loaded           []string        // see comfy.WorkerStatus.Models; replaced, never modified
	unloads          uint64          // see comfy.WorkerStatus.Unloads
	lease            *lease
	used             int64 // Pool.leases at its last lease
	prompts          int64
	lost             int64
	orphans          []string // abandoned prompts, which are withdrawn after a reconnection

	outputs map[file]storedOutput // its results on this connection, by its own name; may be nil
	copies  map[file]workerCopy   // files that were sent to it or copied from it; may be nil

	folderProbes map[string]folderProbe // by the other worker's name; may be nil
}

// run connects and polls until ctx ends. It reconnects with exponential backoff.
func (w *worker) run(ctx context.Context) error {
	delay := backoff.Retry{First: firstDelay, Max: maxDelay}
	for {
		began := time.Now()
		err := w.runConnection(ctx)
		w.markDown(err, ctx.Err() != nil)
		if ctx.Err() != nil {
			return nil
		}
		if time.Since(began) > maxDelay {
			delay.Reset()
		}
		if !delay.Wait(ctx) {
			return nil
		}
	}
}

// markDown records that a worker does not answer. final means that it was removed, or that the pool stops.
// A pool that stops does not count its workers as gone, because the next pool adopts their runs.
func (w *worker) markDown(err error, final bool) {
	w.pool.mu.Lock()
	defer w.pool.mu.Unlock()
	w.markDownLocked(err, final)
}

// markDownLocked is markDown for callers that hold the pool's lock.
func (w *worker) markDownLocked(err error, final bool) {
	p := w.pool
	wasLive, wasConnecting := w.live, w.session == 0 && w.problem == ""
	if w.live = false; !w.refused && w.session > 0 && oserror.Is(err, syscall.ECONNREFUSED) {
		w.noteEnd()
	}
	w.refused = final && p.workers[w.registration.Name] != w || oserror.Is(err, syscall.ECONNREFUSED)
	if err != nil {
		w.problem = err.Error()
	}
	if w.lease != nil {
		w.lease.wake()
	}
	if wasLive && !final && !w.closing {
		p.cfg.Events.Emit(event.WorkerChanged{Worker: w.registration.Name, URL: w.registration.URL, Lost: w.problem})
	}
	if wasLive || wasConnecting { // see awaitsPeer
		p.invalidateClasses()
		p.notify()
	}
}

// markUp records that a worker answers, and returns the prompts to withdraw.
func (w *worker) markUp() []string {
	p := w.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	w.live, w.refused, w.problem = true, false, ""
	w.session++
	w.markCold()
	clear(w.outputs)
	orphans := w.orphans
	w.orphans = nil
	if w.lease != nil {
		w.lease.wake()
	}
	p.cfg.Events.Emit(event.WorkerChanged{Worker: w.registration.Name, URL: w.registration.URL, Version: w.stats.System.ComfyUIVersion})
	p.invalidateClasses()
	p.notify()
	return orphans
}

// runConnection connects to the worker and serves that connection until it fails.
func (w *worker) runConnection(ctx context.Context) error {
	if err := w.fetchStatus(ctx); err != nil {
		return err
	}
	features, err := w.api.features(ctx)
	if err != nil {
		return err
	}
	w.pool.mu.Lock()
	w.features = features
	w.pool.mu.Unlock()
	w.connectPack(ctx)
	if err := w.fetchClasses(ctx); err != nil {
		return err
	}
	w.connectRegistered(ctx)
	s, err := dial(ctx, w.api.http, w.registration.URL, w.client)
	if err != nil {
		return fmt.Errorf("open socket: %w", err)
	}
	ctx, disconnect := context.WithCancelCause(ctx)
	defer disconnect(nil)
	w.pool.mu.Lock()
	w.disconnect = disconnect
	w.pool.mu.Unlock()
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { // unblocks the goroutines that use the socket
		<-gctx.Done()
		s.close()
		return nil
	})
	g.Go(func() error { return w.listen(gctx, s) })
	g.Go(func() error { return w.ping(gctx, s) })
	g.Go(func() error { return w.probeFiles(gctx) })
	g.Go(func() error {
		for _, id := range w.markUp() {
			if err := w.withCallTimeout(gctx, func(ctx context.Context) error { return w.api.withdraw(ctx, id) }); err != nil {
				w.log.Warn("cannot withdraw an abandoned prompt", "prompt_id", id, "error", err)
			}
		}
		return w.poll(gctx)
	})
	g.Go(func() error { w.crawlPages(gctx); return nil })
	err = g.Wait()
	return cmp.Or(context.Cause(ctx), err)
}

func (w *worker) withCallTimeout(ctx context.Context, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return call(ctx)
}

// listen passes frames to the current lease.
func (w *worker) listen(ctx context.Context, s *socket) error {
	for {
		f, err := s.read(ctx)
		if err != nil {
			return fmt.Errorf("socket: %w", err)
		}
		w.pool.mu.Lock()
		l := w.lease
		w.pool.mu.Unlock()
		if l == nil {
			continue
		}
		if err := l.enqueueFrame(ctx, f); err != nil {
			return err
		}
	}
}

// ping detects a worker that has become unresponsive without closing its socket.
func (w *worker) ping(ctx context.Context, s *socket) error {
	t := time.NewTicker(w.pool.cfg.Silence / 3)
	defer t.Stop()
	for {
		select {
		case <-t.C:
		case <-ctx.Done():
			return nil
		}
		pctx, cancel := context.WithTimeout(ctx, w.pool.cfg.Silence)
		err := s.ping(pctx)
		cancel()
		if err != nil && ctx.Err() == nil {
			return fmt.Errorf("no answer to a ping in %v: %w", w.pool.cfg.Silence, err)
		}
	}
}

// poll periodically fetches the worker's queue and node classes.
func (w *worker) poll(ctx context.Context) error {
	t := time.NewTicker(w.pool.cfg.Poll)
	defer t.Stop()
	failed := 0
	learned := time.Now()
	for {
		again := false
		select {
		case <-t.C:
		case <-w.refresh:
			again = true
		case <-ctx.Done():
			return nil
		}
		err := w.fetchStatus(ctx)
		if err == nil && (again || w.isPackPending() || time.Since(learned) >= w.pool.cfg.Refresh) {
			err = w.fetchClasses(ctx)
			w.refreshDigests(ctx)
			learned = time.Now()
			if !again { // a line that changes nothing is not sent in a loop
				w.connectRegistered(ctx)
			}
		}
		if err == nil {
			failed = 0
			continue
		}
		if failed++; failed >= maxPollFailures && ctx.Err() == nil {
			return err
		}
	}
}

// fetchStatus fetches the worker's system statistics and queue.
func (w *worker) fetchStatus(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	raw, err := w.api.stats(ctx)
	if err != nil {
		return err
	}
	var stats comfy.SystemStats
	if err := json.Unmarshal(raw, &stats); err != nil {
		return fmt.Errorf("/api/system_stats: %w", err)
	}
	q, err := w.api.queue(ctx)
	if err != nil {
		return err
	}
	p := w.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	w.stats = stats
	if w.stuck != "" && !q.has(w.stuck) {
		w.stuck = ""
		p.notify()
	}
	w.countForeign(len(q.running)+len(q.pending), q.has)
	return nil
}

// connectPack connects the node pack of a scaled worker to the cluster. If that fails, the worker still runs prompts
// that need no cluster.
func (w *worker) connectPack(ctx context.Context) {
	if !w.registration.Scaled || w.pool.cfg.Connection == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, 2*callTimeout)
	defer cancel()
	line, err := w.pool.cfg.Connection(ctx)
	if err == nil {
		err = w.api.connect(ctx, line)
	}
	if err != nil && ctx.Err() == nil {
		w.log.Warn("cannot connect the node pack of a comfyui worker to the cluster", "error", err)
	}
}

// fetchClasses asks for the node classes and the inventory.
func (w *worker) fetchClasses(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()
	raw, err := w.api.objectInfo(ctx)
	if err != nil {
		return err
	}
	p := w.pool
	p.mu.Lock()
	same := w.digest == sha256.Sum256(raw)
	p.mu.Unlock()
	if err := w.fetchInventory(ctx, !same); err != nil {
		return err
	}
	if same {
		w.retryStateReports(ctx)
		p.mu.Lock()
		defer p.mu.Unlock()
		p.remember(w, raw)
		return nil
	}
	classes, err := parseClasses(raw)
	if err != nil {
		return err
	}
	renamed, err := w.api.replacements(ctx)
	if err != nil {
		return err
	}
	reports := w.fetchStateReports(ctx, classes)
	p.mu.Lock()
	w.stateReports = reports
	w.classes, w.digest, w.listed, w.renamed = classes, sha256.Sum256(raw), listedFiles(classes), renamed
	w.modelFiles = modelFiles(classes)
	p.remember(w, raw)
	if w.live {
		p.invalidateClasses()
		p.notify()
	}
	p.mu.Unlock()
	p.cacheWorker(w, raw)
	return nil
}

// refetchClassesSoon schedules a fetch of the node classes, such as after the worker has refused a prompt that they
// allow.
func (w *worker) refetchClassesSoon() {
	select {
	case w.refresh <- struct{}{}:
	default:
	}
}

// abandon records a prompt whose outcome is no longer needed, so that it is withdrawn later.
func (w *worker) abandon(id string) {
	w.pool.mu.Lock()
	defer w.pool.mu.Unlock()
	w.lost++
	if id != "" && len(w.orphans) < maxOrphans {
		w.orphans = append(w.orphans, id)
	}
}
