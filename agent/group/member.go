// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Config of a Member. All members of a group have the same Stage.Program, blocks, Groups
// and Chunks.
type Config struct {
	// Stage is what the group computes, as one device would. Launches and the
	// checkpoint's Source are made from it.
	Stage stage.Config
	// Groups of heads are sent and attended one after another, so that attention begins
	// before all keys are there; 0: 4. Models have as many as their heads allow.
	Groups int
	// Heads has each group attended for all tokens by one member, which gives the results
	// back. That is less to send where members are unlike or more than two.
	Heads bool
	// Without are streams of tokens, by the names of the first blocks' state, of which this
	// member never gets any: it has no weights that only those take.
	Without []string
	// First are those of which the first member has all tokens: all others are without them.
	First []string
	// Alike are members' shares, by weight, with which rows must have the bits of one device;
	// nil: they need not. Load returns a *rowtest.UnlikeError where they have others.
	Alike []float64
	// Attends are the parts of the attention that members are to do, where heads are shared
	// out. Groups of heads that are too small to have the bits of one device are joined
	// while these parts can still be dealt.
	Attends []float64
	// Narrow has K and V pass in 8 bits: half as much to send, with other values than one
	// device has, and the same ones whatever the shares.
	Narrow bool
	// Chunks of a member's rows end a block one after another, so that keys of the next
	// one are on their way while it ends; 0: 1.
	Chunks int
}

// Member computes its share of a stage. Forwards of one member must not overlap.
type Member struct {
	cfg     Config
	stage   *stage.Stage
	session engine.Session
	cut     *shares.Cut
	whole   *shares.Sized // at the workload's dimensions
	full    *shares.Sized // the same of a member that is without nothing
	launch  map[launchKey]int
	steady  graph.Steady // what travels and stays the same over the steps, by name
	memory  memory
	rows    *rowtest.Test // nil: the engine promises what it would find out
}

// launchKey names a launch: a step of a block, its entry, the head or the tail.
type launchKey struct {
	block int
	part  string
	step  shares.Step
}

const (
	entry = "entry"
	head  = "head"
	tail  = "tail"
)

// memory is what passes between pieces. Blocks take turns at what there are several of.
type memory struct {
	state  [3]engine.Buffer
	early  [2]engine.Buffer
	late   engine.Buffer
	travel engine.Buffer
	batch  engine.Buffer // what the head makes of several items; nil where there is one
	window engine.Buffer // where attention reads it
	host   engine.Buffer // where it is sent from and arrives; the same on a device that computes in RAM
	narrow tensor.Bytes  // where K and V in 8 bits begin in host, of two blocks, if there are such
	block  tensor.Bytes  // of the window, for one block; there are two, and behind them the last state
	all    []engine.Buffer
}

// Load reads the member's weights. The error is a *shares.Uncut for a model that cannot
// be cut by tokens. On an error nothing stays allocated.
func Load(ctx context.Context, cfg Config) (_ *Member, err error) {
	if cfg.Groups == 0 {
		cfg.Groups = 4
	}
	cfg.Chunks = max(cfg.Chunks, 1)
	m := &Member{cfg: cfg, session: cfg.Stage.Session, launch: map[launchKey]int{}}
	if !m.session.Device().AnyRows {
		m.rows = rowtest.New(m.session)
	}
	if err = m.part(); err != nil {
		return nil, err
	}
	if err = m.fewer(ctx); err != nil { // while the device is empty
		return nil, err
	}
	if m.steady, err = cfg.Stage.Program.Steady(false, 0); err != nil {
		return nil, err
	}
	for _, v := range cfg.Stage.Program.Runs[0].State {
		delete(m.steady, v.Name)
	}
	c := cfg.Stage
	if c.Launches, err = m.launches(); err != nil {
		return nil, err
	}
	c.Checkpoint.Source = rowsOf(c.Checkpoint)
	c.Beside = m.beside()
	if m.stage, err = stage.Load(ctx, c); err != nil {
		return nil, err
	}
	if err := m.allocate(); err != nil {
		m.Close()
		return nil, fmt.Errorf("memory to share blocks with others: %w", err)
	}
	return m, nil
}

// part cuts the stage's blocks.
func (m *Member) part() (err error) {
	cut, p := shares.New, m.cfg.Stage.Program
	if m.cfg.Heads {
		cut = shares.NewByHeads
	}
	if m.cut, err = cut(p, m.cfg.Groups); err != nil {
		return err
	}
	if m.whole, err = m.cut.At(p); err != nil {
		return err
	}
	if m.full = m.whole; len(m.cfg.Without) == 0 {
		return nil
	}
	if m.cut, err = m.cut.Without(p, m.cfg.Without...); err != nil {
		return err
	}
	m.whole, err = m.cut.At(p)
	return err
}

// launches are what a member runs that has all rows.
func (m *Member) launches() ([]graph.Launch, error) {
	var out []graph.Launch
	add := func(k launchKey, l graph.Launch) {
		m.launch[k] = len(out)
		out = append(out, l)
	}
	c, p := &m.cfg.Stage, m.whole.Program
	all := m.whole.Most()
	if c.Head {
		for _, at := range m.whole.HeadSteps() {
			do := func() (*shares.Piece, error) { return m.whole.Head(at, all) }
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
			s, err := piece(launchKey{run, entry, shares.Step{}}, func() (*shares.Piece, error) { return m.whole.Entry(run, all) })
			if err != nil {
				return nil, err
			}
			add(launchKey{block: b, part: entry}, graph.Launch{Segment: s, Run: run, Block: -1})
		}
		steps, _ := m.whole.Steps(run)
		for _, step := range steps {
			own := all
			if step.Kind == shares.Heads && m.cfg.Heads {
				own = shares.Span{End: m.whole.Tokens}
			}
			s, err := piece(launchKey{run, "", step}, func() (*shares.Piece, error) { return m.whole.Piece(run, step, 0, own) })
			if err != nil {
				return nil, err
			}
			if s == nil {
				continue
			}
			add(launchKey{b, "", step}, graph.Launch{Segment: s, Run: run, Index: index, Block: b})
		}
	}
	if c.Tail {
		add(launchKey{part: tail}, graph.Launch{Segment: p.Tail, Run: -1, Block: -1})
	}
	return out, nil
}

// rowsOf finds weights that are rows of others.
func rowsOf(c stage.Checkpoint) func(string) arch.Source {
	source := c.Source
	if source == nil {
		source = func(name string) arch.Source { return arch.Source{Slices: []arch.Slice{{Tensor: name}}} }
	}
	return func(weight string) arch.Source {
		of, first, n, part := shares.RowsOf(weight)
		whole := source(of)
		if !part {
			return whole
		}
		var out arch.Source
		for _, s := range whole.Slices {
			if s.Rows == 0 {
				if t, ok := c.File.Lookup(s.Tensor); ok && len(t.Shape) > 0 {
					s.Rows = t.Shape[0] - s.First
				}
			}
			from, to := min(first, s.Rows), min(first+n, s.Rows)
			if first, n = first-from, n-(to-from); to > from {
				out.Slices = append(out.Slices, arch.Slice{Tensor: s.Tensor, First: s.First + from, Rows: to - from})
			}
		}
		return out
	}
}

// allocate takes what passes between pieces, for all rows: a member may get those of
// another that is lost.
func (m *Member) allocate() (err error) {
	var errs []error
	take := func(n tensor.Bytes, from func(tensor.Bytes) (engine.Buffer, error)) engine.Buffer {
		b, err := from(max(n, graph.Align))
		if err != nil {
			errs = append(errs, err)
			return nil
		}
		m.memory.all = append(m.memory.all, b)
		return b
	}
	takes, device := m.whole.Memory(), m.session.Buffer
	for i := range m.memory.state {
		m.memory.state[i] = take(takes.State, device)
	}
	for i := range m.memory.early {
		m.memory.early[i] = take(takes.Early, device)
	}
	m.memory.late = take(takes.Late, device)
	m.memory.travel = take(takes.Travel, device)
	if p := m.cfg.Stage.Program; m.cfg.Stage.Head && p != m.whole.Program {
		all, err := graph.BoundaryLayout(p, 0)
		if err != nil {
			return err
		}
		m.memory.batch = take(all.Bytes, device)
	}
	m.memory.block = m.whole.Sizes[shares.Window]
	m.memory.narrow = (takes.Window + graph.Align - 1) / graph.Align * graph.Align
	if host := takes.Window + m.eight(); m.session.Device().Unified {
		m.memory.window = take(host, m.session.HostBuffer) // members on this host read it where it lies
		m.memory.host = m.memory.window
	} else {
		m.memory.window = take(takes.Window, device)
		m.memory.host = take(host, m.session.HostBuffer)
	}
	return errors.Join(errs...)
}

// Need is what the member takes of its device and of RAM beside that, as it was counted.
func (m *Member) Need() (device, host tensor.Bytes) {
	n := m.stage.Need()
	return n.Device + m.stage.Kept() + m.Memory(), n.Host + m.HostMemory()
}

// beside is what the member is going to take beside its stage.
func (m *Member) beside() (out offload.Need) {
	takes := m.whole.Memory()
	if out.Device = takes.Sum(); m.session.Device().Unified {
		out.Device += m.eight()
	} else {
		out.Host = takes.Window + m.eight()
	}
	return out
}

// Memory is what the member takes beside its stage.
func (m *Member) Memory() tensor.Bytes {
	if m.memory.host == m.memory.window {
		return m.whole.Memory().Sum() + m.eight()
	}
	return m.whole.Memory().Sum()
}

// eight is what K and V take of RAM in 8 bits.
func (m *Member) eight() tensor.Bytes {
	if m.cfg.Narrow {
		return m.whole.Memory().Eight
	}
	return 0
}

// HostMemory is what of RAM it takes beside a device with memory of its own.
func (m *Member) HostMemory() tensor.Bytes {
	if m.memory.host == m.memory.window {
		return 0
	}
	return m.whole.Memory().Window + m.eight()
}

// Session is the member's device.
func (m *Member) Session() engine.Session { return m.session }

// Window is what others write rows to, and where this member's are sent from. It stays
// until Close.
func (m *Member) Window() []byte { return m.memory.host.Host() }

// Stage has the member's weights, and its input and output regions.
func (m *Member) Stage() *stage.Stage { return m.stage }

// Close gives all memory back. No forward may be in progress.
func (m *Member) Close() {
	if m.stage != nil {
		m.stage.Drain()
	}
	for _, b := range m.memory.all {
		b.Free()
	}
	m.memory.all = nil
	if m.stage != nil {
		m.stage.Close()
	}
}
