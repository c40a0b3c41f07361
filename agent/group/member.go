// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/buffers"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Config of a Member. All members of a group have the same Stage.Program, blocks, Groups
// and Chunks.
type Config struct {
	// Stage describes the stage as one device would run it. Load derives Launches from it.
	Stage stage.Config
	// Groups is the number of head groups that are exchanged and attended in turn, so that attention
	// overlaps the transfer. Zero means 4. A model with few heads may use fewer.
	Groups int
	// Heads selects the Ulysses-style all-to-all instead of the all-gather: one member attends each
	// head group for all tokens and returns the results. It transfers less with more than two members
	// or with heterogeneous members.
	Heads bool
	// Without names the token streams of which this member never gets tokens. It omits the weights
	// that only those streams use.
	Without []string
	// First names the streams that belong entirely to the leader.
	First []string
	// Alike holds the members' relative shares for which the output must be bit-identical, or nil if
	// it need not be. Load returns a *rowtest.UnlikeError if the batch-invariance check fails.
	Alike []float64
	// Attends holds each member's fraction of the attention in the all-to-all. Head groups that are
	// too small for bit-identical output are merged as long as these fractions remain possible.
	Attends []float64
	// Narrow transfers keys and values as int8, which halves the traffic. The output then differs from
	// a single device's, but does not depend on the partition.
	Narrow bool
	// Chunks splits a member's rows at the end of a block, so that sending the next block's keys
	// overlaps computing. Zero means 1.
	Chunks int
	// Checked holds the session's earlier results of the batch-invariance check. It may be nil. With
	// them, the second model of a pair loads without taking the device from the first.
	Checked *rowtest.Results
	// Shards holds the members' relative shares of the tokens, or nil unless the members are sharded. A sharded member
	// allocates only for its own tokens and for its heads in Attends, so it cannot replace another. It requires Heads
	// and the whole model, and its forwards need SharedTail. Rank is this member's index in Shards.
	Shards []float64
	Rank   int
	// PlannedBytes is the device memory that the plan reserves for a sharded member. It limits the batch-invariance
	// check of Load, and may be 0.
	PlannedBytes tensor.Bytes
}

// Member is one device's shard of a sequence-parallel stage. Its forwards must not overlap.
type Member struct {
	queryBlock int64 // see loadQueryBlock

	cfg        Config
	stage      *stage.Stage
	session    engine.Session
	cut        *shares.DividedModel
	whole      *shares.Sized // at the workload's dimensions
	full       *shares.Sized // like whole, but with all token streams
	reserved   *shares.Sized // the layout of its buffers; it equals whole unless the member is sharded
	launch     map[launchKey]int
	steady     graph.StepInvariants // the step-invariant pass-through values, by name
	memory     memory
	invariance *rowtest.Test // nil if the engine guarantees batch invariance

	turnMu       longlock.RWMutex // serialises changes of the workspace
	hasWorkspace atomic.Bool      // memory.workspace is allocated
	openRuns     atomic.Int64
	// turnMu guards isWorkspaceLent and isReleased.
	isWorkspaceLent bool // Lend has freed the workspace of an active stage
	isReleased      bool
}

// launchKey names a launch: a step of a block, its entry, the head or the tail.
type launchKey struct {
	block int
	part  string
	step  shares.Step
}

const (
	entry       = "entry"
	entryCopies = "entry.copies" // the part of an entry that passes on the copies of a coded state
	head        = "head"
	tail        = "tail"
	tailRest    = "tail.rest" // the leader's part of a shared tail
)

// memory holds the buffers that pass values between pieces. Consecutive blocks rotate through the
// arrays.
type memory struct {
	state  []engine.Buffer
	early  []engine.Buffer
	late   engine.Buffer
	travel engine.Buffer
	batch  engine.Buffer // what the head makes of several items; nil where there is one
	window engine.Buffer // where attention reads it
	host   engine.Buffer // where it is sent from and arrives; the same on a device that computes in RAM
	int8At tensor.Bytes  // offset in host of two blocks' int8 keys and values
	block  tensor.Bytes  // the window's size for each of its two blocks, which the last state follows; 0 if sharded

	workspace buffers.Set // owns the buffers that Yield frees
	hostSet   buffers.Set // owns host, which other members may write to at any time
}

// Load reads the member's weights. It returns a *shares.UnsupportedError for a model that does not support
// sequence parallelism. After an error nothing stays allocated.
func Load(ctx context.Context, cfg Config) (_ *Member, err error) {
	if old := cfg.Stage.Previous; old != nil {
		old.Retire() // the batch-invariance check needs its workspace
		defer old.Close()
	}
	if cfg.Groups == 0 {
		cfg.Groups = 4
	}
	if cfg.Narrow && cfg.Stage.Program.Model.StateBits() > 0 {
		return nil, errCodedInt8
	}
	if err := cfg.checkShards(); err != nil {
		return nil, err
	}
	if cfg.Chunks = max(cfg.Chunks, 1); cfg.Shards != nil {
		cfg.Chunks, cfg.Stage.Sharded = 1, true
	}
	m := &Member{cfg: cfg, session: cfg.Stage.Session, launch: map[launchKey]int{}}
	if m.queryBlock, err = loadQueryBlock(ctx, &cfg.Stage); err != nil {
		return nil, err
	}
	if !m.session.Device().AnyRows {
		if m.invariance, err = newInvarianceCheck(&cfg); err != nil {
			return nil, err
		}
		defer func() { m.invariance.BeforeTrial = nil }() // later checks run in forwards, which have the device
	}
	if err = m.partition(); err != nil {
		return nil, err
	}
	m.cfg.Stage.Previous, m.cfg.Stage.Outgoing = nil, nil
	err = m.mergeHeadGroups(ctx) // before the member's own memory is allocated
	if _, isShort := errors.AsType[*rowtest.RoomError](err); isShort && cfg.Stage.Previous != nil {
		cfg.Stage.Previous.Close()
		err = m.mergeHeadGroups(ctx)
	}
	if err != nil {
		return nil, err
	}
	if m.steady, err = cfg.Stage.Program.StepInvariants(false, 0); err != nil {
		return nil, err
	}
	for _, v := range cfg.Stage.Program.Runs[0].State {
		delete(m.steady, v.Name)
	}
	c := cfg.Stage
	if c.Launches, err = m.launches(); err != nil {
		return nil, err
	}
	c.Beside = m.extraNeed()
	if m.stage, err = stage.Load(ctx, c); err != nil {
		return nil, err
	}
	if err := m.allocate(); err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

// partition splits the stage's blocks into pieces between the exchanges.
func (m *Member) partition() (err error) {
	cut, p := shares.New, m.cfg.Stage.Program
	if m.IsSharded() {
		cut = shares.NewSharded
	} else if m.cfg.Heads {
		cut = shares.NewByHeads
	}
	if m.cut, err = cut(p, m.cfg.Groups); err != nil {
		return err
	}
	if m.whole, err = m.cut.At(p); err != nil {
		return err
	}
	if m.full, m.reserved = m.whole, m.whole; m.IsSharded() {
		m.reserved, err = m.cut.Reserve(m.whole, m.cfg.Shards, m.cfg.Attends, m.cfg.Rank)
		return err
	}
	if len(m.cfg.Without) == 0 {
		return nil
	}
	if m.cut, err = m.cut.Without(p, m.cfg.Without...); err != nil {
		return err
	}
	m.whole, err = m.cut.At(p)
	m.reserved = m.whole
	return err
}

// checkAreas returns an error if a request's layout exceeds the member's buffers.
func (m *Member) checkAreas(layout *shares.Sized) error {
	for a, n := range layout.Sizes {
		if has := m.reserved.Sizes[a]; n > has {
			return fmt.Errorf("the request needs %v for the %v, and the member was loaded with %v; deploy the model for this size", n, shares.Area(a), has)
		}
	}
	return nil
}

// launches returns the launches of a member that has all tokens.
func (m *Member) launches() ([]graph.Launch, error) {
	var out []graph.Launch
	add := func(k launchKey, l graph.Launch) {
		m.launch[k] = len(out)
		out = append(out, l)
	}
	c, p := &m.cfg.Stage, m.whole.Program
	all := m.whole.MaxSpan()
	if c.Head {
		for _, at := range m.whole.HeadSteps() {
			do := func() (*shares.Piece, error) {
				return m.largestPiece(at.IsRowWise(true), all, func(own shares.Span) (*shares.Piece, error) { return m.whole.Head(at, own) })
			}
			if c.Program != p {
				do = func() (*shares.Piece, error) { return m.whole.BatchHead(at) }
			}
			made, err := do()
			if err != nil {
				return nil, err
			}
			if made != nil { // nil: the step serves only streams that this member is without
				add(launchKey{part: head, step: at}, graph.Launch{Segment: made.Segment, Run: -1, Block: -1})
			}
		}
	}
	segments := map[launchKey]*graph.Segment{} // by run in place of the block
	piece := func(key launchKey, do func() (*shares.Piece, error)) (*graph.Segment, error) {
		if segments[key] == nil {
			made, err := do()
			if err != nil || made == nil {
				return nil, err
			}
			segments[key] = made.Segment
		}
		return segments[key], nil
	}
	for b := c.FirstBlock; b < c.FirstBlock+c.Blocks; b++ {
		run, index, ok := p.Model.BlockAt(b)
		if !ok {
			return nil, fmt.Errorf("block %d: the model has %d", b, p.Model.Blocks())
		}
		if index == 0 && p.Runs[run].Entry != nil {
			s, err := piece(launchKey{run, entry, shares.Step{}}, func() (*shares.Piece, error) {
				return m.largestPiece(true, all, func(own shares.Span) (*shares.Piece, error) { return m.whole.Entry(run, own) })
			})
			if err != nil {
				return nil, err
			}
			add(launchKey{block: b, part: entry}, graph.Launch{Segment: s, Run: run, Block: -1})
			if copies, err := m.whole.EntryCopies(run); err != nil {
				return nil, err
			} else if copies != nil {
				add(launchKey{block: b, part: entryCopies}, graph.Launch{Segment: copies.Segment, Run: run, Block: -1})
			}
		}
		steps, _ := m.whole.Steps(run)
		for _, step := range steps {
			own := all
			if step.Kind == shares.Heads && m.cfg.Heads {
				own = shares.Span{End: m.whole.Tokens}
			}
			s, err := piece(launchKey{run, "", step}, func() (*shares.Piece, error) {
				return m.largestPiece(step.IsRowWise(false), own, func(own shares.Span) (*shares.Piece, error) { return m.whole.Piece(run, step, 0, own) })
			})
			if err != nil {
				return nil, err
			}
			if s == nil {
				continue
			}
			add(launchKey{b, "", step}, graph.Launch{Segment: s, Run: run, Index: index, Block: b})
		}
	}
	if !c.Tail {
		return out, nil
	}
	first, rest, err := m.tailSegments()
	if add(launchKey{part: tail}, graph.Launch{Segment: first, Run: -1, Block: -1}); rest != nil {
		add(launchKey{part: tailRest}, graph.Launch{Segment: rest, Run: -1, Block: -1})
	}
	return out, err
}

// tailSegments returns the segments by which the tail's launches are sized. rest is nil if members cannot share the
// tail.
func (m *Member) tailSegments() (first, rest *graph.Segment, err error) {
	t, err := m.whole.Tail()
	switch {
	case err != nil && m.IsSharded():
		return nil, nil, err
	case err != nil:
		return m.whole.Program.Tail, nil, nil //nolint:nilerr // The leader computes a tail that cannot be divided.
	case !m.IsSharded():
		return m.whole.Program.Tail, t.Rest.Segment, nil
	}
	chunk, err := m.whole.LargestChunk(t.Piece)
	if err != nil {
		return nil, nil, err
	}
	return chunk.Segment, t.Rest.Segment, nil
}

// allocate allocates the host window, and the workspace unless another stage has the device.
func (m *Member) allocate() error {
	takes := m.reserved.Memory()
	states, early := takes.Buffers()
	m.memory.state, m.memory.early = make([]engine.Buffer, states), make([]engine.Buffer, early)
	if !m.IsSharded() {
		m.memory.block = m.whole.Sizes[shares.Window]
	}
	m.memory.int8At = graph.Aligned(takes.Window)
	m.memory.host = m.memory.hostSet.Take(m.session.HostBuffer, takes.Window+m.int8Bytes())
	if err := m.memory.hostSet.Err; err != nil {
		return fmt.Errorf("memory for sequence parallelism: %w", err)
	}
	if m.stage.Idle() {
		return nil
	}
	return m.allocateWorkspace()
}

// allocateWorkspace allocates the device's buffers between pieces. Unless the member is sharded they fit
// all tokens, because it may take over the tokens of a failed member.
func (m *Member) allocateWorkspace() error {
	take := func(n tensor.Bytes) engine.Buffer {
		return m.memory.workspace.Take(m.session.Buffer, max(n, graph.Align))
	}
	takes := m.reserved.Memory()
	for i := range m.memory.state {
		m.memory.state[i] = take(takes.State)
	}
	for i := range m.memory.early {
		m.memory.early[i] = take(takes.Early)
	}
	m.memory.late = take(takes.Late)
	m.memory.travel = take(takes.Travel)
	if p := m.cfg.Stage.Program; m.cfg.Stage.Head && p != m.whole.Program {
		all, err := graph.BoundaryLayout(p, 0)
		if err != nil {
			return err
		}
		m.memory.batch = take(all.Bytes)
	}
	if m.memory.window = m.memory.host; !m.session.Device().Unified { // A unified device reads rows where they arrive.
		m.memory.window = take(takes.Window)
	}
	if err := m.memory.workspace.Err; err != nil {
		return fmt.Errorf("memory for sequence parallelism: %w", err)
	}
	m.hasWorkspace.Store(true)
	return nil
}

func (m *Member) freeWorkspace() {
	m.hasWorkspace.Store(false)
	m.memory.workspace.Free()
}

// Need returns the member's predicted device memory and additional RAM. The device memory counts only
// while the member has the device.
func (m *Member) Need() (device, host tensor.Bytes) {
	n := m.stage.Need()
	if n.Host += m.stage.Aside(); !m.hasWorkspace.Load() {
		return 0, n.Host + m.HostMemory()
	}
	return n.Device + m.stage.Kept() + m.Memory(), n.Host + m.HostMemory()
}

// extraNeed returns the memory that the member will allocate in addition to its stage.
func (m *Member) extraNeed() (out offload.Need) {
	takes := m.reserved.Memory()
	if out.Device = takes.Sum(); m.session.Device().Unified {
		out.Device += m.int8Bytes()
	} else {
		out.Host = takes.Window + m.int8Bytes()
	}
	return out
}

// Memory returns the member's device memory in addition to its stage.
func (m *Member) Memory() tensor.Bytes {
	if m.session.Device().Unified {
		return m.reserved.Memory().Sum() + m.int8Bytes()
	}
	return m.reserved.Memory().Sum()
}

// int8Bytes returns the RAM for int8 keys and values.
func (m *Member) int8Bytes() tensor.Bytes {
	if m.cfg.Narrow {
		return m.reserved.Memory().Int8KV
	}
	return 0
}

// HostMemory returns the RAM that the member uses in addition to a GPU's own memory.
func (m *Member) HostMemory() tensor.Bytes {
	if m.session.Device().Unified {
		return 0
	}
	return m.reserved.Memory().Window + m.int8Bytes()
}

// Session is the member's device.
func (m *Member) Session() engine.Session { return m.session }

// Window returns the buffer that rows are sent from and written to. It is valid until Close.
func (m *Member) Window() []byte { return m.memory.host.Host() }

// Stage has the member's weights, and its input and output regions.
func (m *Member) Stage() *stage.Stage { return m.stage }

// Close gives all memory back. No forward may be in progress.
func (m *Member) Close() { m.Release().Close() }

// Release is Close without freeing the stage, which the caller then owns. That stage runs no forwards
// by itself, but another load can take over its weights.
func (m *Member) Release() *stage.Stage {
	m.turnMu.Lock()
	defer m.turnMu.Unlock()
	m.isReleased = true
	m.stage.Drain()
	m.freeWorkspace()
	m.memory.hostSet.Free()
	return m.stage
}
