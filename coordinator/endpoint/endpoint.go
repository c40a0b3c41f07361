// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package endpoint runs forwards (single evaluations of a model). It accepts them from sampling
// clients, drives them through the stages of the current plan, retries them after a failover, and
// returns the outputs.
//
// The coordinator imports it. It must not import the agent, and reaches agents only through proto
// and transport. Each deployment has an owner: one goroutine that feeds events to package runcore
// and performs its actions. Only the owner touches the sessions with stages, the slots and the
// stages' state. Other goroutines send it functions. Runs belong to the Server and outlive plans.
// Errors are Go types, which rpc.go and package web map to status codes.
//
// # Failures
//
// Agents send a heartbeat every 250 ms on the Drive stream. After 2 s without one while work is
// outstanding, the endpoint tries once more and then reports the node. The forward waits for the
// next plan, except that runs without a name fail. If a client disappears, its forwards
// are cancelled, and its run expires after 15 minutes.
//
// Silence is counted in 50 ms ticks that the endpoint experienced. By the clock, a coordinator that
// was suspended would find every node unresponsive. A node counts as failed only if another node is
// heard meanwhile.
//
// # Design decisions
//
// A forward is announced by its first frame. A separate announcement would race with that frame on
// another connection.
//
// The first stage keeps the raw conditioning. Values derived from it can be evicted and recomputed.
// If the stage has lost the conditioning, it returns a typed error and the client sends it again.
//
// A late forward is repeated, not moved. A replica may only be warming up, so its attempt continues
// beside the backup. Only an idle pipeline takes a backup, so it delays no other work.
package endpoint

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"log/slog"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/activity"
	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/internal/base/spool"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Deployment is a snapshot of a deployment's state.
type Deployment struct {
	Plan    *pb.Plan
	Graph   *graph.Model
	Ready   bool          // every stage of a pipeline reports ready at the plan's epoch
	Loading []int         // pipelines that are not ready yet; the others may already serve
	Message string        // why it is not ready
	Fault   *pb.NodeFault // why it has failed or has no plan; may be nil
	// LoadProgress is the sum of the bytes that nodes have downloaded and loaded for the plan. It falls
	// when a download ends.
	LoadProgress uint64

	Weights  fileversion.Version // version of the files that its nodes have loaded
	Replaced bool                // one of its files was replaced, so waiting does not bring it back
	Cached   bool                // it is a cache entry, which loads on demand
	Recorded *recording.Table    // the block table that Graph was made from; nil for a hand-written graph
}

// fitsNowhere reports whether no node currently has enough memory for the deployment.
func (d Deployment) fitsNowhere() bool {
	return len(d.Plan.GetStages()) == 0 && d.Plan.GetInfeasible() != ""
}

// Plans looks up deployments by name, and keeps them loaded for runs.
type Plans interface {
	Deployment(ctx context.Context, name string) (Deployment, error)
	// Changed returns a channel that is closed when any record of the cluster has changed.
	Changed() <-chan struct{}
	// Hold keeps a deployment from being evicted during a run's request, and EndRun ends that run's claim.
	// Runs that come over gRPC call them here. Package web calls them for its own.
	Hold(ctx context.Context, deployment, run string, begun bool) (release func(), err error)
	EndRun(client, run string)
}

// Config configures a Server. Log and Events may be nil.
type Config struct {
	Plans     Plans
	Transport *transport.Host
	Hello     *pb.Hello
	Address   func() string // where agents reach this process
	Log       *slog.Logger
	Events    event.Sink

	// Allow returns an error if the caller may not use the gRPC service. Nil allows all callers.
	Allow func(ctx context.Context) error
	// Silence is the longest time until a frozen or partitioned stage is reported. The default is 2 s.
	Silence time.Duration
	// Blame receives reports of failed nodes and connections. It may be nil and must not block.
	Blame func(Blame)
	// CutOff reports whether this coordinator is partitioned from all other coordinators. Nil means
	// that there are no others.
	CutOff func() bool
	// Driven relays a forward to the coordinator with the given node id, which drives the stages. If it
	// is nil, the forward waits until the stages are free.
	Driven func(ctx context.Context, coordinator string, f *Forward, conditioning []*pb.Tensor) (*Answer, error)
	// MaxRuns limits the number of open runs.
	MaxRuns int
	// RunIdle is the idle timeout of a run.
	RunIdle time.Duration
	// ConditioningBytes limits the size of the conditioning cache.
	ConditioningBytes int64
	// Results holds outputs until their answers are closed. Nil keeps all of them in memory.
	Results *spool.Store
}

// Server implements distorchv1.EndpointServer.
type Server struct {
	pb.UnimplementedEndpointServer
	cfg  Config
	log  *slog.Logger
	wire wire
	tick time.Duration // duration of one tick of the core

	incarnation   [16]byte
	conditionings *conditionings
	drivers       driverCache
	activity      *activity.Tracker
	layouts       *layoutCache
	seed          maphash.Seed // for Forward.digest

	mu          sync.Mutex
	owners      map[string]*owner // by the deployment's name
	deployments map[string]cachedDeployment
	runs        map[string]*run
	uses        uint64                    // logical clock for run.lastUse
	grpcRuns    map[string]*runParameters // by the id that BeginRun returned
	pending     map[string]int            // number of unanswered forwards, by deployment
	drained     chan struct{}             // nil until Drain; closed when no forward is pending
	ctx         context.Context           // cancelled when Run ends, which stops the owners
	stop        context.CancelCauseFunc
	group       sync.WaitGroup
}

// maxRuns is the default of Config.MaxRuns.
const maxRuns = 64

// ticksOfSilence is the number of ticks after which an unresponsive node is reported for
// quarantine. Two sessions with it have failed by then.
const ticksOfSilence = 40

// New validates the configuration and returns a Server.
func New(cfg Config) (*Server, error) {
	switch {
	case cfg.Plans == nil, cfg.Transport == nil, cfg.Hello == nil:
		return nil, errors.New("endpoint: plans, transport and hello are all needed")
	}
	s, err := newServer(cfg)
	if err != nil {
		return nil, err
	}
	s.wire = &network{cfg.Transport, cfg.Transport.NewQueue(), cfg.Address}
	return s, nil
}

// MaxRuns returns the limit on open runs. At the limit, the least recently used idle run is
// evicted.
func (s *Server) MaxRuns() int { return s.cfg.MaxRuns }

// Results returns Config.Results.
func (s *Server) Results() *spool.Store { return s.cfg.Results }

// newServer applies the defaults and returns a Server whose wire the caller must set.
func newServer(cfg Config) (*Server, error) {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Silence == 0 {
		cfg.Silence = 2 * time.Second
	}
	if cfg.MaxRuns == 0 {
		cfg.MaxRuns = maxRuns
	}
	if cfg.RunIdle == 0 {
		cfg.RunIdle = 15 * time.Minute
	}
	if cfg.ConditioningBytes == 0 {
		cfg.ConditioningBytes = 1 << 30
	}
	self, err := transport.ParseID(cfg.Hello.Incarnation)
	if err != nil {
		return nil, fmt.Errorf("endpoint: own incarnation: %w", err)
	}
	ctx, stop := context.WithCancelCause(context.Background())
	return &Server{
		cfg: cfg, incarnation: self, log: cfg.Log, tick: cfg.Silence / ticksOfSilence, ctx: ctx, stop: stop, activity: activity.NewTracker(cfg.Events),
		conditionings: newConditionings(cfg.ConditioningBytes), owners: map[string]*owner{}, deployments: map[string]cachedDeployment{},
		layouts: newLayoutCache(), seed: maphash.MakeSeed(), runs: map[string]*run{}, grpcRuns: map[string]*runParameters{}, pending: map[string]int{},
	}, nil
}

// Run blocks until ctx ends, then ends every forward and joins all goroutines.
func (s *Server) Run(ctx context.Context) error {
	served := make(chan error, 1)
	go func() { served <- s.wire.serve(ctx) }()
	tick := time.NewTicker(s.cfg.RunIdle / 4)
	defer tick.Stop()
	for {
		select {
		case err := <-served:
			s.shutdown()
			return err
		case <-tick.C:
			s.expire(time.Now())
		}
	}
}

// shutdown stops the owners, prevents new ones, and waits for all goroutines.
func (s *Server) shutdown() {
	s.mu.Lock()
	s.stop(errStopped)
	s.mu.Unlock()
	s.group.Wait()
}

// cachedDeployment is a deployment's state, valid until the cluster changes.
type cachedDeployment struct {
	deployment Deployment
	changed    <-chan struct{}
}

// Deployment returns a deployment's current state. The state of a ready deployment is cached until
// something in the cluster changes.
func (s *Server) Deployment(ctx context.Context, name string) (Deployment, error) {
	s.mu.Lock()
	known, ok := s.deployments[name]
	s.mu.Unlock()
	if ok {
		select {
		case <-known.changed:
		default:
			return known.deployment, nil
		}
	}
	changed := s.cfg.Plans.Changed()
	d, err := s.cfg.Plans.Deployment(ctx, name)
	s.mu.Lock()
	defer s.mu.Unlock()
	if delete(s.deployments, name); err == nil && d.Ready {
		s.deployments[name] = cachedDeployment{d, changed}
	}
	return d, err
}

// Await waits until a deployment has a plan, which may not be ready yet. If the deployment fits
// nowhere, it returns a *NotReadyError, unless the run has begun and no file was replaced.
func (s *Server) Await(ctx context.Context, name string, begun bool) (Deployment, error) {
	for {
		changed := s.cfg.Plans.Changed()
		d, err := s.Deployment(ctx, name)
		switch {
		case err != nil:
			return d, err
		case d.fitsNowhere() && (!begun || d.Replaced):
			return d, &NotReadyError{name, d.Message}
		case d.Graph != nil && len(d.Plan.GetStages()) > 0:
			return d, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return d, &WaitedError{context.Cause(ctx), d.Message}
		}
	}
}
