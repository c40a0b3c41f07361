// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/blocktables"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/streamhost"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/gossip/opinion"
	"github.com/distorch/distorch/transport/identity"
)

// Config configures a Coordinator. Log may be nil. A nil callback from Link to Fetch means that the
// coordinator cannot make that call to agents.
type Config struct {
	Store       *store.Store
	Credentials *identity.Credentials
	Addresses   func() []string // host:port where others reach this one, one at least: for tokens
	// Caution returns a warning if other machines cannot join, or cannot call the HTTPS endpoint.
	// It may be nil.
	Caution  func(joining bool) string
	Version  string
	LeaseTTL time.Duration // of the leadership; 0: store's default
	Log      *slog.Logger
	// IdleModelTimeout is how long a client's unused model stays on its GPUs. 0 means no limit.
	IdleModelTimeout time.Duration
	// Link has the agent at an address measure its link to another node. Nodes are given by id.
	Link func(ctx context.Context, address, node, peer string) (*pb.PeerLink, error)
	// Stats returns the statistics of an agent's stages. It also serves as the probe of a node.
	Stats func(ctx context.Context, address, node string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error)
	// InUse reports whether a client of this process's endpoint is in the middle of a run on a
	// deployment. A run counts as abandoned after timeout without a request. Nil: none is.
	InUse func(deployment string, timeout time.Duration) bool
	// Diagnose returns an agent's diagnosis of its machine.
	Diagnose func(ctx context.Context, address, node string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error)
	// Look has an agent scan its model folders.
	Look func(ctx context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error)
	// FileHeader returns the header of an agent's file of a model.
	FileHeader func(ctx context.Context, address, node string, req *pb.FileHeaderRequest) (*pb.FileHeaderResponse, error)
	// ReadTensor returns a tensor of an agent's file of a model.
	ReadTensor func(ctx context.Context, address, node string, req *pb.ReadTensorRequest) (*pb.ReadTensorResponse, error)
	// Lend has an agent leave memory of a device to other programs.
	Lend func(ctx context.Context, address, node string, req *pb.LendRequest) (*pb.LendResponse, error)
	// ListCopies returns the copies in an agent's file cache.
	ListCopies func(ctx context.Context, address, node string, req *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error)
	// DeleteCopies has an agent delete a model from its file cache.
	DeleteCopies func(ctx context.Context, address, node string, req *pb.DeleteCopiesRequest) (*pb.DeleteCopiesResponse, error)
	// RunGuest opens the stream to a new guest child of an agent.
	RunGuest func(ctx context.Context, address, node string) (pb.Guests_RunClient, error)
	// IdentifyFiles has an agent describe files of its model folders.
	IdentifyFiles func(ctx context.Context, address, node string, req *pb.IdentifyFilesRequest) (*pb.IdentifyFilesResponse, error)
	// CheckFiles asks an agent which files its guest children would find.
	CheckFiles func(ctx context.Context, address, node string, req *pb.CheckFilesRequest) (*pb.CheckFilesResponse, error)
	// ListOfferedFiles asks an agent which of its model files a client's jobs may name.
	ListOfferedFiles func(
		ctx context.Context, address, node string, req *pb.ListOfferedFilesRequest,
	) (*pb.ListOfferedFilesResponse, error)
	// ReportChildren tells an agent about the children that a client has started on its PC.
	ReportChildren func(ctx context.Context, address, node string, req *pb.ReportChildrenRequest) (*pb.ReportChildrenResponse, error)
	// Hash has an agent hash its whole file of a model, and reports the progress.
	Hash func(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error
	// Fetch has an agent copy a model from other nodes, and reports the progress.
	Fetch func(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error
	// Deserted reports whether the machine at an address refuses connections, which shows that its
	// agent has ended. It may be nil.
	Deserted func(ctx context.Context, address string) bool
	// OutOfService returns the names of the nodes whose machines are cordoned in Kubernetes. It is
	// nil outside Kubernetes.
	OutOfService func(ctx context.Context) ([]string, error)
	// Events receives the events of nodes and plans. It may be nil.
	Events event.Sink
	// Ask sends an indirect probe: other members report within a second whether they reach a node
	// that the member with the id by has lost. It may be nil.
	Ask func(ctx context.Context, node, by string) []opinion.Word
	// Gossip returns a node's state in the gossip layer: alive, failed, left or unknown. It may be
	// nil.
	Gossip func(node string) string
	// Comfy probes ComfyUI workers. If it is nil, none can be added.
	Comfy ComfyWorkers
	// Beside is the id of the node whose agent starts in this process, or empty.
	Beside string
	// LocalNode returns the same id, and also in the first run, whose agent joins after the coordinator has
	// started. It may be nil.
	LocalNode func() string
	// Coordinators returns the records of all coordinators. Nil means that this one is alone.
	Coordinators func() []*pb.CoordinatorRecord
	// Journal holds this process's events. It may be nil.
	Journal *event.Journal
	// HistoryDir is the folder in which the cluster's events are recorded. If it is empty, they are not.
	HistoryDir string
	// Tell streams the events of another process. It may be nil.
	Tell func(ctx context.Context, t Teller, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error
}

// Coordinator implements distorchv1.ControlServer and endpoint.Plans. It starts and stops its
// subsystems and passes calls on to them. They own the mutable state and the locks.
type Coordinator struct {
	pb.UnimplementedControlServer
	cfg Config // constant after New

	// Shared by the subsystems.
	state     *clusterstate.Follower
	reader    *stateReader
	agents    callbacks
	tables    *blocktables.Cache
	headers   *headerReader
	presence  *presenceTracker
	monitor   *monitor.Monitor
	cache     *modelcache.Cache
	snapshots *snapshotter

	statuses  *statusReporter
	nodeFiles *nodeFiles
	catalog   *modelCatalog
	proposer  *proposer
	deployer  *deployer
	loras     *clientLoRAs
	acquirer  *acquirer
	cordons   *cordonService
	nodes     *nodeService
	machines  *clientMachines
	tokens    *tokenService
	comfy     *comfyRegistry
	eventLog  *eventService
	leader    *leaderLoop

	streamHosts *streamhost.Pool
}

var (
	_ pb.ControlServer = (*Coordinator)(nil)
	_ endpoint.Plans   = (*Coordinator)(nil)
)

// New validates the configuration and returns a coordinator.
func New(cfg Config) (*Coordinator, error) {
	switch {
	case cfg.Store == nil, cfg.Credentials == nil:
		return nil, errors.New("coordinator: a store and credentials are both needed")
	case cfg.Addresses == nil:
		return nil, errors.New("coordinator: addresses are needed, for join tokens")
	}
	if cfg.Caution == nil {
		cfg.Caution = func(bool) string { return "" }
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	state, self := clusterstate.NewFollower(), cfg.Credentials.Self().ID
	cache, err := modelcache.New(modelcache.Config{Store: cfg.Store, State: state, Self: self, IdleTimeout: cfg.IdleModelTimeout, Log: cfg.Log})
	if err != nil {
		return nil, fmt.Errorf("coordinator: %w", err)
	}
	c := newCoordinator(cfg, state, cache)
	c.monitor.Address, c.monitor.Self = cfg.Addresses()[0], self
	return c, nil
}

// Run follows the cluster's records and takes part in the leader election, until ctx ends.
func (c *Coordinator) Run(ctx context.Context) error {
	g, gctx := errgroup.WithContext(ctx)
	if c.cfg.HistoryDir != "" {
		file := history.Load(c.eventLog.history, c.cfg.HistoryDir, c.cfg.Log)
		g.Go(func() error { file.Record(gctx, c.eventLog.collector()); return nil })
	}
	g.Go(func() error {
		if err := c.cfg.Store.WatchState(gctx, c.observe); err != nil {
			return fmt.Errorf("follow the cluster's state: %w", err)
		}
		return nil
	})
	g.Go(func() error { return c.leader.campaign(gctx) })
	g.Go(func() error { return c.cache.Run(gctx) })
	g.Go(func() error { return c.monitor.Run(gctx) })
	return g.Wait()
}

// observe passes a new state to the subsystems and wakes the leader.
func (c *Coordinator) observe(st *store.State) error {
	c.state.Set(st, c.cache.Observe, c.monitor.Observe, c.tables.Prune, func(st *store.State) {
		c.presence.observe(st, time.Now())
		c.statuses.stalls.Observe(st, time.Now())
	})
	c.leader.wake()
	return nil
}

// Loaded is closed when the cluster's state has been read.
func (c *Coordinator) Loaded() <-chan struct{} { return c.state.Loaded() }

// Changed returns a channel that is closed when any record of the cluster has changed.
func (c *Coordinator) Changed() <-chan struct{} { return c.state.Changed() }

// State returns the newest state and a channel that is closed when there is a newer one.
func (c *Coordinator) State(ctx context.Context) (*store.State, <-chan struct{}, error) {
	return c.reader.waitForState(ctx)
}

// ReadState returns a state that has all earlier writes. That of State may lag behind them.
func (c *Coordinator) ReadState(ctx context.Context) (*store.State, error) { return c.reader.read(ctx) }

// Blame reports a node or link that stopped forwards. Plans exclude it for a while. Blame
// returns at once.
func (c *Coordinator) Blame(b endpoint.Blame) {
	if b.Deployment != "" {
		c.monitor.ReportRefusal(health.Key{Node: b.Node, Subject: b.Deployment}, b.Incarnation, b.Why)
		return
	}
	c.monitor.Report(health.Report{Node: b.Node, Peer: b.Peer, Incarnation: b.Incarnation, Reason: b.Why, Silent: b.Silent, Alone: b.Alone})
}

// Suspect reports that a node did not answer a caller, which may be the caller's fault. The node
// is probed. Suspect returns at once.
func (c *Coordinator) Suspect(node string) { c.Blame(endpoint.Blame{Node: node}) }
