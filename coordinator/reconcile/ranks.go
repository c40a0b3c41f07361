// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// Rank is one of several devices of a node that share the weights of a stage.
type Rank struct {
	Device    string
	Share     float64 // of the weights
	PeakBytes uint64  // of the device
}

// ranks says which of a node's devices may share weights.
func (w *reconciler) ranks(n *Node) placement.Ranks {
	if !w.many || !n.Ranks {
		return placement.RanksNone
	}
	return placement.RanksAny
}

// ranked are the ranks of a stage as it was placed; none where it is on one device.
func ranked(s *placement.Stage) (out []Rank) {
	if s.Degree < 2 || len(s.Members) > 0 {
		return nil
	}
	for i, d := range s.Devices {
		r := Rank{Device: d, Share: 1 / float64(len(s.Devices))}
		if s.Shares != nil {
			r.Share = s.Shares[i]
		}
		out = append(out, r)
	}
	return out
}

// devices are those that a stage computes on.
func (s *Stage) devices() []string {
	if len(s.Ranks) == 0 {
		return []string{s.Device}
	}
	out := make([]string, len(s.Ranks))
	for i := range s.Ranks {
		out[i] = s.Ranks[i].Device
	}
	return out
}

// tensorClass is the numerics class of a stage whose weights ranks share.
func tensorClass(class string, ranks int, sums bool) string {
	if ranks < 2 || strings.HasPrefix(class, native) && !sums {
		return class
	}
	return fmt.Sprintf("%s/tp%d", class, ranks)
}

// cutFor is a program whose weights ranks of these shares have; nil where it is not cut.
func cutFor(p *graph.Program, shares []float64, sums bool) *columns.Sized {
	cut, err := columns.New(p, shares, sums)
	if err != nil {
		return nil
	}
	sized, err := cut.At(p)
	if err != nil {
		return nil
	}
	return sized
}

// allGatherBytes returns the data that ranks exchange in a block of a run.
func allGatherBytes(s *columns.Sized, run int) (n tensor.Bytes) {
	for step := s.Stills(run); step < s.Steps(run); step++ {
		for _, g := range s.Gather(run, step) {
			n += g.Bytes
		}
	}
	return n
}

// repeated is the memory traffic of a run's block that each of two ranks has beside its half:
// norms take whole rows, and what is gathered is joined.
func repeated(s *columns.Sized, run int) placement.Bytes {
	own := int64(0)
	for step := s.Stills(run); step < s.Steps(run); step++ {
		piece, err := s.Piece(run, step, 0)
		if err != nil {
			return 0
		}
		if piece != nil {
			own += piece.Segment.Cost.MovedBytes
		}
	}
	return placement.Bytes(max(0, 2*own-s.Program.Runs[run].Block.Cost.MovedBytes))
}

// gathered notes what ranks give each other in a run's blocks, as placement counts it: by
// what an all-reduce of so many bytes moves, which is twice that. And what they repeat.
func (t *costTable) gathered() {
	cut := cutFor(t.program, []float64{1, 1}, false)
	if cut == nil {
		return
	}
	for i := range t.program.Runs {
		gives, again := bytesOf(allGatherBytes(cut, i)/2), repeated(cut, i)
		for _, m := range []*placement.Model{&t.packed, &t.stored} {
			m.Runs[i].Block.Collective, m.Runs[i].Block.Repeated = gives, again
		}
	}
}

// sums says whether ranks add parts of sums: where the deployment lets them, it is less to
// copy, and the file has weights whose columns stand alone.
func (in *inputs) sums(ranks []Rank) bool {
	allowed := in.spec.Split == string(placement.SplitSums) || in.spec.numerics() == placement.NumericsAny
	if !allowed || len(ranks) == 0 || in.spec.Compute != "" || in.spec.Storage != "" || in.hasProductKernels() {
		return false
	}
	p := in.table.program
	for i := range p.Model.Runs {
		b := &p.Model.Runs[i].Block
		for _, w := range b.Weights {
			for k := range p.Runs[i].Count {
				if d := in.model.Stored[graph.Resolve(w.Name, k)]; len(w.Shape) == 2 && (d.Blocked() || d.Size() == 0) {
					return false
				}
			}
		}
	}
	gathered, added := cutFor(p, sharesOf(ranks), false), cutFor(p, sharesOf(ranks), true)
	if gathered == nil || added == nil {
		return false
	}
	less := tensor.Bytes(0)
	for i := range p.Runs {
		less += (allGatherBytes(gathered, i) - allGatherBytes(added, i)) * tensor.Bytes(p.Runs[i].Count)
	}
	return less > 0
}

func sharesOf(ranks []Rank) []float64 {
	out := make([]float64, len(ranks))
	for i := range ranks {
		out[i] = ranks[i].Share
	}
	return out
}

// RankFootprint is what a stage takes of one of its ranks' devices.
func RankFootprint(p *graph.Program, stored map[string]tensor.DType, s StageShape, ranks []Rank, sums bool, rank int) (Footprint, *columns.Sized, error) {
	cut, err := columns.New(p, sharesOf(ranks), sums)
	if err != nil {
		return Footprint{}, nil, err
	}
	sized, err := cut.At(p)
	if err != nil {
		return Footprint{}, nil, err
	}
	parts, err := sized.Parts(s.First, s.Blocks, s.Head, s.Tail)
	if err != nil {
		return Footprint{}, nil, err
	}
	var list []graph.Launch
	for i := range parts {
		if l := parts[i].Of(rank); l != nil {
			list = append(list, *l)
		}
	}
	s.Ring = columns.Ring(parts, rank, cmp.Or(s.Ring, 2))
	f, err := footprintOf(p, list, stored, s)
	f.Scratch += footprint.Aligned(sized.Between)
	return f, sized, err
}

// fillRanks counts what each rank's device takes, and gives the first one's.
func (in *inputs) fillRanks(stage *Stage, shape StageShape, overhead uint64) (f Footprint, err error) {
	host, tiers := uint64(0), make([]tensor.Bytes, len(shape.Tiers))
	for i := range slices.Backward(stage.Ranks) {
		own := shape
		if i > 0 {
			own.InFlight = 1
		}
		if f, _, err = RankFootprint(in.table.program, in.model.Stored, own, stage.Ranks, stage.Sums, i); err != nil {
			return f, err
		}
		stage.Ranks[i].PeakBytes = uint64(f.Peak()) + overhead
		host += uint64(f.HostPeak())
		for k, n := range f.Tiers {
			tiers[k] += n
		}
	}
	f.Tiers = tiers
	f.Regions += tensor.Bytes(host) - f.HostPeak() // the others' RAM
	return f, nil
}

// noGroupReason returns why no parallel group was formed although the spec asks for one, or "".
func (w *reconciler) noGroupReason(p *Plan, in *inputs) string {
	what := map[placement.Split]string{placement.SplitTokens: "tokens", placement.SplitTensor: "weights"}[in.spec.split()]
	if what == "" || in.trial || in.spec.manual() || slices.ContainsFunc(p.Stages, func(s Stage) bool { return len(s.Ranks)+len(s.Members) > 0 }) {
		return ""
	}
	why := "a coordinator of the cluster is of a build that does not know it; update it"
	if w.many {
		asked := *in
		asked.layers = false
		why = placement.Unshared(w.problem(&asked, formPacked))
		if more := w.noIsland(in); more != "" && in.spec.split() == placement.SplitTensor {
			why += "; " + more
		}
		if classes := w.describeGPUClasses(in); len(classes) > 1 && in.spec.split() == placement.SplitTokens {
			why += "; the GPUs have different numerics classes: " + strings.Join(classes[:2], ", ")
		}
	}
	return fmt.Sprintf("nobody shares %s, so the model is cut by layers: %s", what, why)
}
