// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/buffers"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

// Checkpoint is the file that a stage loads from.
type Checkpoint struct {
	File checkpoint.File
	// Source maps a weight of the graph to tensors of the file. Nil selects the tensor with the same
	// name.
	Source func(weight string) arch.Source
	// Stamp is the version of the files when they were opened. It guards blocks that are read later.
	// Nil selects the version at load time.
	Stamp checkpoint.Stamp
	// Ahead prefetches. It receives the weights that will be read, in order, before the first read. It
	// may be nil.
	Ahead func(weights []string)
	// Made reports whether a weight is derived, for example by a LoRA, so that it may differ from
	// another checkpoint's weight with the same name. Nil means that none is.
	Made func(weight string) bool
	// Derivation identifies how the weights are derived, for example the LoRAs with their contents and
	// strengths. Derived weights are taken over only if it is equal and not empty.
	Derivation string
}

// Config of a Stage.
type Config struct {
	Session    engine.Session
	Checkpoint Checkpoint
	// Program at the workload's dimensions, the largest that will be run.
	Program *graph.Program
	// Recorded is the block table that Program was made from. It is nil for a hand-written graph.
	Recorded   *recording.Table
	FirstBlock int
	Blocks     int
	Head, Tail bool
	// Launches replace the program's own segments, for callers that use Issue. They are at the
	// workload's dimensions. Nil selects the program's segments.
	Launches    []graph.Launch
	Sharded     bool // the stage allocates no state buffers, because the caller of Issue has its own
	Stored      bool // keep weights in the file's format and dequantise them for each use, if that saves memory
	Slots       int  // staging slots for dequantising; at least 1 is used
	InFlight    int  // input and output regions
	Keeps       int  // step-cache entries; 0 derives the number from InFlight
	ReadWorkers int  // concurrent file reads; 0 means 2

	// Tiers assign blocks to offload tiers. Other blocks, the head and the tail are resident on the
	// session's device.
	Tiers []offload.Tier
	// Ring is the prefetch depth for offloaded blocks. Zero means 2.
	Ring int
	// Storage "fp8" keeps the matrices of blocks as F8_E4M3 with a scale for each
	// 64 values, "" as the file has them. It changes values: the numerics class of
	// a plan says so.
	Storage string
	// Int8 multiplies layers of int8 codes as integers, which changes values too.
	Int8 bool
	// Kernels names the fused kernels, as graph.Segment.Kernels does.
	Kernels string
	Fit     offload.Fit
	// Turns says that Yield and Resume will be called, Aside that weights go to the
	// node's RAM in between.
	Turns, Aside bool
	// TakeDevice is set if another stage has the device and takes turns with this one. Load calls it
	// if it needs the device. Otherwise it returns an idle stage, as after Yield. It requires Turns.
	TakeDevice func() error
	// Reserve is left free of the device's account.
	Reserve tensor.Bytes
	// Beside is memory that the owner allocates right after the load and after Resume. The blocks leave it free.
	Beside offload.Need

	// Keeper coordinates the step caches of the node's stages. Nil means that there are no other
	// stages.
	Keeper *Keeper
	// RAMPool lets the stages with the same Group share the weights that they offload to RAM. These stages must have the
	// same launches. It may be nil.
	RAMPool *RAMPool
	Group   string
	// Lent returns the device memory that is currently lent to other programs. It may be nil.
	Lent func() tensor.Bytes

	// Previous is a stage of the same model whose weights this stage takes over instead of reading
	// them. No forward of it may start any more. Load always closes it.
	Previous *Stage
	// KeepRAMCopies also takes over the copies in RAM of unchanged blocks, if RAM holds them beside the
	// stage. The next eviction then transfers nothing.
	KeepRAMCopies bool
	// Outgoing are the node's other replaced stages, which wait for their own successors.
	// No forward of them may begin any more. Load evicts their blocks as far as it needs
	// the memory, to RAM if that has space, and does not close them.
	Outgoing []*Stage

	// Progress reports the bytes loaded so far. It may be nil.
	Progress func(done, total tensor.Bytes)
	Log      *slog.Logger // may be nil
}

// Stage is a loaded range of blocks.
type Stage struct {
	cfg      Config
	choice   linear.Choice
	session  engine.Session
	file     checkpoint.File // for blocks that rest on disk; nil without
	launches []launch
	need     offload.Need // predicted
	moved    []offload.Move
	tiersMu  sync.Mutex // guards need and moved for readers without moveMu
	claims   []offload.Claim

	quantise   engine.Buffer // through which blocks on disk are quantised, one at a time
	quantiseMu longlock.RWMutex

	work        workspace
	Inputs      []engine.Buffer // one per slot in flight: what arrives, in host memory
	Outputs     []engine.Buffer // one per slot in flight: what leaves, in host memory
	hostMemory  buffers.Set     // owns the host buffers
	programs    map[*graph.Segment]engine.Program
	issued      atomic.Uint64 // the last event on the compute queue
	releaseOnce sync.Once     // of programs
	idleGraphs  idleGraphs

	// mu is held while a launch is issued and while blocks change tiers.
	mu           longlock.RWMutex
	staging      staging
	next         int              // launch of the forward in progress; 0 between forwards
	pastTraffic  offload.Traffics // of rings that were replaced
	lent         []int            // launches that Lend moved, in that order
	idle         bool             // Yield left the device
	ramCopyBytes atomic.Int64     // of all launch.ramCopy buffers
	cache        stepcache.Pool

	pendingBytes tensor.Bytes // that the stage may still allocate

	moveMu longlock.RWMutex // serialises operations that move weights between device and RAM

	uncopied    tensor.Bytes  // see LimitRAMCopies; guarded by moveMu
	isUnsettled bool          // it was loaded idle, and has not had the device yet; guarded by moveMu
	evictedAt   atomic.Uint64 // orders the last evictions of the keeper's stages

	hasDisplaced atomic.Bool // see launch.isDisplaced
}

// staging holds the prefetch ring and its buffers. It is empty if all blocks are resident.
type staging struct {
	ring    *offload.Ring
	slots   []engine.Buffer
	raw     engine.Buffer
	bounces []engine.Buffer
	memory  buffers.Set // owns the buffers above
}

// workspace holds the device buffers that forwards compute in.
type workspace struct {
	scratch engine.Buffer
	state   [2]engine.Buffer
	travel  engine.Buffer
	states  *states // nil for a model without caches
	// deviceIO is nil on a device that computes in host memory.
	deviceIO     *ioBuffers
	memory       buffers.Set  // owns the buffers above
	scratchBytes tensor.Bytes // size of scratch
	arenaBytes   tensor.Bytes // the largest arena at the workload's dimensions
}

// ioBuffers are a GPU's own copies of a forward's input, conditioning and output.
type ioBuffers struct{ input, conditioning, output engine.Buffer }

// launch is one execution of a segment with its weights.
type launch struct {
	graph.Launch
	file    blockFile
	weights []engine.Weight // as stored in memory
	stored  tensor.Bytes    // of them
	formats []linear.Weight // as stored in the file
	packed  tensor.Bytes
	// fromFile describes the weights in the file if they are quantised in memory. Otherwise it is nil.
	fromFile []engine.Weight
	rest     offload.Rest
	// resident holds the weights on the device, on a donor or in RAM, as rest.Kind says. For the other
	// tiers, reader is set instead.
	resident engine.Buffer
	reader   offload.Reader
	ramCopy  engine.Buffer // of resident weights, for when another stage has the device; may be nil

	isDisplaced bool // it has left the device against its plan, for lack of memory
}

// Load reads the stage's weights from the checkpoint. Blocks that do not fit in their planned tier
// move to the next slower tier or fail the load, as cfg.Fit says. After an error nothing stays
// allocated.
func Load(ctx context.Context, cfg Config) (_ *Stage, err error) {
	cfg.Slots, cfg.InFlight = max(cfg.Slots, 1), max(cfg.InFlight, 1)
	cfg.Keeps = cmp.Or(cfg.Keeps, max(footprint.CachedConditionings(cfg.InFlight), footprint.CacheCount(cfg.Program)))
	if cfg.ReadWorkers == 0 {
		cfg.ReadWorkers = 2
	}
	if cfg.Ring == 0 {
		cfg.Ring = 2
	}
	if cfg.Lent == nil {
		cfg.Lent = func() tensor.Bytes { return 0 }
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Keeper == nil {
		cfg.Keeper = &Keeper{}
	}
	defer cfg.Keeper.GiveUp()()
	if cfg.Previous != nil {
		cfg.Previous.strip()
		defer cfg.Previous.Close()
	}
	for _, old := range cfg.Outgoing {
		old.strip()
	}
	st := &Stage{cfg: cfg, session: cfg.Session, programs: map[*graph.Segment]engine.Program{}}
	st.idleGraphs.extra = int(min(cfg.Program.Dims[graph.PastDim], maxIdlePasts))
	st.cache = stepcache.Pool{Session: st.session, Limit: cfg.Keeps, Mu: &st.mu, Issued: &st.issued}
	defer func() {
		if err != nil {
			st.Close()
		}
	}()
	list, err := cfg.Program.Stage(cfg.FirstBlock, cfg.Blocks, cfg.Head, cfg.Tail)
	if err != nil {
		return nil, err
	}
	if cfg.Launches != nil {
		list = cfg.Launches
	}
	if err := st.prepareLaunches(ctx, list); err != nil {
		return nil, err
	}
	st.cfg.Stored = cfg.Stored && !st.packsInPlannedMemory()
	shared := st.findOverlaps()
	if err := st.chooseLoad(ctx); err != nil {
		return nil, err
	}
	fill := st.fill
	if st.idle {
		fill = st.fillIdle
	}
	if err := fill(ctx, shared); err != nil {
		return nil, err
	}
	if err := st.allocate(); err != nil {
		return nil, fmt.Errorf("memory to run blocks %d-%d: %w", cfg.FirstBlock, cfg.FirstBlock+cfg.Blocks-1, err)
	}
	st.cfg.Previous, st.cfg.Outgoing = nil, nil
	st.countRAMCopies()
	if cfg.Turns {
		if err := st.reopen(); err != nil {
			return nil, err
		}
		st.cfg.Checkpoint.File = st.file // the caller closes the other one
	}
	st.cfg.Keeper.add(st)
	if st.Idle() {
		return st, nil
	}
	return st, st.openRing(0)
}

// prepareLaunches finds the weights of the stage's launches, and compiles their segments.
func (st *Stage) prepareLaunches(ctx context.Context, list []graph.Launch) (err error) {
	if st.choice, err = st.cfg.Choice(); err != nil {
		return err
	}
	for _, l := range list {
		st.launches = append(st.launches, launch{Launch: l})
	}
	if err := st.findWeights(); err != nil {
		return err
	}
	for i, chosen := range st.withChoice(0, list) {
		st.launches[i].Launch = chosen
		if err := st.checkInputScales(&st.launches[i]); err != nil {
			return err
		}
	}
	for i := range st.launches {
		l := &st.launches[i]
		if err := st.compile(ctx, l.Segment); err != nil {
			return err
		}
		l.packed = st.programs[l.Segment].PackedBytes()
	}
	return nil
}

func (st *Stage) compile(ctx context.Context, s *graph.Segment) error {
	if st.programs[s] != nil {
		return nil
	}
	p, err := st.session.Compile(ctx, s)
	if err != nil {
		return err
	}
	st.programs[s] = p
	return nil
}

// HostBuffer allocates host memory for a forward's conditioning. The caller frees it.
func (st *Stage) HostBuffer(n tensor.Bytes) (engine.Buffer, error) {
	return st.cfg.Keeper.Try(st.session.HostBuffer, n)
}

// Close frees all memory. No forward may start afterwards. It waits for segments that a cancelled
// forward left running.
func (st *Stage) Close() {
	st.cfg.Keeper.remove(st)
	st.cache.Clear()
	st.moveMu.Lock() // the keeper may be evicting its weights
	defer st.moveMu.Unlock()
	st.mu.Lock()
	defer st.mu.Unlock()
	st.release()
	st.freeRAMCopies(len(st.launches))
	for i := range st.launches {
		st.launches[i].freeWeights()
	}
	st.idleGraphs.close()
	if st.cfg.Recorded != nil { // every change of a LoRA's strength compiles its preparations again
		st.releaseOnce.Do(func() { releasePrograms(slices.Collect(maps.Values(st.programs))) })
	}
}

// drain waits until the queue has passed an event, so that no queued work still uses the stage's
// memory.
func (st *Stage) drain(issued *atomic.Uint64) {
	_ = st.session.Wait(context.Background(), engine.Event(issued.Load())) // its error was the forward's
}

// layoutOf places tensors one after another as regions do.
func layoutOf(ts []graph.Tensor) graph.Layout {
	var l graph.Layout
	for _, t := range ts {
		t.Place = graph.Place{Offset: l.Bytes}
		l.Values = append(l.Values, t)
		l.Bytes += graph.Aligned(t.Bytes)
	}
	return l
}
