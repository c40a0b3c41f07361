// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package streamhost gives a stream its deployments, and runs its forwards on them.
//
// Each replica of the model, and the decoder, is a private entry of the model cache that is confined to
// the nodes which the stream planner chose. The stream claims these entries while it lives. Without a claim, as
// after a crash of the coordinator, the leader removes them.
//
// The coordinator imports it.
package streamhost

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/placement/planner/streamplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	placeTimeout  = 30 * time.Second // for the leader to plan a stream's deployments
	removeTimeout = 2 * time.Second  // after it, the leader removes the deployment
)

// Pool opens the hosts of one coordinator. It is safe for concurrent use.
type Pool struct {
	Store    *store.Store
	State    *clusterstate.Follower
	Cache    *modelcache.Cache
	Snapshot func(*store.State) reconcile.Snapshot
	Log      *slog.Logger

	mu       sync.Mutex
	placing  chan struct{}  // holds a token while a stream is placed, so that two do not count on the same memory
	borrowed map[string]int // caches that streams use of an existing deployment, by its id
}

// Request describes a stream's deployments. If Config.Spec.Deployment is set, Model is its stored spec.
type Request struct {
	Config         *streamer.Config
	Model, Decoder *pb.DeploymentSpec // validated and complete
	Endpoint       *endpoint.Server
}

// Host implements streamer.Backend.
type Host struct {
	Request
	pool   *Pool
	run    string // unique name of the stream's run, and prefix of its deployments' names
	stop   func() // undoes startPlaced or startBorrowed, except for the sites
	closed sync.Once

	// Only the goroutine that places the stream uses these.
	sites          []*site
	serial         int
	hasLostSampler bool
	notes          []string          // of the applied plan
	failed         map[string]string // incarnations that could not load, by node id

	mu        sync.Mutex
	layout    streamer.Layout
	published []site                      // copies of the layout's sites
	replaced  chan struct{}               // closed when there is another layout
	contents  map[string]string           // hash of the file that has answered, by model id
	busy      map[string]meter            // by node id
	digests   map[*streamer.Prompt]string // by which the endpoint knows recent prompts
}

// site is one deployment of a stream.
type site struct {
	spec     *pb.DeploymentSpec
	part     streamplan.Part
	alive    context.Context // ends when the stream gives the deployment up
	release  func()
	forwards *atomic.Uint32 // numbers its forwards, so that the endpoint takes no replay for a duplicate
}

// Open places a stream and reserves its memory. It does not wait for loading.
func (p *Pool) Open(ctx context.Context, req Request) (*Host, error) {
	p.mu.Lock()
	if p.placing == nil {
		p.placing, p.borrowed = make(chan struct{}, 1), map[string]int{}
	}
	p.mu.Unlock()
	h := &Host{
		Request: req, pool: p, run: fmt.Sprintf("%.32s-%.6s", req.Config.Spec.Name, strings.ToLower(rand.Text())),
		replaced: make(chan struct{}), contents: map[string]string{}, busy: map[string]meter{},
		failed: map[string]string{}, digests: map[*streamer.Prompt]string{},
	}
	start := h.startPlaced
	if req.Config.Spec.Deployment != "" {
		start = h.startBorrowed
	}
	h.stop = func() {}
	if err := start(ctx); err != nil {
		h.Close()
		return nil, err
	}
	return h, nil
}

// Close implements streamer.Backend.
func (h *Host) Close() {
	h.closed.Do(func() {
		for h.stop(); len(h.sites) > 0; {
			h.remove(h.sites[0])
		}
	})
}

// startBorrowed uses caches of an existing deployment. The leader alone places it and the decoder.
func (h *Host) startBorrowed(ctx context.Context) error {
	need := h.Config.Caches()
	h.stop = func() { h.pool.addBorrowed(h.Model.Id, -need) }
	if have, all := int(h.Model.Workload.GetDims()[causal.Caches]), h.pool.addBorrowed(h.Model.Id, need); all > have {
		return status.Errorf(codes.ResourceExhausted, "deployment %s has caches=%d, other streams use %d, and this one needs %d; deploy it with caches=%d", h.Model.Name, have, all-need, need, all)
	}
	ctx, cancel := context.WithTimeout(ctx, placeTimeout)
	defer cancel()
	model, err := h.claim(ctx, h.Model)
	if err != nil {
		return err
	}
	model.part = streamplan.Part{Role: "sampling"}
	decoder, err := h.deploy(ctx, h.pool.State.Latest(), h.Decoder, streamplan.Part{Role: "decoding", Caches: 1}, nil)
	if err != nil {
		return err
	}
	h.publish(streamer.Layout{Samplers: slices.Repeat([]string{h.Model.Name}, need), Decoder: decoder.spec.Name})
	return nil
}

// addBorrowed changes the number of a deployment's caches that streams use, and returns it.
func (p *Pool) addBorrowed(id string, n int) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.borrowed[id] += n; p.borrowed[id] == 0 {
		delete(p.borrowed, id)
	}
	return p.borrowed[id]
}

// deploy writes the spec of a part and waits for its plan. If s is not nil, its deployment gets a new
// generation, so that agents keep the weights. A part without nodes may use all.
// st is the state from which the part was planned. The follower may lack some of its nodes.
func (h *Host) deploy(ctx context.Context, st *store.State, base *pb.DeploymentSpec, part streamplan.Part, s *site) (_ *site, err error) {
	spec := proto.CloneOf(base)
	var id [16]byte
	_, _ = rand.Read(id[:]) // never fails
	h.serial++
	spec.Name, spec.Id, spec.Generation = fmt.Sprint(h.run, "-", h.serial), hex.EncodeToString(id[:]), 1
	if s != nil {
		spec.Name, spec.Id, spec.Generation = s.spec.Name, s.spec.Id, s.spec.Generation+1
	}
	spec.Client, spec.Rebalance = modelcache.StreamClient, reconcile.RebalanceNever
	spec.Workload.Dims[causal.Caches], spec.Workload.InFlight = int64(part.Caches), uint32(min(part.Caches, 2))
	for id := range st.Nodes {
		if len(part.NodeIDs) > 0 && !slices.Contains(part.NodeIDs, id) {
			spec.Excludes = append(spec.Excludes, id)
		}
	}
	slices.Sort(spec.Excludes)
	if _, err := store.Put(ctx, h.pool.Store, store.SpecKey(spec.Name), spec); err != nil {
		return nil, fmt.Errorf("write deployment %s: %w", spec.Name, err)
	}
	if s == nil {
		if s, err = h.claim(context.WithoutCancel(ctx), spec); err != nil {
			return nil, err
		}
	}
	s.spec, s.part = spec, part
	h.pool.State.Await(ctx, placeTimeout, func(st *store.State) bool { return st.Plans[spec.Name].Value.GetGeneration() == spec.Generation })
	if ctx.Err() != nil {
		return nil, fmt.Errorf("wait for the plan of deployment %s: %w", spec.Name, ctx.Err())
	}
	return s, nil
}

// claim adds a site, and keeps its deployment from being evicted.
func (h *Host) claim(ctx context.Context, spec *pb.DeploymentSpec) (*site, error) {
	run := h.runOn(spec)
	release, err := h.pool.Cache.Hold(ctx, modelcache.StreamClient, spec.Name, run, true)
	if err != nil {
		return nil, err
	}
	alive, cancel := context.WithCancel(context.Background())
	s := &site{spec: spec, alive: alive, forwards: new(atomic.Uint32), release: func() {
		cancel()
		h.Endpoint.End(modelcache.StreamClient, run)
		h.pool.Cache.EndRun(modelcache.StreamClient, run)
		release()
	}}
	h.sites = append(h.sites, s)
	return s, nil
}

// runOn returns the name of the stream's run on a deployment. The names differ, so that runs end separately.
func (h *Host) runOn(spec *pb.DeploymentSpec) string {
	if spec == h.Model {
		return h.run
	}
	return spec.Name
}

// remove cancels a site's forwards, and deletes its deployment unless it is borrowed.
func (h *Host) remove(s *site) {
	h.sites = slices.DeleteFunc(h.sites, func(other *site) bool { return other == s })
	if s.release(); s.spec == h.Model {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), removeTimeout)
	defer cancel()
	if err := store.Delete(ctx, h.pool.Store, store.SpecKey(s.spec.Name), 0); err != nil {
		h.pool.Log.Debug("cannot remove a stream's deployment; the leader removes it later", "deployment", s.spec.Name, "error", err)
	}
}

// publish makes the present sites available to forwards.
func (h *Host) publish(l streamer.Layout) {
	h.mu.Lock()
	defer h.mu.Unlock()
	close(h.replaced)
	h.layout, h.published, h.replaced = l, nil, make(chan struct{})
	for _, s := range h.sites {
		h.published = append(h.published, *s)
	}
}

// Layout implements streamer.Backend.
func (h *Host) Layout() streamer.Layout {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.layout
}

// currentSites returns the layout's sites, and a channel that is closed when there are others.
func (h *Host) currentSites() ([]site, <-chan struct{}) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.published, h.replaced
}
