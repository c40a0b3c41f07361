// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/internal/longlock"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Checkpoint is the file that a stage loads from.
type Checkpoint struct {
	File checkpoint.File
	// Source says where a weight of the graph comes from; nil: from the tensor of
	// its name.
	Source func(weight string) arch.Source
	// Stamp is what the files on disk were when they were opened, for blocks that
	// are read from them later; nil: what File's are when they are loaded.
	Stamp checkpoint.Stamp
	// Ahead is told which weights of the graph will be read, in order, before the
	// first is; may be nil.
	Ahead func(weights []string)
	// Made says of a weight that it is not the file's own but made of others, as
	// LoRAs do, so that one of the same name elsewhere may differ; nil: none is.
	Made func(weight string) bool
}

// Config of a Stage.
type Config struct {
	Session    engine.Session
	Checkpoint Checkpoint
	// Program at the workload's dimensions, the largest that will be run.
	Program    *graph.Program
	FirstBlock int
	Blocks     int
	Head, Tail bool
	// Launches are what the stage runs by Issue in place of the program's own segments,
	// at the workload's dimensions; nil: those.
	Launches    []graph.Launch
	Stored      bool // weights rest as in the file and are expanded per block
	Slots       int  // staging slots for that; at least 1 is used
	InFlight    int  // input and output regions
	Keeps       int  // conditionings that things are kept of over the steps; 0: by InFlight
	ReadWorkers int  // preads at a time; 0: 2

	// Tiers say where blocks rest; those not named, head and tail rest on the
	// session's device.
	Tiers []offload.Tier
	// Ring is how many blocks are on the device ahead of their use when some rest
	// elsewhere; 0: 2.
	Ring int
	// Storage "fp8" keeps the matrices of blocks as F8_E4M3 with a scale for each
	// 64 values, "" as the file has them. It changes values: the numerics class of
	// a plan says so.
	Storage string
	// Int8 multiplies layers of int8 codes as integers, which changes values too.
	Int8 bool
	Fit  offload.Fit
	// Turns says that Yield and Resume will be called, Aside that weights go to the
	// node's RAM in between.
	Turns, Aside bool
	// Reserve is left free of the device's account.
	Reserve tensor.Bytes
	// Beside is what its owner takes as soon as the stage is loaded: blocks leave it free.
	Beside offload.Need

	// Keeper knows what stages keep beside this one; nil: there are none.
	Keeper *Keeper
	// Lent is what of the device is left to others at the time; nil: nothing.
	Lent func() tensor.Bytes

	// Previous is a stage of the same model, whose weights this one takes over where
	// both have them, instead of reading them; no forward of it may be begun any
	// more. Load closes it, whatever comes of it.
	Previous *Stage
	// Outgoing are the node's other replaced stages, which wait for their own successors.
	// No forward of them may begin any more. Load evicts their blocks as far as it needs
	// the memory, and does not close them.
	Outgoing []*Stage

	// Progress is told the bytes loaded so far; may be nil.
	Progress func(done, total tensor.Bytes)
	Log      *slog.Logger // may be nil
}

// Stage is a loaded range of blocks.
type Stage struct {
	cfg      Config
	session  engine.Session
	file     checkpoint.File // for blocks that rest on disk; nil without
	launches []launch
	need     offload.Need // predicted
	moved    []offload.Move
	claims   []offload.Claim

	quantise   engine.Buffer // through which blocks on disk are quantised, one at a time
	quantiseMu longlock.RWMutex

	work     work
	Inputs   []engine.Buffer // one per slot in flight: what arrives, in host memory
	Outputs  []engine.Buffer // one per slot in flight: what leaves, in host memory
	all      []engine.Buffer
	programs map[*graph.Segment]engine.Program
	issued   atomic.Uint64 // the last event on the compute queue

	// mu is held while a launch is issued and while blocks change their place.
	mu      longlock.RWMutex
	staging staging
	next    int              // launch of the forward in progress; 0 between forwards
	before  offload.Traffics // of rings that were replaced
	lent    []int            // launches that Lend moved, in that order
	idle    bool             // Yield left the device
	aside   atomic.Int64     // bytes of copies in RAM for that
	cache   stepcache.Pool

	later tensor.Bytes // that the stage may take beside what it has

	lending longlock.RWMutex // of one Lend or Restore at a time
}

// staging is the ring and its memory; no ring when everything is resident.
type staging struct {
	ring    *offload.Ring
	slots   []engine.Buffer
	raw     engine.Buffer
	bounces []engine.Buffer
}

// work is what forwards compute in, on the device.
type work struct {
	scratch engine.Buffer
	state   [2]engine.Buffer
	travel  engine.Buffer
	// near are the device's own copies of a forward's input, conditioning and
	// output; nil on a device that computes in host memory.
	near  *near
	all   []engine.Buffer
	bytes tensor.Bytes // of them
	room  tensor.Bytes // of scratch
}

// near is what a forward reads and writes on a device of its own memory.
type near struct{ input, conditioning, output engine.Buffer }

// launch is one execution of a segment with its weights.
type launch struct {
	graph.Launch
	file    blockFile
	weights []engine.Weight // as stored in memory
	stored  tensor.Bytes    // of them
	packed  tensor.Bytes
	// fromFile are the weights as in the file, where they rest otherwise; else nil.
	fromFile []engine.Weight
	rest     offload.Rest
	// Where it rests, by rest.Kind: a buffer of the device, a donor or the host, or
	// a reader.
	resident engine.Buffer
	reader   offload.Reader
	aside    engine.Buffer // a copy in RAM of what rests on the device, for when that is another stage's; may be nil
}

// Load reads the stage's bytes, and nothing else, from the checkpoint. On an
// error nothing stays allocated. What does not fit where it should rest goes to
// the next slower tier, or is refused with the numbers, as cfg.Fit says.
func Load(ctx context.Context, cfg Config) (_ *Stage, err error) {
	cfg.Slots, cfg.InFlight = max(cfg.Slots, 1), max(cfg.InFlight, 1)
	cfg.Keeps = cmp.Or(cfg.Keeps, footprint.Keeps(cfg.InFlight))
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
	if cfg.Int8 {
		if list, err = st.int8(list); err != nil {
			return nil, err
		}
	}
	for _, l := range list {
		if err := st.compile(ctx, l.Segment); err != nil {
			return nil, err
		}
		st.launches = append(st.launches, launch{Launch: l, packed: st.programs[l.Segment].PackedBytes()})
	}
	st.dropUnusable()
	if err := st.findWeights(); err != nil {
		return nil, err
	}
	if err := st.settle(); err != nil {
		return nil, err
	}
	if err := st.fill(ctx); err != nil {
		return nil, err
	}
	if err := st.allocate(); err != nil {
		return nil, fmt.Errorf("memory to run blocks %d-%d: %w", cfg.FirstBlock, cfg.FirstBlock+cfg.Blocks-1, err)
	}
	st.cfg.Previous, st.cfg.Outgoing = nil, nil
	if cfg.Turns {
		if err := st.reopen(); err != nil {
			return nil, err
		}
		st.cfg.Checkpoint.File = st.file // the caller closes the other one
	}
	st.cfg.Keeper.add(st)
	return st, st.openRing(0)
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

// HostBuffer takes host memory for a forward's conditioning, which the caller frees.
func (st *Stage) HostBuffer(n tensor.Bytes) (engine.Buffer, error) {
	return st.cfg.Keeper.Try(st.session.HostBuffer, n)
}

// hostBuffer takes host memory that Close gives back.
func (st *Stage) hostBuffer(n tensor.Bytes) (engine.Buffer, error) {
	b, err := st.session.HostBuffer(n)
	if err != nil {
		return nil, err
	}
	st.all = append(st.all, b)
	return b, nil
}

// Close gives all memory back. No forward may be begun any more; a segment that
// a cancelled one left running is waited for.
func (st *Stage) Close() {
	st.cfg.Keeper.remove(st)
	st.cache.Clear()
	st.mu.Lock()
	defer st.mu.Unlock()
	st.release()
	for i := range st.launches {
		st.launches[i].freeWeights()
	}
}

// drain waits until the queue is past an event: what runs still reads and
// writes the stage's memory.
func (st *Stage) drain(issued *atomic.Uint64) {
	_ = st.session.Wait(context.Background(), engine.Event(issued.Load())) // its error was the forward's
}

// layoutOf places tensors one after another as regions do.
func layoutOf(ts []graph.Tensor) graph.Layout {
	var l graph.Layout
	for _, t := range ts {
		t.Place = graph.Place{Offset: l.Bytes}
		l.Values = append(l.Values, t)
		l.Bytes += (t.Bytes + graph.Align - 1) / graph.Align * graph.Align
	}
	return l
}
