// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/planner/statecost"
)

// Member is one of several devices that compute a stage together. It holds weights of all the stage's blocks.
type Member struct {
	Seat
	Share   float64  // fraction of the stage's tokens or, on an island, of its weights
	Heads   float64  // fraction of the attention; 0: the plan does not divide the attention
	Without []string // token streams whose weights it omits
	Class   string   // numerics class of its device alone, with its kernels
	Busy    float64  // seconds of compute for its share of the tokens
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

// isDeviceOfOtherMember reports whether another sequence-parallel member of an assignment's stage computes on a device
// of the same node.
func (s *Stage) isDeviceOfOtherMember(device string) bool {
	return device != s.Device && !s.isIsland() && slices.ContainsFunc(s.Members, func(m Member) bool { return m.Node == s.Node && m.Device == device })
}

// placedAssignments returns the assignments as package placement has them, in the order of the
// plan's.
func placedAssignments(p *placement.Plan) (out []placement.Stage) {
	for i := range p.Stages {
		for k := range p.Stages[i].Assignments {
			out = append(out, placedRank(&p.Stages[i], k))
		}
		if len(p.Stages[i].Assignments) == 0 {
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
	t.Slots, t.Ring, t.Tiers, t.Offloaded, t.FitsWholeBlocks = m.Slots, m.Ring, m.Tiers, m.Offloaded, m.FitsWholeBlocks
	t.Weights, t.Peak, t.Available = m.Weights, m.Peak, m.Available
	t.Compute, t.DequantiseSeconds, t.Stream, t.Stall, t.Hop, t.Load = m.Compute, m.DequantiseSeconds, m.Stream, m.DequantiseSeconds, 0, m.Load
	return t
}

// lostMember returns why a member other than the first, or the donor of its blocks, is unavailable. It
// returns the zero cause if all are available. A sequence-parallel stage continues without that member,
// because the others have all weights. A changed address takes precedence, because it requires a new plan.
func (w *reconciler) lostMember(p *Plan) (first cause) {
	for i := range p.Stages {
		s := &p.Stages[i]
		for k := 1; k < len(s.Members); k++ {
			t := s.memberAssignment(k)
			if c := w.staleAssignment(p, &t); c.class == event.CauseMoved {
				return c
			} else if first == (cause{}) {
				first = c
			}
		}
	}
	return first
}

// split returns the kind of parallelism that the search may use. Unless the spec names one, a manual
// allocation, pins or a preference for replicas allow only a split by layers.
func (s *Spec) split() placement.Split {
	switch {
	case s.Recorded != nil:
		return placement.SplitLayers
	case s.Split == string(placement.SplitSums):
		return placement.SplitTensor
	case s.Split != "":
		return placement.Split(s.Split)
	case s.isManual() || len(s.Pins) > 0 || s.PrefersReplicas:
		return placement.SplitLayers
	}
	return placement.SplitAuto
}

// canBeMember reports whether a node's devices may be members of a sequence-parallel stage.
func (n *Node) canBeMember(dtype string) bool {
	return !slices.ContainsFunc(n.Devices, func(d Device) bool {
		class := d.class(dtype)
		return class != "" && !strings.HasPrefix(class, nativeClassPrefix) && !slices.Contains(d.Members, class)
	})
}

// isBatchInvariant reports whether a device without the native engine computes the same rows for a
// part of the tokens as for all of them, with the deployment's kernels. That is assumed until it was
// tested. A result that changes only with the heads counts if the deployment may divide them anyway: see
// isHeadSplitInexact.
func (in *inputs) isBatchInvariant(d *Device) bool {
	return slices.Contains(d.Members, d.class(in.dtype)) && !slices.ContainsFunc(d.Unlike, func(u Unlike) bool {
		return (u.Exchange == "" || in.spec.allowsInexactMembers()) && u.Model == in.spec.Model && u.Class == in.class(d)
	})
}

// numerics returns the numerics policy that the search must obey.
func (s *Spec) numerics() placement.Numerics {
	return cmp.Or(placement.Numerics(s.Numerics), placement.NumericsStable)
}

// allowsInexactMembers reports whether devices may share tokens although that changes the output.
func (s *Spec) allowsInexactMembers() bool {
	return s.numerics() == placement.NumericsAny || s.numerics() == placement.NumericsTokens
}

// sharedClass returns the numerics class of a stage with these members. It is the class of a single device if
// the output is bit-identical to that device's.
func (w *reconciler) sharedClass(in *inputs, members []Member) string {
	var all []string
	isInvariant := true
	for i := range members {
		d := w.node[members[i].Node].device(members[i].Device)
		all, isInvariant = append(all, in.class(d)), isInvariant && in.isBatchInvariant(d)
	}
	return placement.SeqParallelClass(all, isInvariant)
}

// nativeClassPrefix begins the numerics classes of the native engine, whose results do not depend on how the
// rows are partitioned.
const nativeClassPrefix = "native/"

// isHeadSplitInexact reports whether dividing attention by heads changes the model's output on some device.
// Members must then exchange K and V instead. It is false for a deployment that accepts such a change.
func (w *reconciler) isHeadSplitInexact(in *inputs) bool {
	return !in.spec.allowsInexactMembers() && slices.ContainsFunc(w.nodes, func(n Node) bool {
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
	memory map[string]exchangeMemory // by kind of exchange
	lean   shares.MinorStreams       // the weights that members other than the first can omit
}

// exchangeMemory is one member's memory for the exchange: on its device and, if that has its own
// memory, in RAM.
type exchangeMemory struct {
	device, ram tensor.Bytes
	int8KV      tensor.Bytes // additional RAM for K and V in 8 bits
}

// setExchangeCosts records the bytes that ranks and members exchange in each run's blocks, and the memory
// that a member needs for the exchange. It records nothing for a kind of parallelism that the model does not
// support.
func (t *costTable) setExchangeCosts(stored map[string]tensor.DType, as weightFormats) error {
	t.group = groupCost{memory: map[string]exchangeMemory{}}
	if t.program.Model.IsRecorded() || t.program.Model.HasCaches() {
		return nil
	}
	exchanges := []placement.Exchange{placement.ExchangeHeads, placement.ExchangeRows}
	if t.program.Model.StateBits() > 0 {
		exchanges = []placement.Exchange{placement.ExchangeState}
		statecost.Apply(&t.packed, t.program, 1)
		statecost.Apply(&t.stored, t.program, 1)
	} else {
		t.setCollectiveCosts()
	}
	for _, by := range exchanges {
		newPartition, maxGroups := shares.New, maxHeadGroups
		if by == placement.ExchangeHeads {
			newPartition, maxGroups = shares.NewByHeads, shares.MaxHeadGroups
		}
		c, err := newPartition(t.program, maxGroups)
		if err != nil {
			return nil
		}
		sized, err := c.At(t.program)
		if err != nil {
			return nil
		}
		m := sized.Memory()
		t.group.memory[string(by)] = exchangeMemory{m.Sum(), m.Window, m.Int8KV}
		if by != placement.ExchangeHeads {
			if t.group.lean, err = c.MinorStreams(t.program); err != nil {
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
	t.packed.Shards = blocktable.ShardCostOf(t.program)
	t.stored.Shards = t.packed.Shards
	for i := range t.program.Runs {
		r := &t.program.Runs[i]
		q, kv := r.AttentionBytes()
		spared, err := t.group.savedWeights(t.program, i, stored, as)
		if err != nil {
			return err
		}
		for _, x := range []struct {
			m     *placement.Model
			spare tensor.Bytes
		}{{&t.packed, spared.packed}, {&t.stored, spared.stored}} {
			x.m.MinorTokenFraction = t.group.lean.Part
			b := &x.m.Runs[i].Block
			b.Query, b.KeyValue, b.MinorWeights = bytesOf(q), bytesOf(kv), min(bytesOf(x.spare), b.Weights)
		}
	}
	return nil
}

// savedWeights returns the size of the weights that a member saves in one block of a run by omitting the
// smaller token streams.
func (c *groupCost) savedWeights(p *graph.Program, run int, stored map[string]tensor.DType, as weightFormats) (weightSizes, error) {
	if len(c.lean.Streams) == 0 {
		return weightSizes{}, nil
	}
	all, err := weightSizesOf(p, p.Runs[run].Block, 0, stored, as)
	if err != nil {
		return weightSizes{}, err
	}
	as.needed = c.lean.Needed[1+run]
	less, err := weightSizesOf(p, p.Runs[run].Block, 0, stored, as)
	return weightSizes{file: all.file - less.file, stored: all.stored - less.stored, packed: all.packed - less.packed}, err
}

// maxHeadGroups limits the groups of heads whose K and V are exchanged one after another, when each member
// computes attention for its own tokens.
const maxHeadGroups = 4

// notInvariantNote names the devices that cannot join a sequence-parallel group for a deployment's
// model, because their output would not be bit-identical.
func (w *reconciler) notInvariantNote(in *inputs) []string {
	spec := in.spec
	if spec.allowsInexactMembers() || spec.split() != placement.SplitAuto && spec.split() != placement.SplitTokens {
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
	return []string{first + "; with numerics tokens it does, but the output then differs from that of one device"}
}
