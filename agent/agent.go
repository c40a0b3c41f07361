// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package agent runs one worker node of the cluster. It registers the node's devices and model
// files in the store under a lease, loads the stages that plans assign to the node, and serves
// them.
//
// Agent connects five subsystems, each with its own state and locks: internal/modelfiles finds,
// hashes and copies checkpoints, internal/rates measures device speeds, internal/kerneltrials knows
// the usable fused kernels, internal/loader loads and frees stages as plans change, and internal/guest
// runs the processes of jobs.
//
// The commands and tests import this package. It must not import the coordinator or placement: an
// agent executes a plan or reports why it cannot, and makes no placement decisions. Run owns every
// goroutine, the device sessions and all loaded stages.
package agent

import (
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
	"github.com/distorch/distorch/agent/internal/guest"
	"github.com/distorch/distorch/agent/internal/kerneltrials"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/agent/internal/planmodel"
	"github.com/distorch/distorch/agent/internal/rates"
	"github.com/distorch/distorch/agent/internal/tensorcache"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/agent/members"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/internal/event"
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
	Devices     map[engine.DeviceID]Limit // limits for devices that may only be used in part
	Host        *engine.Account           // the RAM account that the engine's sessions share; may be nil

	// ReadRAM returns the state of the machine's RAM. If it is set, the limit of a node with GPUs follows the available
	// RAM, and Memory is only its first value.
	ReadRAM func() (device.Memory, error)

	// BesideComfyUI says that a ComfyUI on this machine uses the same GPUs, now or later.
	BesideComfyUI bool
	// Sharing says when the node leaves the PC to its owner.
	Sharing Sharing
	// DirectJobs says which clients may run jobs with this PC's ComfyUI.
	DirectJobs DirectJobs

	// Machine is the network state of this process. It may be nil.
	Machine node.Machine
	// LastMove returns this machine's previous host, or "", and the Unix time of the change. It may be nil.
	LastMove func() (host string, unix int64)

	Listen, Advertise string
	// Follow watches this machine's address until ctx ends. After each change it calls moved until
	// that returns true. Nil means that the address never changes.
	Follow           func(ctx context.Context, moved func(host string) (done bool)) error
	Shown            *transport.Memory // shared memory for the engines' host buffers; may be nil
	Memory           tensor.Bytes      // RAM for stages, offloaded blocks and donations
	Reserve          tensor.Bytes      // RAM to leave free; already subtracted from Memory
	Donate           tensor.Bytes      // the most of Memory that other nodes may offload blocks to
	Folders          catalog.Folders
	LookEvery        time.Duration // interval between scans of Folders; 0 means 10 s
	Labels           map[string]string
	Version          string
	EngineName       string
	LeaseTTL         time.Duration
	HandshakeTimeout time.Duration
	RedialFor        time.Duration
	Clear            bool            // allows unencrypted transfer payloads
	Log              *slog.Logger    // may be nil
	Calibrations     calibration.Dir // cache of measured rates; empty disables it
	Contents         content.Dir     // cache of file hashes; empty disables it
	// Brought provides LoRA files that clients uploaded. If it is nil, only LoRAs in Folders can be
	// used.
	Brought Brought
	// Copied is the file cache for weights copied from other nodes. Its directory is Folders.Copies.
	// Nil disables the cache.
	Copied *weights.Shelf
	// BackgroundCopies lets the leader copy the models that clients use into Copied ahead of time.
	BackgroundCopies bool
	// Demo is the content of the built-in demo checkpoint. It is written to Folders.BuiltIn
	// when it is first asked for. Empty: the agent offers none.
	Demo string
	// Staying asks a coordinator which deployments remain on this draining node, and why. It may be
	// nil.
	Staying func(ctx context.Context) ([]*pb.Staying, error)
	// Follower receives the coordinators' addresses. It may be nil.
	Follower Follower
	// Support serves this process's log and settings. It may be nil.
	Support pb.SupportServer
	// Measure measures a device's rates. Nil selects a benchmark that takes a few seconds.
	Measure func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error)
	// FixedRates replaces all other measurements, for tests. It may be nil.
	FixedRates *FixedRates
	// Kernels enables the trials of fused kernels on PyTorch's devices. If it is nil, the node offers none.
	Kernels *KernelTrials
	// Examine configures the inspection for `distorch doctor`. The agent adds its own details.
	Examine examine.Config
	// Measuring reports the progress of a device's calibration at startup. It may be nil.
	Measuring func(device string, done, programs int)
	// Ready is called once the agent is registered; may be nil.
	Ready func(address string)
	// NotReady is called before Ready if the node is unreachable, paused or without its GPUs. It may be nil.
	NotReady func()
	// ProbeNode has a coordinator dial the node with an id. If it is nil, no connection is tested.
	ProbeNode func(ctx context.Context, id string) (*pb.ProbeNodeResponse, error)
	// CompareProtocols returns the mismatch with a coordinator that speaks another protocol, or nil. It may be nil.
	CompareProtocols func(ctx context.Context) (*protocol.Mismatch, error)
	// Events receives this node's events. It may be nil.
	Events event.Sink
	// Journal stores this node's events for coordinators that subscribe. It may be nil.
	Journal *event.Journal
}

// FixedRates holds the rates that a test's node reports instead of measuring and learning them.
type FixedRates = rates.Fixed

// Follower tracks the addresses that coordinators announce.
type Follower interface {
	pb.FollowerServer
	Seeds() []gossip.Seed
}

// Brought finds a file that a client uploaded, by its SHA-256. The file remains until release is
// called.
type Brought interface {
	File(ctx context.Context, digest string) (path string, release func(), err error)
	// Folder returns the folder of the downloaded files, and its size limit.
	Folder() (dir string, limit tensor.Bytes)
}

// Agent is one node.
type Agent struct {
	cfg        Config
	log        *slog.Logger
	node       *node.Node
	serve      *serve.Server
	devices    []*localDevice // in the engine's order
	files      *modelfiles.Manager
	guests     *guest.Host
	rates      *rates.Meter
	kernels    *kerneltrials.Manager
	losses     chan struct{} // holds a token when a device was lost
	lostWorker chan struct{} // holds a token when a worker process was lost
	stepCaches stage.Keeper  // of all stages
	ramPool    stage.RAMPool // of the weights that members hold in RAM
	models     planmodel.Opener

	slowDevices chan *localDevice // whose last forward was slow; watchGPUs reads it
	loading     sync.RWMutex      // read-locked by loads, and locked while blocks are made resident
	acquired    sync.RWMutex      // read-locked while work needs open devices, and locked while GPUs are released
	unloads     unloadLimiter
	ram         ramLimit

	mu    sync.Mutex
	lease *store.Lease

	links     links
	peerNames peerNames
	startup   deviceStartup

	groups *members.Server // process groups of stages that span several devices

	memory *donor.Memory // RAM donated to other nodes' stages
	owner  *donor.Owner  // claims RAM from donors
	claims claims        // RAM that donors have granted

	reported        sync.Map    // the names under which reportState has stored a state
	hasLocalClient  atomic.Bool // a client has reported that it runs on this PC
	isTryingKernels atomic.Bool

	registered atomic.Bool
	watched    atomic.Bool // a coordinator has asked for the usage since readOtherPrograms

	// announced is record for readers that cannot wait for recordMu, which is held while etcd is called.
	announced   atomic.Pointer[pb.NodeRecord]
	recordMu    longlock.RWMutex
	record      *pb.NodeRecord // of this node
	recordDirty bool           // etcd has not accepted the latest record
}

// New opens the agent's port and devices and finds its checkpoints.
func New(ctx context.Context, cfg Config) (_ *Agent, err error) {
	if cfg.Credentials == nil || cfg.Store == nil || cfg.Engine == nil {
		return nil, errors.New("agent: credentials, store and engine are all needed")
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	a := &Agent{cfg: cfg, log: cfg.Log, losses: make(chan struct{}, 1), lostWorker: make(chan struct{}, 1), slowDevices: make(chan *localDevice, 8)}
	defer func() {
		if err != nil {
			err = errors.Join(err, a.closeDevices())
		}
	}()
	if err := a.openDevices(ctx); err != nil {
		return nil, err
	}
	if err := a.openSubsystems(ctx); err != nil {
		return nil, err
	}
	a.node, err = node.New(ctx, node.Config{
		Credentials: cfg.Credentials, Listen: cfg.Listen, Advertise: cfg.Advertise, GossipKey: cfg.GossipKey, Machine: cfg.Machine,
		Seeds: a.seeds, HandshakeTimeout: cfg.HandshakeTimeout, RedialFor: cfg.RedialFor, Clear: cfg.Clear, Memory: cfg.Shown, Log: cfg.Log,
	})
	if err != nil {
		return nil, err
	}
	if err := a.openDonor(); err != nil {
		return nil, errors.Join(err, a.node.Close())
	}
	a.groups, err = members.New(members.Config{
		Transport: a.node.Host(), Hello: a.hello(), NodeName: cfg.Credentials.Self().Name, Failed: a.handleFailure, Log: cfg.Log,
		Open: func() (release func()) { return a.serve.Open() },
		Work: func(on engine.Session) (end func(*serve.Part)) { return a.serve.Work(on) },
		JoinPair: func(p *pb.Plan, on engine.Session, st serve.Switchable) *serve.Turns {
			return a.serve.JoinPair(p, on, st)
		},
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
		Link:           a.remeasureLink,
		Taught:         a.learnForward,
		Timed:          a.timeForward,
		Usage:          a.sampleUsage,
		KernelFeedback: a.feedback,
		Failed:         a.handleFailure,
	})
	if err != nil {
		return nil, errors.Join(err, a.node.Close())
	}
	pb.RegisterStageServiceServer(a.node.Server(), a.serve)
	pb.RegisterNodeServiceServer(a.node.Server(), &nodeService{agent: a})
	pb.RegisterFilesServer(a.node.Server(), &fileService{Path: a.files.LocalPath, Authorize: authorize})
	pb.RegisterFileCacheServer(a.node.Server(), &cacheService{files: a.files})
	pb.RegisterGuestsServer(a.node.Server(), &guestService{agent: a})
	pb.RegisterOffersServer(a.node.Server(), &offerService{agent: a})
	pb.RegisterLocalChildrenServer(a.node.Server(), &childService{agent: a})
	if cfg.Support != nil {
		pb.RegisterSupportServer(a.node.Server(), cfg.Support)
	}
	if cfg.Follower != nil {
		pb.RegisterFollowerServer(a.node.Server(), cfg.Follower)
	}
	return a, nil
}

// openSubsystems scans the model folders and prepares the calibration. The subsystems call the
// node and the stage server only after New has created them.
func (a *Agent) openSubsystems(ctx context.Context) (err error) {
	cfg, self := &a.cfg, a.cfg.Credentials.Self()
	a.models.Tensors = tensorcache.New(cfg.Host, device.RAM)
	a.files, err = modelfiles.New(ctx, modelfiles.Config{
		NodeID: self.ID, NodeName: self.Name, Store: cfg.Store, Folders: cfg.Folders, ScanInterval: cfg.LookEvery,
		Contents: cfg.Contents, Cache: cfg.Copied, Uploads: cfg.Brought, Demo: cfg.Demo, Events: cfg.Events, Log: a.log,
		Hello: a.hello, OtherNodes: a.otherNodes, OnDamaged: func() { a.models.Tensors.Clear(); a.recheckStages() },
		Transport: func() *transport.Host { return a.node.Host() },
		Working:   func() (bool, <-chan struct{}) { return a.serve.Working() },
		IsBusy:    func() bool { isIdle, _ := a.serve.Idle(); return !isIdle },
		OnCopy:    func() { a.serve.Occupy()() }, // cancels a running recalibration
		OnAdded: func(ctx context.Context, n int) {
			a.publish(ctx, func(r *pb.NodeRecord) { r.FilesCame += uint64(n) })
		},
	})
	if err != nil {
		return err
	}
	a.models.Store, a.models.Files = cfg.Store, a.files
	var devices []engine.Device
	for _, u := range a.devices {
		devices = append(devices, u.info)
	}
	a.guests = a.newGuestHost()
	a.kernels = a.newKernelTrials()
	a.rates = rates.New(rates.Config{
		NodeName: self.Name, EngineName: cfg.EngineName, Version: cfg.Version, Engine: cfg.Engine, Host: cfg.Host,
		Calibrations: cfg.Calibrations, Measure: cfg.Measure, Fixed: cfg.FixedRates, Progress: cfg.Measuring, Log: a.log,
		Session: a.session, PauseHashing: a.files.PauseHashing, Publish: a.publishDevice, OnFailure: a.handleFailure,
		Acquire: a.acquireDevice, Idle: a.mayRecalibrate, Uploads: cfg.Brought, Memory: cfg.Memory,
	}, devices)
	return nil
}

// mayRecalibrate reports whether the node is idle, and returns a channel that signals a change.
func (a *Agent) mayRecalibrate() (bool, <-chan struct{}) {
	if ended := a.files.Transferring(); ended != nil {
		return false, ended
	}
	return a.isIdle()
}

// openDonor creates both sides of offloading to other nodes: the donor and the owner.
func (a *Agent) openDonor() (err error) {
	a.cfg.Donate = max(0, min(a.cfg.Donate, a.cfg.Memory-overhead))
	a.hostDevice().holdsDonations = true
	a.memory, err = donor.NewMemory(donor.MemoryConfig{
		Transport: a.node.Host(), Room: a.hostDevice().session, Spare: a.stepCaches.GiveUp, Offer: a.cfg.Donate, Hello: a.hello(), NodeName: a.cfg.Credentials.Self().Name, Log: a.log,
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
		ProtocolMin: protocol.Version, ProtocolMax: protocol.Version,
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
	g.Go(func() error { a.files.TrimCache(ctx); return nil })
	g.Go(func() error {
		if err := a.register(ctx, g); err != nil {
			return err
		}
		for _, u := range a.devices {
			g.Go(func() error { return a.rates.Learn(ctx, string(u.info.ID)) })
		}
		if a.cfg.Follow != nil {
			g.Go(func() error { return a.cfg.Follow(ctx, func(host string) bool { return a.publishAddress(ctx, host) }) })
		}
		g.Go(func() error { return a.watchGPUs(ctx) })
		g.Go(func() error { return a.kernels.Run(ctx) })
		g.Go(func() error { return a.files.WatchFolders(ctx) })
		g.Go(func() error { return a.files.HashFiles(ctx) })
		g.Go(func() error { a.files.RemoveReplacedCopies(ctx); return nil })
		g.Go(func() error { a.recordWork(ctx); return nil })
		g.Go(func() error { return a.watchWorkers(ctx) })
		g.Go(func() error { a.releaseUnusedGPUs(ctx); return nil })
		g.Go(func() error { a.followAvailableRAM(ctx); return nil })
		if a.cfg.Sharing.KeepAwake {
			g.Go(func() error { a.keepAwake(ctx); return nil })
		}
		return a.serveUnlessPaused(ctx)
	})
	return g.Wait()
}

// register calibrates the devices, measures the network links, and writes the node's records under
// a lease that g renews.
func (a *Agent) register(ctx context.Context, g *errgroup.Group) error {
	lease, err := a.cfg.Store.NewLease(store.LeaseConfig{
		TTL: a.cfg.LeaseTTL, Self: store.NodeKey(a.ID()), OnTaken: a.warnIdentityTaken,
		OnRegister: func(again bool) {
			if again {
				a.files.AnnounceModelsAgain()
				a.emitJoined()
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
	if err := a.announceArrival(ctx, lease); err != nil {
		return err
	}
	if err := a.rates.Calibrate(ctx, a.dropDevice); err != nil {
		return err
	}
	for _, u := range a.devices {
		a.kernels.Prepare(ctx, string(u.info.ID))
	}
	a.record = a.describe(ctx)
	a.record.SeenDevices = a.detectGPUs(ctx)
	link := a.links.measureAtStart(ctx, a)
	// The node's record comes last, so that any reader of it also finds the other records.
	if err := a.retryWhileUnavailable(ctx, func() error { return a.files.Announce(ctx, lease) }); err != nil {
		return err
	}
	if err := a.retryWhileUnavailable(ctx, func() error { return store.PutLeased(ctx, lease, store.LinkKey(a.ID()), link) }); err != nil {
		return err
	}
	before := a.previousRecord(ctx)
	if before != nil {
		if err := store.DeleteStaleHolders(ctx, lease, a.ID()); err != nil {
			a.log.Warn("cannot withdraw the files of this node's previous process; they expire with its lease", "error", err)
		}
	}
	a.record.Pause = a.initialPause()
	a.announced.Store(a.record)
	if err := a.retryWhileUnavailable(ctx, func() error { return store.PutLeased(ctx, lease, store.NodeKey(a.ID()), a.record) }); err != nil {
		return err
	}
	g.Go(func() error {
		a.checkDuplicateIdentity(ctx, before)
		return nil
	})
	a.registered.Store(true)
	a.emitJoined()
	g.Go(func() error { return a.watchPorts(ctx) })
	return nil
}

// retryWhileUnavailable repeats a step of the registration with exponential backoff until etcd
// answers. It returns any other error at once, and the step's last error if ctx ends.
func (a *Agent) retryWhileUnavailable(ctx context.Context, step func() error) error {
	retry := backoff.Retry{First: time.Second, Max: 5 * time.Second}
	for {
		err := step()
		if !errors.Is(err, store.ErrUnavailable) || ctx.Err() != nil {
			return err
		}
		a.log.Warn("cannot register this node, retrying; check that a coordinator is running", "error", err)
		if !retry.Wait(ctx) {
			return err
		}
	}
}

// emitJoined emits the event that this node has joined, or rejoined after its lease expired.
func (a *Agent) emitJoined() {
	a.cfg.Events.Emit(event.NodeChanged{On: a.eventSource(), Change: event.NodeJoined, Address: a.Address()})
}

// otherNodes returns all registered nodes except this one.
func (a *Agent) otherNodes(ctx context.Context) ([]*pb.NodeRecord, error) {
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
	members, err := a.otherNodes(ctx)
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

// eventSource identifies this node in events.
func (a *Agent) eventSource() nodename.On { return nodename.Of(a.cfg.Credentials.Self().Name, a.ID()) }

// Bring copies a model from other nodes to this node's disk, unless it is already there, and
// returns its path. name is the model's file name.
func (a *Agent) Bring(ctx context.Context, name string) (path string, err error) {
	return a.files.FetchByName(ctx, name)
}
