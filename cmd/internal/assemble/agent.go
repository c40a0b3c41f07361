// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent"
	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/directory"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/agent/patches"
	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/farm"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/cmd/internal/revocation"
	"github.com/distorch/distorch/cmd/internal/support"
	"github.com/distorch/distorch/internal/base/awake"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
)

// Agent runs an agent.
type Agent struct {
	Config  *config.Config
	Dir     identity.Dir
	Version string
	Log     *slog.Logger
	Reach   *advertise.Tracker // of the machine, where the coordinator inside has found it; may be nil
	// Engine replaces the one that the configuration names; for tests.
	Engine engine.Engine
	// Measure replaces the measuring of rates; for tests.
	Measure func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error)
	// TryKernels runs the trials of fused kernels although Measure is set, which otherwise skips them.
	TryKernels bool
	// Demo is the content of the built-in demo checkpoint; empty: the agent offers none.
	Demo string
	// LookEvery is the poll interval for folders and addresses. Zero means the default of each
	// part.
	LookEvery time.Duration
	// During is called at the start of a slow step, and done at its end. It may be nil.
	During func(what string) (done func())
	// Measuring receives the progress of a device's calibration.
	Measuring func(device string, done, programs int)
	// Ready is called once with the address, when the agent is registered.
	Ready func(address string)
	// NotReady is called before Ready if the node cannot help yet. It may be nil.
	NotReady func()
	// Started receives the readiness check. It may be nil.
	Started func(check func(context.Context) error)
	// Drain is closed for a graceful stop: the node's stages first move to other nodes. It may be
	// nil.
	Drain <-chan struct{}
	// Metrics are the process's metrics. They may be nil.
	Metrics *metrics.Metrics

	// wrapEngine decorates the engine that the configuration names; for tests. It may be nil.
	wrapEngine func(engine.Engine) engine.Engine
	// alwaysMeasures ignores config.TestRatesEnv; for the tests of measurements.
	alwaysMeasures bool
	// watchGPUs replaces nvidia-smi; for tests. It may be nil.
	watchGPUs func(context.Context, func(string, int, tensor.Bytes)) error
	// readDisk replaces diskspace.Read for the copies' folder; for tests. It may be nil.
	readDisk func(dir string) (free, size int64, err error)
	// readRAM replaces the system's count of RAM; for tests. It may be nil.
	readRAM func() (device.Memory, error)
}

// Calibrations returns the folder of a data directory that holds the calibration.
func Calibrations(dataDir string) calibration.Dir {
	return calibration.Dir(filepath.Join(dataDir, "calibration"))
}

// Run blocks until ctx ends or the agent is drained. The data directory must already hold the
// node's identity.
func (a Agent) Run(ctx context.Context) error {
	awake.DisableThrottling(os.Getpid()) // An agent that setup or a service starts has no window.
	a.Config = withOwnComfyUI(ctx, a.Config, a.Log)
	var running atomic.Pointer[agent.Agent]
	finish := func(ctx context.Context) {
		if ag := running.Load(); ag != nil {
			ag.Drain(ctx)
		}
	}
	return runUntilDrained(ctx, a.Drain, a.Config.StopWithin, finish, func(ctx context.Context) error { return a.run(ctx, &running) })
}

func (a Agent) run(ctx context.Context, running *atomic.Pointer[agent.Agent]) error {
	creds, err := a.Dir.Load(identity.SlotNode)
	if err != nil {
		return fmt.Errorf("data directory %s: %w", a.Dir.Path(), err)
	}
	if err := pausefile.Dir(a.Dir.Path()).RemoveStatus(); err != nil {
		a.Log.Warn("cannot remove the previous pause status", "error", err)
	}
	key, err := a.Dir.GossipKey()
	if err != nil {
		return err
	}
	if a.Started != nil {
		a.Started(waitingForState)
	}
	stopTrimming := a.trimCopiesMeanwhile(ctx)
	st, err := a.awaitStore(ctx, creds)
	stopTrimming()
	if err != nil && ctx.Err() != nil {
		return nil // stopped while it waited
	}
	if err != nil {
		return fmt.Errorf("open the cluster's state: %w", err)
	}
	if a.Started != nil {
		a.Started(a.readinessCheck(st, creds.Self().ID))
	}
	return errors.Join(a.serve(ctx, st, creds, key, running), st.Close())
}

// serve builds the agent on an open store and runs it until ctx ends.
func (a Agent) serve(ctx context.Context, st *store.Store, creds *identity.Credentials, key []byte, running *atomic.Pointer[agent.Agent]) error {
	revoked := revocation.List{Store: st, Dir: a.Dir, Credentials: creds, Log: a.Log, Report: a.removalReporter(creds)}
	pod := kubernetes.Agent{Config: a.Config, Dir: a.Dir, Credentials: creds, Calibrations: Calibrations(a.Config.DataDir), Log: a.Log}
	if err := revoked.Load(); err != nil {
		return err
	}
	cluster, err := a.Dir.Cluster() // read again, because the addresses may have changed
	if err != nil {
		return err
	}
	if a.Reach == nil {
		if a.Reach, err = advertise.ForAgent(ctx, a.Config, a.Dir); err != nil {
			return err
		}
		a.Reach.Start(a.Log)
	}
	cfg, err := a.configure(ctx, st, creds.Self().ID)
	if err != nil {
		return err
	}
	cfg.Credentials, cfg.GossipKey, cfg.Store = creds, key, st
	pod.Prepare(ctx, cluster.Coordinators, cfg.Labels)
	sink, journal, logged := newEventJournal(a.Metrics, a.Log)
	defer logged()
	cfg.Events, cfg.Journal = sink, journal
	if cfg.Brought, err = a.clientLoRAs(creds); err != nil {
		return err
	}
	cfg.Examine, cfg.Support = Examination(a.Config, a.Dir, a.Version), &support.Server{Config: a.Config}
	cfg.NotReady, cfg.ProbeNode = a.NotReady, directory.Prober(creds, a.Dir)
	cfg.CompareProtocols = func(ctx context.Context) (*protocol.Mismatch, error) {
		cluster, err := a.Dir.Cluster()
		if err != nil {
			return nil, err
		}
		return directory.CompareProtocols(ctx, creds, cluster.Coordinators)
	}
	cfg.Staying = func(ctx context.Context) ([]*pb.Staying, error) {
		cluster, err := a.Dir.Cluster()
		if err != nil {
			return nil, err
		}
		return directory.Staying(ctx, creds, cluster.Coordinators)
	}
	end := func() error { return nil }
	if c, ok := cfg.Engine.(io.Closer); ok && a.Engine == nil {
		end = c.Close
	}
	addresses := a.addressKeeper(creds, st)
	cfg.Follower = addresses
	done := a.during("scanning the model folders")
	ag, err := agent.New(ctx, cfg)
	done()
	if err != nil {
		return errors.Join(err, end())
	}
	defer a.writeAgentFile(ag)()
	if a.Metrics != nil {
		defer a.Metrics.Agent(ag)()
	}
	running.Store(ag)
	worker := farm.Registrar{Worker: a.Config.Agent.ComfyWorker, Credentials: creds, Cluster: a.Dir.Cluster, Address: ag.Address, Log: a.Log}
	return errors.Join(runWith(ctx, ag, worker.Run, addresses.Run, revoked.Run, pod.Run, func(ctx context.Context) error { return a.fetchModels(ctx, ag) }), end())
}

// removalReporter returns revocation.List.Report for an agent.
func (a Agent) removalReporter(creds *identity.Credentials) func(context.Context, revocation.Removals) ([]string, error) {
	return func(ctx context.Context, lost revocation.Removals) ([]string, error) {
		cluster, err := a.Dir.Cluster()
		if err != nil {
			return nil, err
		}
		return directory.ReportRemovals(ctx, creds, cluster.Coordinators, lost)
	}
}

func (a Agent) during(what string) (done func()) {
	if a.During == nil {
		return func() {}
	}
	return a.During(what)
}

// readinessCheck returns a check that this process has registered the node. A record left by an
// earlier process does not count.
func (a *Agent) readinessCheck(st *store.Store, id string) func(context.Context) error {
	var once atomic.Bool
	ready := a.Ready
	a.Ready = func(address string) {
		once.Store(true)
		if ready != nil {
			ready(address)
		}
	}
	return func(ctx context.Context) error {
		record, err := store.Get(ctx, st, store.NodeKey(id))
		switch {
		case !once.Load() || errors.Is(err, store.ErrNotFound):
			return errors.New("not registered with the cluster yet")
		case record.Value.GetStopping():
			return errStopping
		}
		return err
	}
}

// fetchModels downloads the models that the configuration lists.
func (a Agent) fetchModels(ctx context.Context, ag *agent.Agent) error {
	if a.Config.Models.List == "" {
		return nil
	}
	f := fetch.Follower{List: a.Config.Models.List, Dir: Folders(a.Config).Fetched, Log: a.Log, Peer: ag.Bring, Free: examine.Free}
	return f.Run(ctx)
}

func runWith(ctx context.Context, ag *agent.Agent, beside ...func(context.Context) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return ag.Run(ctx) })
	for _, run := range beside {
		g.Go(func() error { return run(ctx) })
	}
	return g.Wait()
}

// clientLoRAs returns the cache that downloads clients' LoRAs and weights from the coordinators.
func (a Agent) clientLoRAs(creds *identity.Credentials) (*patches.Cache, error) {
	return patches.New(patches.Config{
		Dir: filepath.Join(a.Config.DataDir, "patches", "fetched"), Limit: tensor.Bytes(a.Config.Uploads.Storage), Log: a.Log,
		Credentials: creds.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}}),
		Coordinators: func() ([]string, error) {
			c, err := a.Dir.Cluster()
			return c.Coordinators, err
		},
	})
}

// Folders returns the checkpoint folders of the configuration.
func Folders(cfg *config.Config) catalog.Folders {
	f := catalog.Folders{Dirs: cfg.Models.Dirs, ComfyUI: cfg.Models.ComfyUI, Copies: cfg.CopiesDir()}
	f.PathFiles, f.ComfyUIFound = cfg.Models.PathFiles, cfg.Origin("models.comfyui").Source == config.SourceFound
	f.BuiltIn = filepath.Join(cfg.DataDir, "built-in")
	if cfg.Models.List != "" {
		f.Fetched = cmp.Or(cfg.Models.Fetched, filepath.Join(cfg.DataDir, "fetched"))
	}
	return f
}

// Check validates the parts of an agent's configuration that need no cluster: folders, memory and
// instruction set.
func Check(cfg *config.Config) error {
	if err := Folders(cfg).Check(); err != nil {
		return err
	}
	if _, err := stageMemory(tensor.Bytes(cfg.Agent.Memory), tensor.Bytes(cfg.Agent.Reserve), device.RAM); err != nil {
		return err
	}
	if _, err := isa.Parse(cfg.Agent.CPUISA); err != nil {
		return fmt.Errorf("agent.%w", err)
	}
	return nil
}

func (a Agent) configure(ctx context.Context, st *store.Store, id string) (agent.Config, error) {
	c := a.Config.Agent
	labels, err := c.LabelMap()
	if err != nil {
		return agent.Config{}, err
	}
	host, err := os.Hostname()
	named := labels[machine.HostLabel] != ""
	if err == nil && !named {
		labels[machine.HostLabel] = naming.Printable(host) // records hold only valid UTF-8
	}
	cfg := agent.Config{
		Listen: c.Listen, Advertise: a.Reach.Primary(c.Advertise, c.Listen), Folders: Folders(a.Config), LookEvery: a.LookEvery, Labels: labels,
		Version: a.Version, EngineName: "native", LeaseTTL: a.Config.Coordinator.LeaseTTL, Reserve: tensor.Bytes(c.Reserve),
		HandshakeTimeout: a.Config.Transport.HandshakeTimeout, RedialFor: a.Config.Transport.RedialFor, Clear: a.Config.Transport.ClearPayloads, Log: a.Log, Ready: a.Ready, Measure: a.Measure, Measuring: a.Measuring,
		Calibrations: Calibrations(a.Config.DataDir), Contents: content.Dir(filepath.Join(a.Config.DataDir, "content")), Demo: a.Demo,
	}
	cfg.Shown = new(transport.Memory)
	cfg.BackgroundCopies = a.Config.Models.BackgroundCopies
	cfg.Copied = a.newFileCache()
	isTracked := cfg.Advertise != c.Advertise
	if cfg.Machine = a.Reach; isTracked && !a.Config.Kubernetes.Join { // every pod has a new address
		cfg.LastMove = a.Reach.LastMove
	}
	cfg.Follow = func(ctx context.Context, moved func(string) bool) error {
		return a.Reach.Follow(ctx, a.LookEvery, func() bool { return !isTracked || moved(a.Reach.Hosts()[0]) })
	}
	readRAM := a.readRAM
	if readRAM == nil {
		readRAM = device.RAM
	}
	if c.Memory == 0 {
		cfg.ReadRAM = readRAM
	}
	if cfg.Memory, err = stageMemory(tensor.Bytes(c.Memory), cfg.Reserve, readRAM); err != nil {
		return cfg, err
	}
	give, err := c.Donation(config.Bytes(cfg.Memory))
	if err != nil {
		return cfg, err
	}
	cfg.Donate = min(tensor.Bytes(give), cfg.Memory)
	cfg.Sharing = a.configureSharing()
	cfg.DirectJobs = configureDirectJobs(a.Config)
	cfg.DirectJobs.ReadRAM = readRAM
	cfg.BesideComfyUI = c.Torch.ComfyUI != ""
	if cfg.Devices, err = deviceLimits(c.Devices); err != nil {
		return cfg, err
	}
	a.applyTestRates(ctx, &cfg)
	if cfg.Measure == nil || a.TryKernels {
		if cfg.Kernels, err = kernelTrials(a.Config, cfg.Calibrations, cfg.Version); err != nil {
			return cfg, err
		}
	}
	if cfg.Engine = a.Engine; cfg.Engine != nil {
		return cfg, nil
	}
	cfg.Host = engine.NewAccount(cfg.Memory, "raise agent.memory or place fewer blocks here")
	threads := c.Threads
	if threads == 0 {
		threads = machine.Agent{ID: id, Host: labels[machine.HostLabel], Explicit: named}.Threads(ctx, st, a.Log)
	}
	defer a.during("looking for GPUs and starting PyTorch, which takes a while on a cold disk")()
	cfg.Engine, cfg.EngineName, err = engineFactory{a.Config, cfg.Host, threads, a.Log, cfg.Shown}.engines(ctx)
	if err == nil && a.wrapEngine != nil {
		cfg.Engine = a.wrapEngine(cfg.Engine)
	}
	return cfg, err
}

// configureSharing returns when the agent leaves the PC to its owner.
func (a Agent) configureSharing() agent.Sharing {
	c := a.Config.Agent
	s := agent.Sharing{DataDir: a.Dir.Path(), AutoPause: c.AutoPause && c.ComfyWorker == "", KeepAwake: a.Config.KeepAwake, WatchGPUs: a.watchGPUs}
	s.RecordWork = c.RecordWork
	s.BesideClient = c.BesideClient
	s.UnloadComfyUI = c.UnloadComfyUI && c.ComfyWorker == ""
	if c.AutoPauseComfyPort != 0 {
		s.ComfyPorts = []int{c.AutoPauseComfyPort}
	} else if a.Config.Models.ComfyUI != "" {
		s.ComfyPorts = []int{8188, 8000} // The second is that of Comfy Desktop.
	}
	return s
}

// stageMemory returns the RAM that stages may use: the configured amount, or else 90 % of the free
// RAM, minus the reserve.
func stageMemory(asked, reserve tensor.Bytes, readRAM func() (device.Memory, error)) (tensor.Bytes, error) {
	ram, err := readRAM()
	if asked == 0 {
		if err != nil {
			return 0, err
		}
		asked = ram.Available / 10 * 9
	}
	if err == nil && asked > ram.Total {
		return 0, fmt.Errorf("agent.memory is %v, but this machine has %v; lower it", asked, ram.Total)
	}
	if reserve >= asked {
		return 0, fmt.Errorf("agent.reserve is %v of agent.memory %v: nothing is left for weights", reserve, asked)
	}
	return asked - reserve, nil
}
