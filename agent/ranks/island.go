// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ranks

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/fnv"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/tensor"
)

// Each rank of an island is a separate Group. The all-gather after a step copies the rank's columns
// to its window, writes them to the same offset in the other ranks' windows, and copies the other
// ranks' columns back to the device.
//
// There is no flow control. A rank that sends all-gather n+2 has received n+1 from all others, and
// they computed that after reading n. So the all-gathers alternate between two halves of the window.
// The last one goes only to the first rank. Once it has arrived, no rank reads its window any more,
// and the next forward may start.

// Island describes a multi-node tensor-parallel group.
type Island struct {
	Shares []float64 // of all ranks, by weight
	Rank   int       // this one
}

// Exchange carries columns between the ranks of an island during one forward. Those of another
// forward, or of an earlier attempt at this one, must not arrive in it.
type Exchange interface {
	// Give has n bytes of this rank's window written to the same place of another's. It does
	// not wait.
	Give(to int, gather uint64, at, n tensor.Bytes)
	// Await returns when n bytes of a gather have arrived, from all others together, or with
	// the reason why they will not.
	Await(ctx context.Context, gather uint64, n int64) error
}

// shares are those of all ranks.
func (g *Group) shares() ([]float64, error) {
	island := g.cfg.Island
	if island == nil {
		out := make([]float64, len(g.cfg.Ranks))
		for r := range g.cfg.Ranks {
			out[r] = g.cfg.Ranks[r].Share
		}
		return out, nil
	}
	if len(g.cfg.Ranks) != 1 || len(island.Shares) < 2 || island.Rank < 0 || island.Rank >= len(island.Shares) {
		return nil, fmt.Errorf("rank %d of an island of %d, on %d devices: want one of several, on one", island.Rank, len(island.Shares), len(g.cfg.Ranks))
	}
	g.first = island.Rank
	return island.Shares, nil
}

// allocateWindow allocates the window of an island's rank.
func (g *Group) allocateWindow(s *columns.Sized) error {
	if g.cfg.Island == nil {
		return nil
	}
	b, err := g.Session().HostBuffer(s.Window())
	if err != nil {
		return fmt.Errorf("rank %d, memory for the all-gather between nodes: %w", g.first, g.fault(0, err))
	}
	g.window, g.half = b, s.Window()/2
	return nil
}

// windowNeed charges a window to the device or to RAM.
func windowNeed(s engine.Session, n tensor.Bytes) offload.Need {
	if s.Device().Unified {
		return offload.Need{Device: n}
	}
	return offload.Need{Host: n}
}

// windowMemory returns the memory that the window uses.
func (g *Group) windowMemory() offload.Need {
	if g.window == nil {
		return offload.Need{}
	}
	return windowNeed(g.Session(), 2*g.half)
}

// Session is the device of the first rank that is here.
func (g *Group) Session() engine.Session { return g.cfg.Ranks[0].Session }

// Window returns the buffer that columns are sent from and written to. It is valid until Close.
func (g *Group) Window() []byte { return g.window.Host()[:2*g.half] }

// Need returns the predicted device memory and additional RAM of an island's rank.
func (g *Group) Need() (device, host tensor.Bytes) {
	n := g.Stage().Need()
	return n.Device + g.Memory(), n.Host + g.HostMemory()
}

// Cut returns a hash of the partition and the order of the all-gathers. Ranks with different
// hashes would deadlock or mix up columns.
func (r *Run) Cut() uint64 {
	b := binary.LittleEndian.AppendUint64(nil, uint64(r.group.half))
	for i := range r.parts {
		for _, g := range r.parts[i].Gather {
			for _, n := range []uint64{uint64(i), uint64(g.Rank), uint64(g.At), uint64(g.Bytes)} {
				b = binary.LittleEndian.AppendUint64(b, n)
			}
		}
	}
	sum := fnv.New64a()
	_, _ = sum.Write(b) // it never fails
	return sum.Sum64()
}

// relay connects a rank to the other nodes during one forward.
type relay struct {
	Exchange
	gathers uint64 // that are done
	last    int    // the part behind which the last one is
}

// With runs one rank's part of a forward. All ranks of the island must run it with the same input,
// and the first gets the output. It does not use the step cache, because the other ranks would not
// learn of an eviction.
func (r *Run) With(ctx context.Context, f stage.Forward, others Exchange) (stage.Result, error) {
	x := &forward{Run: r, f: f, relay: &relay{Exchange: others}}
	for i := range r.parts {
		if len(r.parts[i].Gather) > 0 {
			x.relay.last = i
		}
	}
	return x.do(ctx)
}

// isUnneeded reports whether no rank needs this rank's results of a part.
func (x *forward) isUnneeded(part int) bool {
	return x.relay != nil && x.group.first > 0 && part > x.relay.last
}

// allGather sends this rank's columns of a part to the other nodes and receives theirs.
func (x *forward) allGather(ctx context.Context, part int) error {
	g, k, gather := x.group, x.ranks[0], x.parts[part].Gather
	n, last := x.relay.gathers, part == x.relay.last
	x.relay.gathers++
	ranks, half := len(g.cfg.Island.Shares), tensor.Bytes(n%2)*g.half
	at := columns.Packed(gather, ranks)
	move := func(out bool) {
		done := make([]tensor.Bytes, ranks)
		for _, p := range gather {
			place := half + at[p.Rank] + done[p.Rank]
			done[p.Rank] += graph.Aligned(p.Bytes)
			switch own := p.Rank == g.first; {
			case out && own:
				k.last = stage.Copied(k.session.Copy(g.window, place, g.between[0], p.At, p.Bytes, k.last.Event()))
			case !out && !own:
				k.last = stage.Copied(k.session.Copy(g.between[0], p.At, g.window, place, p.Bytes, k.last.Event()))
			}
		}
	}
	made := k.last
	move(true)
	if err := k.Wait(ctx, made); err != nil {
		return g.fault(0, err)
	}
	if err := x.wait(ctx); err != nil {
		return err
	}
	own := at[g.first+1] - at[g.first]
	for to := range ranks {
		if to != g.first && (to == 0 || !last) {
			x.relay.Give(to, n, half+at[g.first], own)
		}
	}
	if last && g.first > 0 {
		return nil
	}
	if err := x.relay.Await(ctx, n, int64(at[ranks]-own)); err != nil {
		return err
	}
	move(false)
	return nil
}
