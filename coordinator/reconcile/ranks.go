// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// Rank is one device of a tensor-parallel stage within a node.
type Rank struct {
	Device    string
	Share     float64 // fraction of the weights
	PeakBytes uint64  // on the device
}

// ranksOf returns the ranks of a placed stage, or nil if it is not tensor-parallel.
func ranksOf(s *placement.Stage) (out []Rank) {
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

// devices returns the names of the devices on which a stage computes within its node.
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

// tensorClass returns the numerics class of a stage with that many ranks. The native engine keeps its class,
// unless the ranks reduce partial sums.
func tensorClass(class string, ranks int, sums bool) string {
	if ranks < 2 || strings.HasPrefix(class, nativeClassPrefix) && !sums {
		return class
	}
	return fmt.Sprintf("%s/tp%d", class, ranks)
}

// splitColumns returns a program whose weights are divided among ranks with the given shares, or nil if it
// cannot be divided.
func splitColumns(p *graph.Program, shares []float64, sums bool) *columns.Sized {
	partition, err := columns.New(p, shares, sums)
	if err != nil {
		return nil
	}
	sized, err := partition.At(p)
	if err != nil {
		return nil
	}
	return sized
}

// allGatherBytes returns the data that ranks exchange in a block of a run.
func allGatherBytes(s *columns.Sized, run int) (n tensor.Bytes) {
	for step := s.InvariantSteps(run); step < s.Steps(run); step++ {
		for _, g := range s.Gather(run, step) {
			n += g.Bytes
		}
	}
	return n
}

// replicatedTraffic returns the additional memory traffic of a run's block on two ranks together, compared
// with one device. Each rank normalises whole rows and concatenates the gathered parts.
func replicatedTraffic(s *columns.Sized, run int) placement.Bytes {
	own := int64(0)
	for step := s.InvariantSteps(run); step < s.Steps(run); step++ {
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

// setCollectiveCosts records the bytes that ranks exchange in each run's blocks, and their replicated memory
// traffic. Placement models the exchange as an all-reduce, which transfers twice its size, so the bytes of
// the all-gather are halved.
func (t *costTable) setCollectiveCosts() {
	partition := splitColumns(t.program, []float64{1, 1}, false)
	if partition == nil {
		return
	}
	for i := range t.program.Runs {
		collective, replicated := bytesOf(allGatherBytes(partition, i)/2), replicatedTraffic(partition, i)
		for _, m := range []*placement.Model{&t.packed, &t.stored} {
			m.Runs[i].Block.Collective, m.Runs[i].Block.Repeated = collective, replicated
		}
	}
}

// usesPartialSums reports whether ranks reduce partial sums instead of gathering columns. The deployment must
// allow it, it must transfer fewer bytes, and the weights must not be block-quantised, so that their columns
// can be separated.
func (in *inputs) usesPartialSums(ranks []Rank) bool {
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
	gathered, added := splitColumns(p, sharesOf(ranks), false), splitColumns(p, sharesOf(ranks), true)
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

// RankFootprint returns the memory that a stage needs on the device of one rank, and the divided program.
func RankFootprint(p *graph.Program, stored map[string]tensor.DType, s StageShape, ranks []Rank, sums bool, rank int) (Footprint, *columns.Sized, error) {
	partition, err := columns.New(p, sharesOf(ranks), sums)
	if err != nil {
		return Footprint{}, nil, err
	}
	sized, err := partition.At(p)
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
	f.Scratch += graph.Aligned(sized.Between)
	return f, sized, err
}

// fillRanks sets the peak memory of each rank. It returns the first rank's footprint, with the tiers and host
// RAM of all ranks.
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
	f.Regions += tensor.Bytes(host) - f.HostPeak() // the host RAM of the other ranks
	return f, nil
}

// noGroupReason returns why no parallel group was formed although the spec asks for one, or "".
func (w *reconciler) noGroupReason(p *Plan, in *inputs) string {
	divided := map[placement.Split]string{placement.SplitTokens: "tokens", placement.SplitTensor: "weights"}[in.spec.split()]
	if divided == "" || in.isTrial || in.spec.isManual() || slices.ContainsFunc(p.Stages, func(s Stage) bool { return len(s.Ranks)+len(s.Members) > 0 }) {
		return ""
	}
	asked := *in
	asked.layersOnly = false
	why := placement.WhyNotParallel(w.placementProblem(&asked, formPacked))
	if more := w.noIslandReason(in); more != "" && in.spec.split() == placement.SplitTensor {
		why += "; " + more
	}
	if classes := w.describeGPUClasses(in); len(classes) > 1 && in.spec.split() == placement.SplitTokens {
		why += "; the GPUs have different numerics classes: " + strings.Join(classes[:2], ", ")
	}
	return fmt.Sprintf("no devices share %s, so the model is split by layers: %s", divided, why)
}
