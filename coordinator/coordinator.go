// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/presence"
	"github.com/distorch/distorch/coordinator/internal/records"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/gossip/opinion"
	"github.com/distorch/distorch/transport/identity"
)

// Config of a Coordinator. Log may be nil.
type Config struct {
	Store       *store.Store
	Credentials *identity.Credentials
	Addresses   func() []string // host:port where others reach this one, one at least: for tokens
	// Caution says what keeps other machines from joining, or from calling the HTTPS
	// endpoint; nil: nothing does.
	Caution     func(joining bool) string
	Version     string
	ProtocolMin uint32
	ProtocolMax uint32
	LeaseTTL    time.Duration // of the leadership; 0: store's default
	Log         *slog.Logger
	// Link asks the agent at an address to measure its link to another node, by
	// their ids; nil where agents cannot be asked.
	Link func(ctx context.Context, address, node, peer string) (*pb.PeerLink, error)
	// Stats asks the agent at an address what its stages of a deployment did; nil
	// asks nobody.
	Stats func(ctx context.Context, address, node string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error)
	// InUse reports whether a client of this process's endpoint is in the middle of a run on a
	// deployment. A run counts as abandoned after timeout without a request. Nil: none is.
	InUse func(deployment string, timeout time.Duration) bool
	// Diagnose asks the agent at an address, by the node's id, what is wrong with
	// it; nil where agents cannot be asked.
	Diagnose func(ctx context.Context, address, node string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error)
	// Look asks the agent at an address to look through its folders; nil where
	// agents cannot be asked.
	Look func(ctx context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error)
	// Lend asks the agent at an address to leave memory of a device to others; nil
	// where agents cannot be asked.
	Lend func(ctx context.Context, address, node string, req *pb.LendRequest) (*pb.LendResponse, error)
	// Hash has the agent at an address read its file of a model whole, and hands on
	// how far it is; nil where agents cannot be asked.
	Hash func(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error
	// Fetch has the agent at an address copy a model from other nodes, and hands on how
	// far it is; nil where agents cannot be asked.
	Fetch func(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error
	// Deserted says whether a machine answers at an address that nobody listens there;
	// nil where nobody is called.
	Deserted func(ctx context.Context, address string) bool
	// OutOfService names the nodes whose machines Kubernetes gives no pods; nil: there is no
	// Kubernetes.
	OutOfService func(ctx context.Context) ([]string, error)
	// Events takes what happens to nodes and plans; may be nil.
	Events event.Sink
	// Ask has other members say within a second whether they reach a node that by, a
	// node's or this coordinator's id, lost; nil: nobody else can say.
	Ask func(ctx context.Context, node, by string) []opinion.Word
	// Gossip says what the other members think of a node: alive, failed, left, unknown;
	// nil: they are not asked.
	Gossip func(node string) string
	// Comfy looks at ComfyUI workers; nil where none can be added.
	Comfy ComfyWorkers
	// Beside is the id of the node whose agent starts in this process; empty: none does.
	Beside string
	// Coordinators are the records of all; nil: this one is alone.
	Coordinators func() []*pb.CoordinatorRecord
	// Journal has this process's events for those who ask; may be nil.
	Journal *event.Journal
	// Tell asks another process for its events; nil where none can be asked.
	Tell func(ctx context.Context, t Teller, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error
}

// Coordinator implements distorchv1.ControlServer and endpoint.Plans.
type Coordinator struct {
	pb.UnimplementedControlServer
	cfg    Config
	log    *slog.Logger
	agents agents.Client

	state    *records.Follower
	changed  chan struct{} // holds one token when the state is newer than the one that the leader saw
	graphs   convert.ModelCache
	files    modelfiles.Indexer
	presence presence.Tracker
	monitor  *monitor.Monitor
	cache    *modelcache.Cache

	drains     unfinishedDrains // owned by the goroutine of reign
	explaining sync.Mutex       // held while a plan is explained
}

var (
	_ pb.ControlServer = (*Coordinator)(nil)
	_ endpoint.Plans   = (*Coordinator)(nil)
)

// New checks the configuration.
func New(cfg Config) (*Coordinator, error) {
	switch {
	case cfg.Store == nil, cfg.Credentials == nil:
		return nil, errors.New("coordinator: a store and credentials are both needed")
	case cfg.Addresses == nil:
		return nil, errors.New("coordinator: addresses are needed, for join tokens")
	case cfg.ProtocolMin == 0 || cfg.ProtocolMax < cfg.ProtocolMin:
		return nil, fmt.Errorf("coordinator: protocol versions %d to %d are not a valid range", cfg.ProtocolMin, cfg.ProtocolMax)
	}
	if cfg.Caution == nil {
		cfg.Caution = func(bool) string { return "" }
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	c := newCoordinator(cfg)
	c.monitor.Address, c.monitor.Self = c.address(), cfg.Credentials.Self().ID
	var err error
	c.cache, err = modelcache.New(modelcache.Config{Store: cfg.Store, State: c.state, Self: c.monitor.Self, Coordinators: cfg.Coordinators, Log: cfg.Log})
	if err != nil {
		return nil, fmt.Errorf("coordinator: %w", err)
	}
	return c, nil
}

// newCoordinator connects the subsystems that need neither credentials nor a lease.
func newCoordinator(cfg Config) *Coordinator {
	c := &Coordinator{cfg: cfg, log: cfg.Log, state: records.NewFollower(), changed: make(chan struct{}, 1)}
	c.agents, c.presence.Local = callbacks{&c.cfg}, cfg.Beside
	c.monitor = monitor.New(monitor.Config{
		Store: cfg.Store, State: c.state, Agents: c.agents, Events: cfg.Events, Log: cfg.Log, Now: time.Now,
		Ask: cfg.Ask, Gossip: cfg.Gossip, Coordinators: cfg.Coordinators, RefusesConnections: cfg.Deserted,
	})
	return c
}

// allCoordinators reports whether every coordinator has a capability.
func (c *Coordinator) allCoordinators(has func(*pb.CoordinatorRecord) bool) bool {
	return c.cfg.Coordinators == nil || !slices.ContainsFunc(c.cfg.Coordinators(), func(r *pb.CoordinatorRecord) bool { return !has(r) })
}

// address returns the address at which other machines reach this coordinator and by which they know
// it.
func (c *Coordinator) address() string { return c.cfg.Addresses()[0] }

// Run follows the records and leads when it is this one's turn, until ctx ends.
func (c *Coordinator) Run(ctx context.Context) error {
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		if err := c.cfg.Store.WatchState(gctx, c.observe); err != nil {
			return fmt.Errorf("follow the cluster's state: %w", err)
		}
		return nil
	})
	g.Go(func() error { return c.campaign(gctx) })
	g.Go(func() error { return c.cache.Run(gctx) })
	g.Go(func() error { return c.monitor.Run(gctx) })
	return g.Wait()
}

// observe passes a new state to the subsystems and wakes the leader.
func (c *Coordinator) observe(st *store.State) error {
	c.state.Set(st, c.cache.Observe, c.monitor.Observe, func(st *store.State) { c.presence.Observe(st, time.Now()) })
	c.wakeLeader()
	return nil
}

// Loaded is closed when the cluster's state has been read.
func (c *Coordinator) Loaded() <-chan struct{} { return c.state.Loaded() }

// Changed returns a channel that is closed when any record of the cluster has changed.
func (c *Coordinator) Changed() <-chan struct{} { return c.state.Changed() }

// wakeLeader makes the leader reconcile the newest state.
func (c *Coordinator) wakeLeader() {
	select {
	case c.changed <- struct{}{}:
	default:
	}
}

func (c *Coordinator) protocol() reconcile.Versions {
	return reconcile.Versions{Min: c.cfg.ProtocolMin, Max: c.cfg.ProtocolMax}
}

// State returns the newest state and a channel that is closed when there is a newer one.
func (c *Coordinator) State(ctx context.Context) (*store.State, <-chan struct{}, error) {
	st, newer, err := c.state.Wait(ctx)
	return st, newer, toStatus(err)
}

// Blame reports a node or link that stopped forwards. Plans exclude it for a while. Blame
// returns at once.
func (c *Coordinator) Blame(b endpoint.Blame) {
	c.monitor.Report(health.Report{Node: b.Node, Peer: b.Peer, Incarnation: b.Incarnation, Reason: b.Why, Silent: b.Silent, Alone: b.Alone})
}

// Suspect reports that a node did not answer a caller, which may be the caller's fault. The node
// is probed. Suspect returns at once.
func (c *Coordinator) Suspect(node string) { c.Blame(endpoint.Blame{Node: node}) }
