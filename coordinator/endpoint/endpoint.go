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
package endpoint

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"log/slog"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Deployment is what the coordinator knows of a deployment at this moment.
type Deployment struct {
	Plan    *pb.Plan
	Graph   *graph.Model
	Ready   bool   // every stage of a pipeline reports ready at the plan's epoch
	Loading []int  // numbers of pipelines that are not ready yet; of one that is, others may serve
	Message string // why it is not ready

	ByCost   bool                // its nodes admit a request by the memory that it takes
	Weights  fileversion.Version // that its nodes have loaded
	Replaced bool                // one of its files was replaced, so waiting does not bring it back
	Cached   bool                // it is a cache entry, which loads on demand
}

// fitsNowhere reports whether no node currently has enough memory for the deployment.
func (d Deployment) fitsNowhere() bool {
	return len(d.Plan.GetStages()) == 0 && d.Plan.GetInfeasible() != ""
}

// Plans answers for deployments by name.
type Plans interface {
	Deployment(ctx context.Context, name string) (Deployment, error)
}

// changing is what Plans may say besides: when it is worth asking again.
type changing interface {
	Changed() <-chan struct{} // closed when any record of the cluster has changed
}

// Config of a Server. Log and Events may be nil.
type Config struct {
	Plans     Plans
	Transport *transport.Host
	Hello     *pb.Hello
	Address   func() string // where agents reach this process
	Log       *slog.Logger
	Events    event.Sink

	// Allow says whether the caller may use the gRPC service; nil allows all.
	Allow func(ctx context.Context) error
	// Silence after which a stage that is frozen or cut off is blamed at the latest.
	Silence time.Duration
	// Blame is told who kept forwards from getting on; may be nil. It must not block.
	Blame func(Blame)
	// CutOff says that this coordinator is one of several and hears nothing of the others; nil:
	// it is alone.
	CutOff func() bool
	// Driven hands a forward on to the coordinator that drives the stages, by its node
	// id; nil: the forward waits until they are free.
	Driven func(ctx context.Context, coordinator string, f *Forward, conditioning []*pb.Tensor) (*Answer, error)
	// MaxRuns bounds the runs that clients have begun at one time.
	MaxRuns int
	// RunIdle ends a run that no call has used for so long.
	RunIdle time.Duration
	// ConditioningBytes bounds the conditionings that are kept.
	ConditioningBytes int64
}

// Server implements distorchv1.EndpointServer.
type Server struct {
	pb.UnimplementedEndpointServer
	cfg  Config
	log  *slog.Logger
	wire wire
	tick time.Duration // of the owners' clocks

	incarnation [16]byte
	conditions  *conditionings
	elsewhere   driverCache
	sizes       *sizes
	seed        maphash.Seed // of the names of inputs

	mu     sync.Mutex
	owners map[string]*owner // by the deployment's name
	seen   map[string]cachedDeployment
	runs   map[string]*run
	begun  map[string]*runParameters
	open   map[string]int  // forwards without an answer, by deployment
	left   chan struct{}   // closed when there are none and no more come; nil: they may
	ctx    context.Context // of Run; owners end with it
	stop   context.CancelCauseFunc
	group  sync.WaitGroup
}

// maxRuns is how many runs an endpoint keeps open unless its Config says otherwise.
const maxRuns = 64

// ticksOfSilence is the number of ticks after which an unresponsive node is reported for
// quarantine. Two sessions with it have failed by then.
const ticksOfSilence = 40

// New checks the configuration.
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

// MaxRuns is how many runs are open at one time; the one idle longest makes place.
func (s *Server) MaxRuns() int { return s.cfg.MaxRuns }

// newServer lacks a wire.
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
		cfg: cfg, incarnation: self, log: cfg.Log, tick: cfg.Silence / ticksOfSilence, ctx: ctx, stop: stop,
		conditions: newConditionings(cfg.ConditioningBytes), owners: map[string]*owner{}, seen: map[string]cachedDeployment{},
		sizes: newSizes(), seed: maphash.MakeSeed(), runs: map[string]*run{}, begun: map[string]*runParameters{}, open: map[string]int{},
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
			s.end()
			return err
		case <-tick.C:
			s.expire(time.Now())
		}
	}
}

// end ends the owners: none begins any more.
func (s *Server) end() {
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

// Deployment is a deployment as it is now. One that is ready is asked about again only
// when something in the cluster has changed.
func (s *Server) Deployment(ctx context.Context, name string) (Deployment, error) {
	c, ok := s.cfg.Plans.(changing)
	if !ok {
		return s.cfg.Plans.Deployment(ctx, name)
	}
	s.mu.Lock()
	known, ok := s.seen[name]
	s.mu.Unlock()
	if ok {
		select {
		case <-known.changed:
		default:
			return known.deployment, nil
		}
	}
	changed := c.Changed()
	d, err := s.cfg.Plans.Deployment(ctx, name)
	s.mu.Lock()
	defer s.mu.Unlock()
	if delete(s.seen, name); err == nil && d.Ready {
		s.seen[name] = cachedDeployment{d, changed}
	}
	return d, err
}

// Await is a deployment that has a plan, which may not run yet. It waits while there is
// none; where no node has room, only for a run that has begun.
func (s *Server) Await(ctx context.Context, name string, begun bool) (Deployment, error) {
	for {
		var changed <-chan struct{}
		if c, ok := s.cfg.Plans.(changing); ok {
			changed = c.Changed()
		}
		d, err := s.Deployment(ctx, name)
		switch {
		case err != nil:
			return d, err
		case d.fitsNowhere() && (!begun || d.Replaced):
			return d, &NotReadyError{name, d.Message}
		case d.Graph != nil && len(d.Plan.GetStages()) > 0:
			return d, nil
		case changed == nil:
			return d, &NotReadyError{name, d.Message}
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return d, &WaitedError{context.Cause(ctx), d.Message}
		}
	}
}
