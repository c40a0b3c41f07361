// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ranks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/tensor"
)

// Rank is a device that has a share of the weights.
type Rank struct {
	Session engine.Session      // of the same engine as the others'
	Share   float64             // by weight
	Reserve tensor.Bytes        // left free of the device's account
	Lent    func() tensor.Bytes // as a stage has it
}

// Config of a Group.
type Config struct {
	// Stage is what the ranks compute, as one device would. Session, Reserve, Launches and
	// the checkpoint's Source of each rank are made from it; Previous is not taken over.
	Stage stage.Config
	Ranks []Rank
	// Sums lets ranks exchange partial sums. That transfers fewer bytes, but the output is no longer
	// bit-identical.
	Sums bool
	// Island describes a multi-node group, of which Ranks holds the one local rank. It is nil if all
	// ranks are local.
	Island *Island
}

// Group is a loaded tensor-parallel stage.
type Group struct {
	cfg    Config
	cut    *columns.ShardedModel
	stages []*stage.Stage // by rank
	// between holds the values that pass between the steps of a block, by rank.
	between []engine.Buffer
	bytes   tensor.Bytes // of each of them
	// Of a rank of an island: its number there, and the memory through which columns pass.
	first  int
	window engine.Buffer
	half   tensor.Bytes // of the window
}

// Load reads each rank's weights, and nothing else. On an error nothing stays allocated.
func Load(ctx context.Context, cfg Config) (_ *Group, err error) {
	g := &Group{cfg: cfg}
	defer func() {
		if err != nil {
			g.Close()
		}
	}()
	if p := cfg.Stage.Previous; p != nil { // its weights are cut otherwise
		p.Close()
	}
	if len(cfg.Ranks) == 0 {
		return nil, errors.New("a stage needs a device")
	}
	weights, err := g.shares()
	if err != nil {
		return nil, err
	}
	if g.cut, err = columns.New(cfg.Stage.Program, weights, cfg.Sums); err != nil {
		return nil, err
	}
	sized, err := g.cut.At(cfg.Stage.Program)
	if err != nil {
		return nil, err
	}
	c := &cfg.Stage
	parts, err := sized.Parts(c.FirstBlock, c.Blocks, c.Head, c.Tail)
	if err != nil {
		return nil, err
	}
	g.bytes = max(sized.Between, graph.Align)
	for r, rank := range cfg.Ranks {
		c := cfg.Stage
		c.Session, c.Reserve, c.Lent, c.Previous = rank.Session, rank.Reserve+g.bytes, rank.Lent, nil
		c.Checkpoint.Source = partsOf(c.Checkpoint)
		if ahead := c.Checkpoint.Ahead; ahead != nil {
			c.Checkpoint.Ahead = func(names []string) {
				whole := make([]string, len(names))
				for i := range names {
					whole[i], _, _ = columns.PartOf(names[i])
				}
				ahead(slices.Compact(whole))
			}
		}
		c.Ring = columns.Ring(parts, g.first+r, cmp.Or(c.Ring, 2))
		c.Launches = nil
		for i := range parts {
			if l := parts[i].Of(g.first + r); l != nil {
				c.Launches = append(c.Launches, *l)
			}
		}
		if r > 0 {
			c.InFlight, c.Keeps = 1, footprint.CachedConditionings(c.InFlight) // what arrives is the first one's
		}
		if report := cfg.Stage.Progress; report != nil {
			c.Progress = func(done, total tensor.Bytes) {
				report(tensor.Bytes(r)*total+done, tensor.Bytes(len(cfg.Ranks))*total)
			}
		}
		if cfg.Island != nil {
			c.Beside = windowNeed(rank.Session, sized.Window())
		}
		st, err := stage.Load(ctx, c)
		if err != nil {
			return nil, fmt.Errorf("rank %d, %w", g.first+r, g.fault(r, err))
		}
		g.stages = append(g.stages, st)
		b, err := rank.Session.Buffer(g.bytes)
		if err != nil {
			return nil, fmt.Errorf("rank %d, memory for the all-gather: %w", g.first+r, g.fault(r, err))
		}
		g.between = append(g.between, b)
	}
	if err := g.allocateWindow(sized); err != nil {
		return nil, err
	}
	return g, nil
}

// partsOf finds weights that are rows or columns of others.
func partsOf(c stage.Checkpoint) func(string) arch.Source {
	source := c.Source
	if source == nil {
		source = func(name string) arch.Source { return arch.Source{Slices: []arch.Slice{{Tensor: name}}} }
	}
	return func(weight string) arch.Source {
		of, rows, part := columns.PartOf(weight)
		whole := source(of)
		if rows == nil && part == nil {
			return whole
		}
		out := arch.Source{Product: whole.Product}
		if part != nil {
			out.Slices = columnsOf(whole.Slices, part)
			return out
		}
		for _, want := range rows {
			first := int64(0)
			for _, s := range whole.Slices {
				n := s.Rows
				if t, ok := c.File.Lookup(s.Tensor); n == 0 && ok && len(t.Shape) > 0 {
					n = t.Shape[0] - s.First
				}
				if from, to := max(want.First, first), min(want.End, first+n); to > from {
					out.Slices = append(out.Slices, arch.Slice{Tensor: s.Tensor, First: s.First + from - first, Rows: to - from})
				}
				first += n
			}
		}
		return out
	}
}

// columnsOf are stretches of columns of every row.
func columnsOf(rows []arch.Slice, part []columns.Span) []arch.Slice {
	out := slices.Clone(rows)
	for i := range out {
		for _, s := range part {
			out[i].Columns = append(out[i].Columns, [2]int64{s.First, s.End})
		}
	}
	return out
}

// Uses says whether a rank computes in a session.
func (g *Group) Uses(session engine.Session) bool {
	return slices.ContainsFunc(g.cfg.Ranks, func(r Rank) bool { return r.Session == session })
}

// Error is an error on one rank's device.
type Error struct {
	Device engine.DeviceID
	Err    error
}

func (e *Error) Error() string { return fmt.Sprintf("%s: %v", e.Device, e.Err) }

func (e *Error) Unwrap() error { return e.Err }

// fault names a rank's device with its error; nil for none.
func (g *Group) fault(rank int, err error) error {
	if err == nil {
		return nil
	}
	return &Error{g.cfg.Ranks[rank].Session.Device().ID, err}
}

// Stage has the first rank's weights, and the regions of the whole.
func (g *Group) Stage() *stage.Stage { return g.stages[0] }

// Memory returns each rank's device memory in addition to its stage.
func (g *Group) Memory() tensor.Bytes { return g.bytes + g.windowMemory().Device }

// HostMemory returns the group's predicted RAM in addition to the first rank's stage.
func (g *Group) HostMemory() (n tensor.Bytes) {
	for _, st := range g.stages[1:] {
		n += st.Need().Host
	}
	return n + g.windowMemory().Host
}

// Close gives all memory back. No forward may be begun any more.
func (g *Group) Close() {
	for _, st := range g.stages {
		st.Drain()
	}
	for _, b := range g.between {
		b.Free()
	}
	if g.window != nil {
		g.window.Free()
	}
	for _, st := range g.stages {
		st.Close()
	}
	g.stages, g.between, g.window = nil, nil, nil
}
