// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// WhyNotParallel explains why no sequence-parallel or tensor-parallel group forms although the problem's split asks
// for one, and suggests remedies. It applies to problems that fit when split by layers.
func WhyNotParallel(p Problem) string {
	why, advice := unshared(p)
	return strings.Join(append([]string{why}, advice...), "; ")
}

func unshared(p Problem) (why string, advice []string) {
	c := p.Constraints
	if p.Model.cacheBytes() > 0 {
		return "a causal model can only be split by layers", nil
	}
	f, groups := groupCandidatesOf(p)
	if c.requiresTensorParallel() {
		if c.BitIdentical && slices.ContainsFunc(f.candidateNodes(), f.ranksDiffer) {
			return "these devices give other bits than one of them when they share weights", []string{"allow that (numerics stable)"}
		}
		return f.whyNoTensorParallel(f.candidateNodes()), nil
	}
	var able, members []string
	kinds, kernels := map[DeviceKind]bool{}, map[string]string{}
	for _, i := range f.usableNodes() {
		d, _ := f.memberDevice(i, minGroupSize)
		if d == nil {
			continue
		}
		able = append(able, f.nodes[i].Label())
		if f.nodes[i].Member {
			kinds[d.Kind] = true
			kernels[d.Kernels] = f.nodes[i].Label() + " has " + cmp.Or(d.Kernels, "none")
			members = append(members, f.nodes[i].Label())
		}
	}
	slices.Sort(members)
	switch {
	case !f.model.divisible():
		return "this model's blocks cannot be divided by tokens", nil
	case c.MaxNodes == 1 && len(able) > 1:
		return "sharing tokens takes 2 nodes and max nodes is 1", []string{"allow 2 nodes"}
	case len(able) < minGroupSize:
		return "sharing tokens takes two nodes that can run the model", nil
	case len(members) == 0:
		return "no node here can share tokens", nil
	case len(members) < minGroupSize:
		return "only " + members[0] + " can share tokens", nil
	case len(groups) > 0:
		advice = []string{"make a smaller picture or fewer frames"}
		if c.Fit == FitStrict {
			advice = []string{"let weights be streamed (fit fallback)"}
		}
		return fmt.Sprintf("each node that shares tokens holds all weights and works with K and V of all tokens, %s, and there is no room for that", f.gatheredKVBytes()), advice
	}
	free := p
	free.Constraints.Numerics, free.Constraints.BitIdentical = NumericsAny, false
	if _, groups = groupCandidatesOf(free); len(groups) > 0 {
		return "these devices would change the output by sharing tokens", []string{"allow that (numerics any)"}
	}
	if len(kinds) > 1 {
		return "GPUs and CPUs share no tokens", nil
	}
	if len(kernels) > 1 {
		return "devices with different kernels share no tokens (" + strings.Join(slices.Sorted(maps.Values(kernels)), "; ") + ")", []string{"use precision exact, or force equal kernels"}
	}
	return "the fastest node is as fast without the others", nil
}

// narrowed reports whether constraints may rule out a split that would be faster.
func (p Problem) narrowed() bool {
	c, devices, unsure := p.Constraints, 0, false
	for _, n := range p.Nodes {
		for _, d := range n.computing(p.Model) {
			devices++
			unsure = unsure || IsTensorParallelClass(d.NumericsClass(p.Model.ComputeDType, 2))
		}
	}
	return devices > 1 && (c.MaxDegree > 0 || c.MaxNodes > 0 || unsure && (c.BitIdentical || c.avoidsInexactRanks()))
}

// groupCandidatesOf returns the candidate groups of a problem, whether or not the model fits them, and their
// search space.
func groupCandidatesOf(p Problem) (*searchSpace, []*seqGroup) {
	s := newSolver(p)
	if s.perDevice != nil {
		s = s.perDevice
	}
	return s.space, s.space.findGroups().groups
}

// gatheredKVBytes returns the bytes of K and V of all tokens that a member holds after the all-gather.
func (f *searchSpace) gatheredKVBytes() (maximum Bytes) {
	for _, r := range f.model.realRuns() {
		maximum = max(maximum, bufferedBlocks*r.Block.KeyValue)
	}
	return maximum
}

// ranksDiffer reports whether node i has devices that could form a tensor-parallel group whose output differs from
// one device's.
func (f *searchSpace) ranksDiffer(i int) bool {
	n := &f.nodes[i]
	unsure := slices.DeleteFunc(n.computing(f.model), func(d *Device) bool {
		return d.Kind != KindGPU || !(d.Peer > 0) || !IsTensorParallelClass(d.NumericsClass(f.model.ComputeDType, 2))
	})
	return len(unsure) > 1
}

// lacksTensorGroup reports whether node i has no devices that can form a tensor-parallel group, with each other
// or on an island.
func (f *searchSpace) lacksTensorGroup(i int) bool {
	_, island := f.islands[i]
	return !island && len(f.nodeConfigs(i, f.model.maxBoundary())) == 0
}

// whyNoTensorParallel explains why no tensor-parallel group can run the model.
func (f *searchSpace) whyNoTensorParallel(nodes []int) string {
	if f.model.isCoded() {
		return "tensor parallelism cannot be combined with state bits"
	}
	for g, list := range f.islandMembers() {
		if len(f.islandConfigs(f.problem.Groups[g], list)) > 0 {
			return "no devices that could share weights hold all of them together"
		}
	}
	for _, i := range nodes {
		n, paired := &f.nodes[i], 0
		for _, d := range n.computing(f.model) {
			if d.Kind == KindGPU && d.Peer > 0 {
				paired++
			}
		}
		switch {
		case paired < 2:
		case len(f.nodeConfigs(i, f.model.maxBoundary())) == 0: // devices that are too unlike
		case f.problem.Constraints.Fit == FitStrict:
			return "no devices of one node hold all weights together"
		default:
			return "no devices of one node hold all weights together with its RAM"
		}
	}
	return "no node has two devices that could share weights"
}
