// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package agent is a node of the cluster: it reports its devices and its
// checkpoints into the store under a lease, loads the stages that plans give
// it, and serves them.
//
// Imported by the commands and by tests. It must not import the coordinator or
// placement: it executes plans or refuses with numbers, and decides nothing.
// Run owns every goroutine, the devices' sessions and all loaded stages.
package agent

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/donor"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/agent/members"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/gossip"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// Config of an Agent.
type Config struct {
	Credentials *identity.Credentials
	GossipKey   []byte
	Store       *store.Store
	Engine      engine.Engine
	Devices     map[engine.DeviceID]Limit // of those that are not to be used whole
	Host        *engine.Account           // of RAM, where the engine's sessions share it; may be nil

	Listen, Advertise string
	// Follow calls moved whenever peers reach this machine at another host, again
	// until that is done, until ctx ends; nil: they never do.
	Follow           func(ctx context.Context, moved func(host string) (done bool)) error
	Shown            *transport.Memory // where engines have their host buffers; may be nil
	Memory           tensor.Bytes      // of RAM, what stages, their tiers and donations may take
	Reserve          tensor.Bytes      // of RAM, kept free; already taken off Memory
	Donate           tensor.Bytes      // of Memory, at most for blocks of other nodes' stages
	Folders          catalog.Folders
	LookEvery        time.Duration // through the folders; 0: 10 s
	Labels           map[string]string
	Version          string
	EngineName       string
	LeaseTTL         time.Duration
	HandshakeTimeout time.Duration
	RedialFor        time.Duration
	Clear            bool            // payloads of transfers need not be encrypted
	Log              *slog.Logger    // may be nil
	Calibrations     calibration.Dir // where what was measured is kept; "": nowhere
	Contents         content.Dir     // where is kept what files hold; "": nowhere
	// Brought has the LoRA files that clients brought; nil: only those in Folders
	// can be used.
	Brought Brought
	// Copied is where weights are kept that come from other nodes; nil: they are not. It
	// is Folders.Copies.
	Copied *weights.Shelf
	// Demo is the content of the built-in demo checkpoint. It is written to Folders.BuiltIn
	// when it is first asked for. Empty: the agent offers none.
	Demo string
	// Staying asks a coordinator which deployments this node still has, and why, while it
	// is drained; nil: nobody is asked.
	Staying func(ctx context.Context) ([]*pb.Staying, error)
	// Follower is told by coordinators where they are; may be nil.
	Follower Follower
	// Measure finds the device's rates; nil runs programs on it for some seconds.
	Measure func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error)
	// Examine says what else to look at for a diagnosis; the agent fills in what it
	// knows itself.
	Examine examine.Config
	// Measuring is told how many of the programs that measure a device are done, at the
	// start of an agent that knows no rates of it; may be nil.
	Measuring func(device string, done, programs int)
	// Ready is called once the agent is registered; may be nil.
	Ready func(address string)
	// Events is told what happens here; may be nil.
	Events event.Sink
	// Journal has this node's events for coordinators that ask; may be nil.
	Journal *event.Journal
}

// Follower knows where the coordinators are that have told it.
type Follower interface {
	pb.FollowerServer
	Seeds() []gossip.Seed
}

// Brought finds a client's file by its SHA-256; the file stays until release is
// called.
type Brought interface {
	File(ctx context.Context, digest string) (path string, release func(), err error)
}

// Agent is one node.
type Agent struct {
	cfg     Config
	log     *slog.Logger
	node    *node.Node
	serve   *serve.Server
	units   []*unit // in the engine's order
	bus     float64 // bytes/s from RAM to all of them that share a bus; 0: they do not
	folders folders
	copies  copies        // what is known of the bytes in them
	reads   readFiles     // of stages
	losses  chan struct{} // holds a token when a device was lost
	keeper  stage.Keeper
	graph   atomic.Pointer[readGraph] // that a plan was loaded by last

	mu    sync.Mutex
	lease *store.Lease

	links     links
	peerNames peerNames

	groups *members.Server // of nodes that share stages

	memory *donor.Memory // given to other nodes' stages
	owner  *donor.Owner  // asks others for theirs
	claims claims        // what others have given

	measuring sync.Mutex // of one device at a time
	started   progress   // of measuring at the start

	registered atomic.Bool

	recordMu sync.Mutex
	record   *pb.NodeRecord // of this node
	behind   bool           // etcd has not taken the record
}

// New opens the agent's port and devices and finds its checkpoints.
func New(ctx context.Context, cfg Config) (_ *Agent, err error) {
	if cfg.Credentials == nil || cfg.Store == nil || cfg.Engine == nil {
		return nil, errors.New("agent: credentials, store and engine are all needed")
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	cfg.LookEvery = cmp.Or(cfg.LookEvery, lookEvery)
	a := &Agent{log: cfg.Log, losses: make(chan struct{}, 1), started: progress{tell: cfg.Measuring}}
	if cfg.Measure == nil {
		cfg.Measure = func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error) {
			return measure.Briefly(ctx, s, d, a.started.step)
		}
	}
	a.cfg = cfg
	defer func() {
		if err != nil {
			err = errors.Join(err, a.closeDevices())
		}
	}()
	if err := a.openDevices(ctx); err != nil {
		return nil, err
	}
	a.copies.dir, a.copies.log, a.copies.wake = cfg.Contents, cfg.Log, make(chan struct{}, 1)
	if cfg.Copied != nil {
		cfg.Copied.Wanted, cfg.Copied.Whole = a.copies.isWanted, cfg.Contents.Save
		a.copies.check = cfg.Copied.Check
	}
	if err := a.openFolders(ctx); err != nil {
		return nil, err
	}
	a.node, err = node.New(ctx, node.Config{
		Credentials: cfg.Credentials, Listen: cfg.Listen, Advertise: cfg.Advertise, GossipKey: cfg.GossipKey,
		Seeds: a.seeds, HandshakeTimeout: cfg.HandshakeTimeout, RedialFor: cfg.RedialFor, Clear: cfg.Clear, Memory: cfg.Shown, Log: cfg.Log,
	})
	if err != nil {
		return nil, err
	}
	if err := a.openDonor(); err != nil {
		return nil, errors.Join(err, a.node.Close())
	}
	a.groups, err = members.New(members.Config{
		Transport: a.node.Host(), Hello: a.hello(), NodeName: cfg.Credentials.Self().Name, Failed: a.lose, Log: cfg.Log,
		Open: func() (release func()) { return a.serve.Open() },
		Work: func(on engine.Session) (end func(*serve.Part)) { return a.serve.Work(on) },
	})
	if err != nil {
		return nil, errors.Join(err, a.node.Close())
	}
	a.serve, err = serve.New(serve.Config{
		Transport: a.node.Host(), Hello: a.hello(), PeerFrom: node.PeerFrom, Log: cfg.Log, Donor: a.memory, Members: a.groups, Lending: a.lending(),
		Facts: serve.Facts{
			NodeName: cfg.Credentials.Self().Name, PID: int64(os.Getpid()),
			Memory: func() uint64 { return uint64(device.PeakResident()) },
		},
		Link:     a.link,
		Taught:   a.taught,
		Feedback: a.feedback,
		Failed:   a.lose,
	})
	if err != nil {
		return nil, errors.Join(err, a.node.Close())
	}
	pb.RegisterStageServiceServer(a.node.Server(), a.serve)
	pb.RegisterNodeServiceServer(a.node.Server(), &nodeService{agent: a})
	if cfg.Follower != nil {
		pb.RegisterFollowerServer(a.node.Server(), cfg.Follower)
	}
	return a, nil
}

// openDonor makes both ends of keeping blocks in other nodes' RAM.
func (a *Agent) openDonor() (err error) {
	a.cfg.Donate = max(0, min(a.cfg.Donate, a.cfg.Memory-overhead))
	a.memory, err = donor.NewMemory(donor.MemoryConfig{
		Transport: a.node.Host(), Room: a.host().session, Spare: a.keeper.GiveUp, Offer: a.cfg.Donate, Hello: a.hello(), NodeName: a.cfg.Credentials.Self().Name, Log: a.log,
	})
	if err != nil {
		return err
	}
	a.owner, err = donor.NewOwner(donor.OwnerConfig{Transport: a.node.Host(), Hello: a.hello(), Threads: max(1, runtime.NumCPU()/8), Log: a.log})
	return err
}

func (a *Agent) hello() *pb.Hello {
	return &pb.Hello{
		Node: a.node.ID(), Incarnation: a.node.Incarnation(),
		ProtocolMin: node.ProtocolMin, ProtocolMax: node.ProtocolMax, OpSet: graph.OpSet,
	}
}

// Address is where peers dial this agent.
func (a *Agent) Address() string { return a.node.Address() }

// ID is the node's id.
func (a *Agent) ID() string { return a.node.ID() }

// Run registers and serves until ctx ends. It frees everything before it
// returns.
func (a *Agent) Run(ctx context.Context) (err error) {
	defer func() { err = errors.Join(err, a.closeDevices()) }()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return a.node.Run(ctx) })
	g.Go(func() error { return a.serve.Run(ctx) })
	g.Go(func() error { return a.memory.Run(ctx) })
	g.Go(func() error { return a.groups.Run(ctx) })
	g.Go(func() error {
		if err := a.register(ctx, g); err != nil {
			return err
		}
		for _, u := range a.units {
			g.Go(func() error { return a.learn(ctx, u) })
		}
		if a.cfg.Follow != nil {
			g.Go(func() error { return a.cfg.Follow(ctx, func(host string) bool { return a.move(ctx, host) }) })
		}
		g.Go(func() error { return a.watchFolders(ctx) })
		g.Go(func() error { return a.compareFiles(ctx) })
		return a.follow(ctx)
	})
	return g.Wait()
}

// register finds the devices' rates, measures the link to the coordinators and
// writes the node's records under a lease that g keeps.
func (a *Agent) register(ctx context.Context, g *errgroup.Group) error {
	lease, err := a.cfg.Store.NewLease(store.LeaseConfig{
		TTL: a.cfg.LeaseTTL, Self: store.NodeKey(a.ID()), OnTaken: a.taken,
		OnRegister: func(again bool) {
			if again {
				a.joined()
			}
		},
	})
	if err != nil {
		return err
	}
	a.mu.Lock()
	a.lease = lease
	a.mu.Unlock()
	g.Go(func() error { return lease.Run(ctx) })
	if err := a.arrive(ctx, lease); err != nil {
		return err
	}
	if err := a.measureDevices(ctx); err != nil {
		return err
	}
	a.started.tell = nil
	a.record = a.describe(ctx)
	a.record.SeenDevices = a.seen(ctx, a.record.Devices)
	link := a.links.first(ctx, a)
	a.copies.look(a.folders.Listing())
	if err := a.copies.readSmall(ctx); err != nil {
		return err
	}
	// The node's own record comes last: whoever sees it finds the rest.
	a.folders.mu.Lock()
	listing := a.folders.Listing()
	_, err = a.announce(ctx, listing)
	a.folders.open = err == nil
	a.folders.mu.Unlock()
	if err != nil {
		return err
	}
	if err := store.PutLeased(ctx, lease, store.LinkKey(a.ID()), link); err != nil {
		return err
	}
	before := a.before(ctx)
	if err := store.PutLeased(ctx, lease, store.NodeKey(a.ID()), a.record); err != nil {
		return err
	}
	g.Go(func() error {
		a.greet(ctx, before)
		return nil
	})
	a.registered.Store(true)
	a.joined()
	if a.cfg.Ready != nil {
		a.cfg.Ready(a.Address())
	}
	return nil
}

// joined tells that this node is there, also after the others thought it gone.
func (a *Agent) joined() {
	a.cfg.Events.Emit(event.NodeChanged{On: a.named(), Change: event.NodeJoined, Address: a.Address()})
}

// move tells the cluster where this node is reached now.
func (a *Agent) move(ctx context.Context, host string) (done bool) {
	a.node.Move(host)
	a.log.Info("this machine has another address", "address", a.Address())
	return a.publish(ctx, func(r *pb.NodeRecord) { r.Address = a.Address() })
}

// members lists the nodes that are registered, without this one.
func (a *Agent) members(ctx context.Context) ([]*pb.NodeRecord, error) {
	snap, err := store.List(ctx, a.cfg.Store, store.Nodes())
	if err != nil {
		return nil, err
	}
	var out []*pb.NodeRecord
	for _, e := range snap.Entries {
		if e.Value.Id != a.ID() {
			out = append(out, e.Value)
		}
	}
	return out, nil
}

func (a *Agent) seeds(ctx context.Context) ([]gossip.Seed, error) {
	members, err := a.members(ctx)
	if err != nil {
		return nil, err
	}
	var out []gossip.Seed
	for _, m := range members {
		out = append(out, gossip.Seed{Node: m.Id, Addr: m.Address})
	}
	if a.cfg.Follower != nil {
		out = append(out, a.cfg.Follower.Seeds()...)
	}
	return out, nil
}
