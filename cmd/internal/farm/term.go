// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/fleet"
	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/store/records"
)

// term holds the parts that run while this coordinator is the dispatcher.
type term struct {
	pool      *pool.Pool
	server    *comfy.Server
	fleet     *fleet.Fleet // nil: no workers are autoscaled
	api, farm http.Handler
	done      <-chan struct{} // closed when the term ends
	isListed  *atomic.Bool    // the pool has the list of workers
}

// dispatch builds the parts of a term, and runs them until ctx ends or one of them fails.
func (f *Farm) dispatch(ctx context.Context, fence *store.Fence) error {
	isOwnEtcd := len(f.cfg.Settings.Coordinator.Etcd.Endpoints) == 0
	stored := fence.Records(isOwnEtcd)
	if err := f.migrateQueue(ctx, stored); err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	t, err := f.newTerm(ctx, stored)
	if err != nil {
		return err
	}
	g.Go(func() error { return t.pool.Run(ctx) })
	g.Go(func() error {
		return t.server.RunQueue(ctx, func() {
			g.Go(func() error {
				awaitWorkers(ctx, f.contactTimeout, func() bool { return t.isListed.Load() && t.pool.IsLoaded() }, t.pool.State)
				f.update(func() { f.term, f.problem = t, nil })
				f.cfg.Log.Debug("this coordinator runs the queue of the ComfyUI API", "blobs", f.blobs.String(), "term", fence.Revision())
				return nil
			})
			if t.fleet != nil { // only now, or it would scale for a queue that seems empty
				g.Go(func() error { return t.fleet.Run(ctx) })
			}
		})
	})
	<-ctx.Done()
	f.update(func() { f.term = nil })
	err = g.Wait()
	f.update(func() { f.term = nil }) // the queue may have become ready meanwhile
	return err
}

// migrateQueue brings the queue's records and blobs to the current storage version.
func (f *Farm) migrateQueue(ctx context.Context, stored records.Store) error {
	cluster, err := f.cfg.Store.Storage().Read(ctx, storageversion.Current)
	if err != nil {
		return err
	}
	return migrate.Queue{Records: stored, Blobs: f.blobs, Release: cluster.Release, Log: f.cfg.Log}.Migrate(ctx, cluster.IsCurrent())
}

const (
	firstContactTimeout  = 3 * time.Second
	firstContactInterval = 10 * time.Millisecond
)

// awaitWorkers waits up to timeout until the workers are listed, and each has answered or failed.
// Before that, a valid prompt would be refused because its node classes are not known yet.
func awaitWorkers(ctx context.Context, timeout time.Duration, isListed func() bool, states func() []pool.WorkerState) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	isUntried := func(w pool.WorkerState) bool { return !w.Live && w.Problem == "" }
	for !isListed() || slices.ContainsFunc(states(), isUntried) {
		if !backoff.Sleep(ctx, firstContactInterval) {
			return
		}
	}
}

func (f *Farm) newTerm(ctx context.Context, stored records.Store) (_ *term, err error) {
	t, settings := &term{done: ctx.Done(), isListed: new(atomic.Bool)}, f.cfg.Settings.Comfy
	workers := pool.Config{
		Workers: pool.Registered(f.cfg.Store), Models: f.models, RunsRecordedModels: f.runsRecordedModels, Free: f.free, Precision: settings.Precision,
		Blobs: f.blobs, Storage: int64(settings.Storage), Connection: f.scaledConnection, ConnectRegistered: true, Events: f.cfg.Events, Log: f.cfg.Log,
	}
	workers.WorkerConnection, workers.Unseal = f.workerConnection, f.unseal
	workers.Dir, workers.EvictsAny = filepath.Join(f.cfg.Dir, "values"), settings.Evict == "any"
	workers.Pinned = func(file comfy.FileRef) bool { return t.server == nil || t.server.Pinned(file) }
	queue := comfy.Config{Dir: f.cfg.Dir, Blobs: f.blobs, Records: stored, Events: f.cfg.Events, Log: f.cfg.Log}
	queue.Order, queue.MaxUploadBytes = settings.Order, int64(settings.MaxUploadSize)
	if queue.Weights, err = settings.WeightMap(); err != nil {
		return nil, fmt.Errorf("comfy.weights: %w", err)
	}
	if settings.Scale.StatefulSet != "" {
		if t.fleet, err = f.newFleet(t); err != nil {
			return nil, fmt.Errorf("scale ComfyUI workers (comfy.scale.statefulset): %w", err)
		}
		workers.Workers, workers.Memory = pool.Together(workers.Workers, t.fleet.Follow), filepath.Join(f.cfg.Dir, "known")
		queue.Resting = func() bool { return t.pool.Resting() }
	}
	follow := workers.Workers
	workers.Workers = func(ctx context.Context, update func([]pool.Registration)) error {
		return follow(ctx, func(all []pool.Registration) { update(all); t.isListed.Store(true) })
	}
	if t.pool, err = pool.New(workers); err != nil {
		return nil, err
	}
	queue.Backend = t.pool
	if t.server, err = comfy.New(queue); err != nil {
		return nil, err
	}
	t.api, t.farm = t.server.Handler(), t.server.FarmHandler()
	return t, nil
}

// serve answers a request, whose context ends with the term.
func (t *term) serve(w http.ResponseWriter, r *http.Request, isFarm bool) {
	ctx, cancel := until(r.Context(), t.done)
	defer cancel()
	h := t.api
	if isFarm {
		h = t.farm
	}
	h.ServeHTTP(w, r.WithContext(ctx))
}

// until returns a context that also ends when done is closed.
func until(ctx context.Context, done <-chan struct{}) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		select {
		case <-done:
			cancel()
		case <-ctx.Done():
		}
	}()
	return ctx, cancel
}

// newFleet returns the autoscaler that has Kubernetes run as many workers as the queue needs.
func (f *Farm) newFleet(t *term) (*fleet.Fleet, error) {
	s := f.cfg.Settings.Comfy.Scale
	return fleet.New(fleet.Config{
		Runner: f.pods, Limits: fleet.Limits{Min: s.Min, Max: s.Max, Prompts: s.Prompts, Idle: s.Idle}, Demand: t.demand, Log: f.cfg.Log,
	})
}

// connectKubernetes finds the StatefulSet of autoscaled workers, if the configuration names one.
func (f *Farm) connectKubernetes() (err error) {
	if f.pods.Name = f.cfg.Settings.Comfy.Scale.StatefulSet; f.pods.Name == "" {
		return nil
	}
	if f.pods.API, err = kubernetes.Connect(f.cfg.Settings.Kubernetes); err == nil {
		f.pods.Namespace, err = f.pods.API.Namespace()
	}
	if err != nil {
		return fmt.Errorf("scale ComfyUI workers (comfy.scale.statefulset): %w", err)
	}
	return nil
}

// demand returns the load that determines the number of workers.
func (t *term) demand() fleet.Demand {
	pending, running := t.server.Waiting()
	d := fleet.Demand{Prompts: pending + running, Asked: t.server.Asked() || !t.pool.Knows()}
	for _, w := range t.pool.State() {
		if w.Scaled && (w.Busy || w.Queued > 0) {
			d.Busy++
		}
	}
	return d
}

// models implements pool.Config.Models.
func (f *Farm) models() (out []pool.Model) {
	co := f.cluster.Load()
	if co == nil {
		return nil
	}
	plans := co.PlansByModel()
	for _, m := range co.ModelFiles() {
		model := pool.Model{ID: m.ID, File: m.File, Deployment: m.Deployment, Paths: m.Paths, Bytes: m.Bytes, Names: m.Names, MayHaveNamesake: m.MayHaveNamesake}
		model.StepSeconds, model.Devices = describePlans(plans[m.ID], m.Deployment)
		out = append(out, model)
	}
	return out
}

// runsRecordedModels implements pool.Config.RunsRecordedModels.
func (f *Farm) runsRecordedModels() bool {
	co := f.cluster.Load()
	return co != nil && co.RunsRecordedModels()
}

// free evicts the cluster's idle models.
func (f *Farm) free(ctx context.Context, unloadModels, freeMemory bool) error {
	co := f.cluster.Load()
	if co == nil {
		return nil
	}
	_, err := co.Free(ctx, coordinator.FreeRequest{UnloadModels: unloadModels, FreeMemory: freeMemory})
	return err
}
