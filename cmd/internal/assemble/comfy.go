// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/fleet"
	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/network"
	"github.com/distorch/distorch/internal/wholefile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// comfyAPI is ComfyUI's own API and the workers behind it. Without a listen address it only
// registers workers.
type comfyAPI struct {
	server   *comfy.Server
	pool     *pool.Pool
	fleet    *fleet.Fleet // nil: no workers are scaled
	line     comfyConnection
	listener net.Listener

	mu      sync.Mutex
	cluster *coordinator.Coordinator // that has the models; nil before it is there
}

// comfy opens the port that the configuration names, if it names one.
func (c Coordinator) comfy(ctx context.Context, st *store.Store, sink event.Sink) (_ *comfyAPI, err error) {
	a, cfg := &comfyAPI{}, c.Config.Comfy
	if cfg.Listen == "" || !isComfyHost(cfg.Host) {
		return a, nil
	}
	allow, err := cfg.Networks()
	if err != nil {
		return nil, err
	}
	dir := filepath.Join(c.Dir.Path(), "comfy")
	workers := pool.Config{
		Workers: pool.Registered(st), Models: a.models, Free: a.free, Dir: filepath.Join(dir, "files"), Storage: int64(cfg.Storage), Events: sink, Log: c.Log,
		Precision: cfg.Precision, Records: a.records,
	}
	var resting func() bool
	if cfg.Scale.StatefulSet != "" {
		resting = func() bool { return a.pool.Resting() }
		if a.fleet, err = c.fleet(a); err != nil {
			return nil, err
		}
		a.line = comfyConnection{client: cfg.Scale.StatefulSet, file: filepath.Join(dir, "connection")}
		workers.Workers = pool.Together(workers.Workers, a.fleet.Follow)
		workers.Memory, workers.Connection = filepath.Join(dir, "known"), a.connection
	}
	a.pool, err = pool.New(workers)
	if err != nil {
		return nil, machine.ExplainFullDisk(c.Dir, err)
	}
	a.server, err = comfy.New(comfy.Config{Backend: a.pool, Dir: dir, Allow: allow, Origins: cfg.Origins, Resting: resting, Events: sink, Log: c.Log})
	if err != nil {
		return nil, machine.ExplainFullDisk(c.Dir, err)
	}
	var lc network.ListenConfig
	a.listener, err = lc.Listen(ctx, "tcp", cfg.Listen)
	if err != nil {
		return nil, fmt.Errorf("listen for ComfyUI's clients (comfy.listen): %w", err)
	}
	return a, nil
}

func (a *comfyAPI) run(ctx context.Context) error {
	if a.pool == nil {
		return nil
	}
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return a.pool.Run(gctx) })
	g.Go(func() error { return a.server.Run(gctx, a.listener) })
	if a.fleet != nil {
		g.Go(func() error { return a.fleet.Run(gctx) })
	}
	return g.Wait()
}

// close gives the port back, if run has not.
func (a *comfyAPI) close() {
	if a.listener != nil {
		_ = a.listener.Close() //nolint:errcheck // it may be closed already
	}
}

// setCoordinator sets the coordinator whose models loaders can run.
func (a *comfyAPI) setCoordinator(co *coordinator.Coordinator) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.cluster = co
}

// gauges returns the API's gauges, or nil if the API is off.
func (a *comfyAPI) gauges() func() metrics.Comfy {
	if a.server == nil {
		return nil
	}
	return func() (l metrics.Comfy) {
		l.Pending, l.Running = a.server.Waiting()
		for _, w := range a.pool.State() {
			if w.Live {
				l.Workers++
			} else {
				l.Missing++
			}
		}
		return l
	}
}

func (a *comfyAPI) models() (out []pool.Model) {
	a.mu.Lock()
	co := a.cluster
	a.mu.Unlock()
	if co == nil {
		return nil
	}
	for _, m := range co.ModelFiles() {
		out = append(out, pool.Model{ID: m.ID, File: m.File, Deployment: m.Deployment, Paths: m.Paths, Bytes: m.Bytes})
	}
	return out
}

// records implements pool.Config.Records.
func (a *comfyAPI) records() bool {
	a.mu.Lock()
	co := a.cluster
	a.mu.Unlock()
	return co != nil && co.RunsRecordedModels()
}

// free evicts the cluster's idle models.
func (a *comfyAPI) free(ctx context.Context, unloadModels, freeMemory bool) error {
	a.mu.Lock()
	co := a.cluster
	a.mu.Unlock()
	if co == nil {
		return nil
	}
	_, err := co.Free(ctx, coordinator.FreeRequest{UnloadModels: unloadModels, FreeMemory: freeMemory})
	return err
}

// ProbePack returns why a worker's node pack cannot use the cluster, or "".
func (a *comfyAPI) ProbePack(ctx context.Context, worker, url string) string {
	return pool.ProbePack(ctx, worker, url)
}

// Parse implements coordinator.ComfyWorkers.
func (a *comfyAPI) Parse(url string) (string, error) { return pool.ParseURL(url) }

// Probe implements coordinator.ComfyWorkers.
func (a *comfyAPI) Probe(ctx context.Context, url string) (string, error) {
	return pool.Probe(ctx, url)
}

// States implements coordinator.ComfyWorkers.
func (a *comfyAPI) States() (workers map[string]*pb.ComfyWorker, listen string) {
	if a.pool == nil {
		return nil, ""
	}
	workers = map[string]*pb.ComfyWorker{}
	for _, s := range a.pool.State() {
		workers[s.Name] = s.Proto()
	}
	return workers, a.listener.Addr().String()
}

// isComfyHost reports whether this is the machine that comfy.host names.
func isComfyHost(host string) bool {
	name, err := os.Hostname()
	return host == "" || err == nil && host == name
}

// fleet returns the autoscaler that has Kubernetes run as many workers as the queue needs.
func (c Coordinator) fleet(a *comfyAPI) (*fleet.Fleet, error) {
	k, s := c.Config.Kubernetes, c.Config.Comfy.Scale
	api, err := kubernetes.Connect(k)
	if err != nil {
		return nil, fmt.Errorf("scale ComfyUI workers (comfy.scale.statefulset): %w", err)
	}
	namespace, err := api.Namespace()
	if err != nil {
		return nil, fmt.Errorf("scale ComfyUI workers (comfy.scale.statefulset): %w", err)
	}
	return fleet.New(fleet.Config{
		Runner: kubernetes.Workers{API: api, Namespace: namespace, Name: s.StatefulSet},
		Limits: fleet.Limits{Min: s.Min, Max: s.Max, Prompts: s.Prompts, Idle: s.Idle}, Demand: a.demand, Log: c.Log,
	})
}

// demand returns the load that determines the number of workers.
func (a *comfyAPI) demand() fleet.Demand {
	pending, running := a.server.Waiting()
	d := fleet.Demand{Prompts: pending + running, Asked: a.server.Asked() || !a.pool.Knows()}
	for _, w := range a.pool.State() {
		if w.Scaled && (w.Busy || w.Queued > 0) {
			d.Busy++
		}
	}
	return d
}

// comfyConnection is the connection string of autoscaled workers, which is kept across restarts.
type comfyConnection struct {
	client, file string
	mu           sync.Mutex
}

// connection implements pool.Config.Connection.
func (a *comfyAPI) connection(ctx context.Context) (string, error) {
	a.mu.Lock()
	co := a.cluster
	a.mu.Unlock()
	if co == nil {
		return "", errors.New("the coordinator is still starting")
	}
	a.line.mu.Lock()
	defer a.line.mu.Unlock()
	kept, err := os.ReadFile(a.line.file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	line, err := co.ComfyConnection(ctx, a.line.client, string(kept))
	if err != nil || line == string(kept) {
		return line, err
	}
	return line, wholefile.Bytes(a.line.file, wholefile.Private, []byte(line))
}
