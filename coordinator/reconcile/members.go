// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch/ltx2"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// Member is a device that shares a stage's blocks with others. It has weights of all
// of them.
type Member struct {
	Seat
	Share   float64  // of the stage's tokens, or on an island of its weights
	Heads   float64  // part of the attention; 0: where nobody's is planned
	Without []string // streams of tokens that it has no weights for
	Class   string   // of its device alone, with its kernels
	Busy    float64  // seconds of its computing for its share of the tokens
}

// assignments returns the device assignments of a plan: its stages, and each further member of a
// stage as if it had the stage alone.
func (p *Plan) assignments() []Stage {
	if !slices.ContainsFunc(p.Stages, func(s Stage) bool { return len(s.Members) > 1 }) {
		return p.Stages
	}
	var out []Stage
	for _, s := range p.Stages {
		out = append(out, s)
		for k := 1; k < len(s.Members); k++ {
			out = append(out, s.memberAssignment(k))
		}
	}
	return out
}

// memberAssignment returns the assignment of a further member.
func (s *Stage) memberAssignment(member int) Stage {
	t := *s
	t.Seat = s.Members[member].Seat
	return t
}

// placedAssignments returns the assignments as package placement has them, in the order of the
// plan's.
func placedAssignments(p *placement.Plan) (out []placement.Stage) {
	for i := range p.Stages {
		for k := range p.Stages[i].Seats {
			out = append(out, placedRank(&p.Stages[i], k))
		}
		if len(p.Stages[i].Seats) == 0 {
			out = append(out, p.Stages[i])
		}
		for k := 1; k < len(p.Stages[i].Members); k++ {
			out = append(out, placedAssignment(&p.Stages[i], k))
		}
	}
	return out
}

// placedAssignment returns the assignment of a further member.
func placedAssignment(s *placement.Stage, member int) placement.Stage {
	m, t := &s.Members[member], *s
	t.Node, t.Name, t.Device, t.Devices = m.Node, m.Name, m.Device, []string{m.Device}
	t.Slots, t.Ring, t.Tiers, t.Rest, t.Whole = m.Slots, m.Ring, m.Tiers, m.Rest, m.Whole
	t.Weights, t.Peak, t.Available = m.Weights, m.Peak, m.Available
	t.Compute, t.Expansion, t.Stream, t.Stall, t.Hop, t.Load = m.Compute, m.Expansion, m.Stream, m.Expansion, 0, m.Load
	return t
}

// lostMember says which further member of a plan, or what keeps its blocks, is not there any
// more. Its stage can go on without it: the others have all weights.
func (w *reconciler) lostMember(p *Plan) cause {
	for i := range p.Stages {
		s := &p.Stages[i]
		for k := 1; k < len(s.Members); k++ {
			t := s.memberAssignment(k)
			if c := w.staleAssignment(p, &t); c != (cause{}) {
				return c
			}
		}
	}
	return cause{}
}

// split is what a deployment lets the search cut. Who says where blocks go, or has two models
// take turns, cuts layers.
func (s *Spec) split() placement.Split {
	switch {
	case s.Recorded != nil:
		return placement.SplitLayers
	case s.Split == string(placement.SplitSums):
		return placement.SplitTensor
	case s.Split != "":
		return placement.Split(s.Split)
	case s.manual() || len(s.Pins) > 0 || s.Pair != "" || s.PrefersReplicas:
		return placement.SplitLayers
	}
	return placement.SplitAuto
}

// member says whether a node's devices may share blocks.
func (n *Node) member(dtype string) bool {
	return n.Members && !slices.ContainsFunc(n.Devices, func(d Device) bool {
		class := d.class(dtype)
		return class != "" && !strings.HasPrefix(class, native) && !slices.Contains(d.Members, class)
	})
}

// isBatchInvariant reports whether a device without the native engine computes the same rows for a
// part of the tokens as for all of them, with the deployment's kernels. That is assumed until it was
// tested.
func (in *inputs) isBatchInvariant(d *Device) bool {
	return slices.Contains(d.Members, d.class(in.dtype)) &&
		!slices.ContainsFunc(d.Unlike, func(u Unlike) bool { return u.Exchange == "" && u.Model == in.spec.Model && u.Class == in.class(d) })
}

// numerics are those that a deployment lets the search choose.
func (s *Spec) numerics() placement.Numerics {
	return cmp.Or(placement.Numerics(s.Numerics), placement.NumericsStable)
}

// shared is the numerics class of a stage with these members: that of one device, or another.
func (w *reconciler) shared(in *inputs, members []Member) string {
	var all []string
	alike := true
	for i := range members {
		d := w.node[members[i].Node].device(members[i].Device)
		all, alike = append(all, in.class(d)), alike && in.isBatchInvariant(d)
	}
	return placement.SharedClass(all, alike)
}

// native begins the classes of the engine whose rows have the same bits in any part.
const native = "native/"

// What members of a level of sharing know.
const (
	sharing          = 1 // to attend heads for all tokens, and to do without some streams
	sharingAnywhere  = 2 // the same on devices that are no native ones
	sharingLoans     = 3 // to keep blocks in other nodes' RAM, and those of members in its own
	sharingForOthers = 4 // to compute the keys and values that only an omitted stream reads
)

// plain says whether members are asked for K and V of their tokens alone, and have all weights,
// for some know no more.
func (w *reconciler) plain(dtype string) bool {
	return slices.ContainsFunc(w.nodes, func(n Node) bool {
		return n.Members && (n.Sharing < sharing || n.Sharing < sharingAnywhere && slices.ContainsFunc(n.Devices, func(d Device) bool {
			return d.class(dtype) != "" && !strings.HasPrefix(d.class(dtype), native)
		}))
	})
}

// mustHoldAllStreams reports whether every member needs the weights of all token streams.
// LTX-2's sound has its own keys and values of the video. An agent below sharingForOthers
// skips them if it has no sound tokens, and the output is then wrong.
func (w *reconciler) mustHoldAllStreams(m *Model) bool {
	return m.Arch == (ltx2.Family{}).Name() && slices.ContainsFunc(w.nodes, func(n Node) bool {
		return n.Members && n.Sharing < sharingForOthers
	})
}

// isHeadSplitInexact says whether a device gives the rows of a model other bits where it attends a part of
// the heads, so that members exchange K and V. A deployment that allows any bits does not ask.
func (w *reconciler) isHeadSplitInexact(in *inputs) bool {
	return in.spec.numerics() != placement.NumericsAny && slices.ContainsFunc(w.nodes, func(n Node) bool {
		return slices.ContainsFunc(n.Devices, func(d Device) bool {
			return slices.ContainsFunc(d.Unlike, func(u Unlike) bool {
				return u.Exchange == string(placement.ExchangeHeads) && u.Model == in.spec.Model && u.Class == in.class(&d)
			})
		})
	})
}

// groupCost is the memory that the members of a sequence-parallel stage need or save compared with
// one device.
type groupCost struct {
	takes map[string]exchangeMemory // by what they exchange
	lean  shares.Lean               // what all but the first do without
}

// exchangeMemory is one member's memory for the exchange: on its device and, if that has its own
// memory, in RAM.
type exchangeMemory struct {
	device, ram tensor.Bytes
	eight       tensor.Bytes // more of RAM, for K and V in 8 bits
}

// exchange notes what ranks and members give each other in a run's blocks, and what each member
// takes for it; nothing where the model cannot be cut so.
func (t *costTable) exchange(stored map[string]tensor.DType, as weightFormats) error {
	t.crew = groupCost{takes: map[string]exchangeMemory{}}
	if t.program.Model.IsRecorded() {
		return nil
	}
	t.gathered()
	for _, by := range []placement.Exchange{placement.ExchangeHeads, placement.ExchangeRows} {
		cut, most := shares.New, groupsOfHeads
		if by == placement.ExchangeHeads {
			cut, most = shares.NewByHeads, shares.MostHeads
		}
		c, err := cut(t.program, most)
		if err != nil {
			return nil
		}
		sized, err := c.At(t.program)
		if err != nil {
			return nil
		}
		m := sized.Memory()
		t.crew.takes[string(by)] = exchangeMemory{m.Sum(), m.Window, m.Eight}
		if by == placement.ExchangeRows {
			if t.crew.lean, err = c.Lean(t.program); err != nil {
				return err
			}
			continue
		}
		heads := 0
		for run := range t.program.Runs {
			if _, n := sized.Steps(run); heads == 0 || n < heads {
				heads = n
			}
		}
		t.packed.Heads, t.stored.Heads = heads, heads
	}
	for i := range t.program.Runs {
		r := &t.program.Runs[i]
		q, kv := r.Attended()
		spared, err := t.crew.spared(t.program, i, stored, as)
		if err != nil {
			return err
		}
		for _, x := range []struct {
			m     *placement.Model
			spare tensor.Bytes
		}{{&t.packed, spared.packed}, {&t.stored, spared.stored}} {
			x.m.Lesser = t.crew.lean.Part
			b := &x.m.Runs[i].Block
			b.Query, b.KeyValue, b.Spare = bytesOf(q), bytesOf(kv), min(bytesOf(x.spare), b.Weights)
		}
	}
	return nil
}

// spared is what a block of a run holds less where a member never has the lesser streams.
func (c *groupCost) spared(p *graph.Program, run int, stored map[string]tensor.DType, as weightFormats) (weight, error) {
	if len(c.lean.Streams) == 0 {
		return weight{}, nil
	}
	all, err := weigh(p, p.Runs[run].Block, 0, stored, as)
	if err != nil {
		return weight{}, err
	}
	as.needed = c.lean.Needed[1+run]
	less, err := weigh(p, p.Runs[run].Block, 0, stored, as)
	return weight{file: all.file - less.file, stored: all.stored - less.stored, packed: all.packed - less.packed}, err
}

// groupsOfHeads are those that members exchange one after another who attend their own tokens.
const groupsOfHeads = 4

// notInvariantNote names the devices that cannot join a sequence-parallel group for a deployment's
// model, because their output would not be bit-identical.
func (w *reconciler) notInvariantNote(in *inputs) []string {
	spec := in.spec
	if spec.numerics() == placement.NumericsAny || spec.split() != placement.SplitAuto && spec.split() != placement.SplitTokens {
		return nil
	}
	first, untried, others := "", false, 0
	for i := range w.nodes {
		for k := range w.nodes[i].Devices {
			d := &w.nodes[i].Devices[k]
			at := slices.IndexFunc(d.Unlike, func(u Unlike) bool { return u.Exchange == "" && u.Model == spec.Model && u.Class == in.class(d) })
			switch {
			case at < 0:
			case first != "":
				others++
			default:
				first, untried = fmt.Sprintf("%s/%s shares no tokens of this model with others: %s", w.nodes[i].Name, d.Name, d.Unlike[at].Reason), d.Unlike[at].Untried
			}
		}
	}
	if first == "" {
		return nil
	}
	if others > 0 {
		first += fmt.Sprintf(" (and %d more devices)", others)
	}
	if untried {
		return []string{first + "; it is tried again when a deployment there has ended"}
	}
	return []string{first + "; with numerics any it does, and gives other bits than one device"}
}
