// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/event"
)

// Defaults of Config.
const (
	defaultStorage     = 20 << 30
	defaultPoll        = 2 * time.Second
	defaultRefresh     = 20 * time.Second
	defaultGrace       = 10 * time.Second
	defaultSilence     = 30 * time.Second
	defaultHalt        = 3 * time.Second
	defaultStopTimeout = 30 * time.Second
	// DefaultLoader is the node of distorch's pack that loads a MODEL of the cluster.
	DefaultLoader = "DistorchLoadDiffusionModel"
)

// Registration is one worker that an operator has added.
type Registration struct {
	Name string
	URL  string // as ParseURL returns it
	// Scaled marks a worker that is started and stopped with the length of the queue.
	Scaled bool
	// Closing means that it gets no further prompt, because it is about to end or its node is paused.
	Closing bool
	// SealedAuthorization is the encrypted Authorization header for its proxy, or empty. See Config.Unseal.
	SealedAuthorization string
}

// Config configures a Pool. Zero values select the defaults.
type Config struct {
	// Workers calls fn with all registrations, at once and after every change, until ctx ends.
	Workers func(ctx context.Context, fn func([]Registration)) error
	// Models returns the cluster's models. If it is nil, no loader is replaced.
	Models func() []Model
	// RunsRecordedModels reports whether a device of the cluster runs recorded models; nil: none does.
	RunsRecordedModels func() bool
	// Precision is given to the loaders that replace others. Empty means exact.
	Precision string
	// Free evicts the cluster's idle models for POST /free; may be nil.
	Free func(ctx context.Context, unloadModels, freeMemory bool) error
	// Blobs stores uploads and results. If it is nil, they are stored in the folder Dir.
	Blobs blobstore.Store
	Dir   string
	// Pinned reports whether a queued or running prompt names a file, which is then not evicted.
	// It is called without the pool's locks, and may be nil.
	Pinned func(comfy.FileRef) bool
	// Memory is a folder that caches the node classes and pages of scaled workers, for the time when none of them
	// runs. Empty disables the cache.
	Memory string
	// Connection returns the connection line for the node packs of scaled workers. If it is nil, they use their own.
	Connection func(ctx context.Context) (string, error)
	// WorkerConnection returns a registered worker's own line. If it is nil, such workers get Connection.
	WorkerConnection func(ctx context.Context, worker Registration) (string, error)
	// Unseal decrypts the SealedAuthorization of a registration. It may be nil if none has one.
	Unseal func(worker Registration) (string, error)
	// ConnectRegistered gives Connection also to registered workers whose node pack has no line.
	ConnectRegistered bool
	// EvictsAny allows the eviction of results that no client has downloaded.
	EvictsAny bool
	// Storage limits the stored files in bytes. The least recently used files are evicted.
	Storage int64
	Loader  string        // class that loads a model of the cluster
	Poll    time.Duration // interval of polling a worker's queue
	Refresh time.Duration // interval of fetching a worker's node classes
	// Grace is how long a worker may be unreachable in the middle of a prompt. One
	// that refuses connections is lost at once.
	Grace time.Duration
	// Silence is the timeout of a ping. It is long, because a ComfyUI that loads a model answers late.
	Silence time.Duration
	// Halt is how long a file transfer from or to a worker may continue after the prompt is interrupted.
	Halt time.Duration
	// StopTimeout is how long a cancelled prompt waits for its worker to stop. It then ends without the worker.
	StopTimeout time.Duration
	Transport   http.RoundTripper // for tests
	Events      event.Sink        // receives the connections and losses of workers; may be nil
	Log         *slog.Logger
}

// Pool implements comfy.Backend. It has workers only while Run is running.
type Pool struct {
	cfg   Config
	log   *slog.Logger
	http  *http.Client
	store *filestore.Store
	cache *workerCache // nil without Config.Memory

	inputFailures inputFailures

	mu           sync.Mutex
	workers      map[string]*worker // by name
	cachedWorker *worker            // stands for the scaled workers while none is connected; nil if none is cached
	changed      chan struct{}      // closed when a worker connects, disconnects or becomes free
	info         map[string]json.RawMessage
	stale        chan struct{}  // closed when info is out of date
	models       []Model        // as in info
	runsRecorded bool           // the last result of Config.RunsRecordedModels
	offers       []offeredModel // cache of offeredModels; may be nil
	leases       int64          // number of leases so far, which orders the workers by last use
	origins      map[file]origin
	cuts         cutState
	absent       absentState
	homes        map[string]home // by pack; see homeOf
	uneven       unevenness      // see Pool.unevenness
	// adoptions counts the unreleased leases of Adopt, by worker.
	adoptions map[string]int

	revision  uint64        // see comfy.Scheduler
	offerSeen chan struct{} // stale when revision was last raised
	unloads   uint64        // of all workers, so that a worker that is registered again has a new count
}

// origin is the worker that produced a result, with the file's name there.
type origin struct {
	worker string
	file   file
}

const maxOrigins = 100_000

var _ comfy.Backend = (*Pool)(nil)

// New validates the configuration and opens the files that an earlier process has stored.
func New(cfg Config) (*Pool, error) {
	if cfg.Workers == nil || cfg.Dir == "" && cfg.Blobs == nil {
		return nil, errors.New("comfy pool: workers and a folder are both needed")
	}
	cfg.ConnectRegistered = cfg.ConnectRegistered && cfg.Connection != nil
	if cfg.Models == nil {
		cfg.Models = func() []Model { return nil }
	}
	if cfg.Storage <= 0 {
		cfg.Storage = defaultStorage
	}
	if cfg.Loader == "" {
		cfg.Loader = DefaultLoader
	}
	for _, d := range []struct {
		value *time.Duration
		or    time.Duration
	}{{&cfg.Poll, defaultPoll}, {&cfg.Refresh, defaultRefresh}, {&cfg.Grace, defaultGrace}, {&cfg.Silence, defaultSilence}, {&cfg.Halt, defaultHalt}, {&cfg.StopTimeout, defaultStopTimeout}} {
		if *d.value <= 0 {
			*d.value = d.or
		}
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Transport == nil {
		cfg.Transport = newTransport()
	}
	p := &Pool{
		cfg: cfg, log: cfg.Log, http: newClient(cfg.Transport),
		workers: map[string]*worker{}, changed: make(chan struct{}), stale: make(chan struct{}), origins: map[file]origin{},
		absent: newAbsentState(), homes: map[string]home{}, cuts: cutState{stateful: map[string]int{}},
	}
	var err error
	p.store, err = filestore.New(context.Background(), filestore.Config{
		Blobs: cfg.Blobs, Dir: cfg.Dir, Limit: cfg.Storage, Pinned: cfg.Pinned, EvictsAny: cfg.EvictsAny, OnSpace: p.announceSpace, Log: cfg.Log,
	})
	if err != nil {
		return nil, err
	}
	p.absent.isLoaded = cfg.Blobs == nil
	if cfg.Memory != "" {
		if p.cache, err = openWorkerCache(cfg.Memory); err != nil {
			return nil, err
		}
		if err := p.restoreCachedWorker(); err != nil { // the next scaled worker fills the cache again
			p.log.Warn("cannot read the cached node classes of comfyui workers", "error", err)
		}
	}
	return p, nil
}

// Run follows the registrations and keeps a connection to each worker until ctx
// ends.
func (p *Pool) Run(ctx context.Context) error {
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		return p.cfg.Workers(gctx, func(all []Registration) { p.syncWorkers(gctx, g, all) })
	})
	g.Go(func() error { return p.followModels(gctx) })
	g.Go(func() error { p.keepDescriptions(gctx); return nil })
	g.Go(func() error {
		p.store.LoadIndex(gctx)
		return nil
	})
	g.Go(func() error { p.store.TrackDownloads(gctx); return nil })
	err := g.Wait()
	if t, ok := p.cfg.Transport.(interface{ CloseIdleConnections() }); ok {
		t.CloseIdleConnections()
	}
	return err
}

// syncWorkers starts and stops workers to match the registrations.
func (p *Pool) syncWorkers(ctx context.Context, g *errgroup.Group, all []Registration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	want := map[string]Registration{}
	for _, r := range all {
		if w := p.workers[r.Name]; w != nil && w.closing != r.Closing {
			w.closing = r.Closing
			p.notify()
		}
		want[r.Name] = r
	}
	for name, w := range p.workers {
		if want[name].withoutClosing() != w.registration {
			w.stop()
			delete(p.workers, name)
			p.stopAwaitingHome(name)
			p.invalidateClasses()
			p.notify()
		}
	}
	for name, r := range want {
		if p.workers[name] != nil {
			continue
		}
		delete(p.absent.removed, name)
		wctx, stop := context.WithCancel(ctx)
		w := &worker{
			pool: p, registration: r.withoutClosing(), closing: r.Closing, stop: stop, log: p.log.With("worker", r.Name),
			api: api{base: r.URL, http: p.clientFor(r)}, client: newClientID(),
			refresh: make(chan struct{}, 1), own: newOwnFiles(),
		}
		p.workers[name] = w
		g.Go(func() error { defer stop(); return w.run(wctx) })
	}
}

// withoutClosing returns the registration with Closing cleared.
func (r Registration) withoutClosing() Registration {
	r.Closing = false
	return r
}

// followModels polls the cluster's models, so that ObjectInfo lists the current ones.
func (p *Pool) followModels(ctx context.Context) error {
	t := time.NewTicker(p.cfg.Poll)
	defer t.Stop()
	for {
		models := slices.Clone(p.cfg.Models())
		slices.SortFunc(models, compareModels)
		runsRecorded := p.cfg.RunsRecordedModels != nil && p.cfg.RunsRecordedModels()
		p.mu.Lock()
		if !slices.EqualFunc(models, p.models, Model.equal) || runsRecorded != p.runsRecorded {
			p.models, p.runsRecorded = models, runsRecorded
			p.invalidateClasses()
			p.notify()
		}
		p.mu.Unlock()
		select {
		case <-t.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// notify wakes the parts and callers that wait for a worker. The lock is held.
func (p *Pool) notify() {
	p.serveWaitingParts()
	close(p.changed)
	p.changed = make(chan struct{})
}

// invalidateClasses invalidates the cached node classes and model names. The lock is held.
func (p *Pool) invalidateClasses() {
	p.info, p.offers = nil, nil
	close(p.stale)
	p.stale = make(chan struct{})
}

// Changed implements comfy.Backend.
func (p *Pool) Changed() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.changed
}

// liveWorkersLocked returns the connected workers, sorted by name. The lock is held.
func (p *Pool) liveWorkersLocked() (out []*worker) {
	for _, name := range slices.Sorted(maps.Keys(p.workers)) {
		if w := p.workers[name]; w.live {
			out = append(out, w)
		}
	}
	return out
}

// liveWorkers is liveWorkersLocked for callers that do not hold the lock.
func (p *Pool) liveWorkers() []*worker {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.liveWorkersLocked()
}

// ObjectInfo implements comfy.Backend. Loaders also list the cluster's models if a
// worker can run those.
func (p *Pool) ObjectInfo() (map[string]json.RawMessage, <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.info == nil {
		var all []map[string]class
		replaces := false
		for _, w := range p.knownWorkersLocked() {
			all = append(all, w.classes)
			_, has := w.classes[p.cfg.Loader]
			replaces = replaces || has
		}
		p.info = mergeClasses(all)
		delete(p.info, sendClass)
		delete(p.info, receiveClass)
		hideWorkerCopies(p.info)
		if replaces {
			p.offerModels()
			p.offerParts()
		}
	}
	return p.info, p.stale
}

// Replacements implements comfy.Backend.
func (p *Pool) Replacements() map[string]comfy.Replacement {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := map[string]comfy.Replacement{}
	for _, w := range p.knownWorkersLocked() {
		for old := range w.renamed {
			if by, ok := w.replacement(old); ok && out[old].Class == "" {
				out[old] = by
			}
		}
	}
	return out
}

// replacement returns the successor of a removed class, and whether the worker has it. The lock is held.
func (w *worker) replacement(old string) (comfy.Replacement, bool) {
	if all := w.renamed[old]; len(all) > 0 {
		_, there := w.classes[all[0].Class]
		return all[0], there
	}
	return comfy.Replacement{}, false
}

// WorkerState describes a registered worker.
type WorkerState struct {
	Registration
	Live     bool
	Problem  string // why it takes no prompts, or why its node pack cannot use the cluster
	Version  string // of ComfyUI
	Classes  int
	Busy     bool // runs a prompt of this pool
	Queued   int  // prompts of other clients in its own queue
	Prompts  int64
	Lost     int64 // prompts that it lost
	Replaces bool  // has the node that loads a model of the cluster, and is connected
	Devices  []comfy.DeviceStats
	// Differences are sentences that name how it differs from other workers in state, node inputs and files.
	Differences []string
}

// State returns all workers, sorted by name.
func (p *Pool) State() (out []WorkerState) {
	p.mu.Lock()
	defer p.mu.Unlock()
	report := p.newDifferenceReport()
	for _, name := range slices.Sorted(maps.Keys(p.workers)) {
		w := p.workers[name]
		_, replaces := w.classes[p.cfg.Loader]
		problem := w.problem
		if w.live {
			problem = p.packProblem(w)
			replaces = replaces && problem == ""
			if w.lease != nil && w.lease.hashing != nil {
				problem = "its prompt waits while it computes the SHA-256 of " + strings.Join(w.lease.hashing, ", ") + "; check its disk if this lasts"
			}
			if w.stuck != "" {
				problem = "it still runs a cancelled prompt, and gets no other until that ends; restart its ComfyUI if this lasts"
			}
		}
		out = append(out, WorkerState{
			Registration: w.registration, Live: w.live, Problem: problem, Version: w.stats.System.ComfyUIVersion,
			Classes: len(w.classes), Busy: w.lease != nil, Queued: w.foreign, Prompts: w.prompts, Lost: w.lost,
			Replaces: replaces, Devices: w.stats.Devices, Differences: append(p.describeHomes(w), report.describe(w)...),
		})
	}
	return out
}

// newClientID returns the id under which the farm submits prompts to a worker. Its form must not change,
// because comfyui/cluster/endpoint/outage.py recognises the farms of all releases by it.
func newClientID() string { return "distorch-" + strings.ToLower(rand.Text()) }
