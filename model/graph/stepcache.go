// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// CachedSegment is a segment split in two for the step cache. Once computes the values that are step-invariant
// and expensive. Each computes the rest from them, in every sampling step. Both use the packed weights of
// the original segment, and their output is bit-identical to its output.
type CachedSegment struct {
	// Once reads only step-invariant inputs and constants. Its first outputs are the cached values. After
	// them come outputs of the segment that Each omits, because only the Once of later segments reads
	// them.
	Once *Segment
	// Each receives the cached values as extra constants, after its own. It omits the outputs that Once
	// computes. It is nil if no work remains.
	Each *Segment
	// Cached lists the cached values.
	Cached []ValueID
	Work   float64 // saved in each sampling step, in the unit of Segment.Work
}

// Bytes returns the total size of the cached values, each of them aligned.
func (p *CachedSegment) Bytes() (n tensor.Bytes) {
	for _, id := range p.Cached {
		n += Aligned(p.Once.Values[id].Bytes)
	}
	return n
}

// SavedPerByte returns the work saved in each sampling step per cached byte.
func (p *CachedSegment) SavedPerByte() float64 { return p.Work / float64(max(p.Bytes(), 1)) }

// StepInvariants is the set of the names of step-invariant values.
type StepInvariants map[string]bool

// invariantInputs returns the step-invariant values that the head receives: conditioning and constants.
// LoRA strengths count as conditioning although they are sent with every step, so a cache must include
// them in its key.
func (m *Model) invariantInputs() StepInvariants {
	names := StepInvariants{}
	for i := range m.Constants {
		names[m.Constants[i].Name] = true
	}
	for i := range m.Inputs {
		v := &m.Inputs[i]
		names[v.Name] = !v.isPerStep() || v.Name == LoRAStrength
	}
	return names
}

// StepInvariants returns the step-invariant values at the start of a stage: conditioning, constants, and values
// computed only from them. The stage begins with the head if head is set, and otherwise with block first.
func (p *Program) StepInvariants(head bool, first int) (StepInvariants, error) {
	names := p.Model.invariantInputs()
	if head {
		return names, nil
	}
	before, err := p.Stage(0, first, true, false)
	if err != nil {
		return nil, err
	}
	for i := range before {
		names.recordOutputs(&before[i], names.analyse(before[i].Segment.graph).invariant)
	}
	return names, nil
}

// recordOutputs records in n whether each output of a launch is step-invariant.
func (n StepInvariants) recordOutputs(l *Launch, invariant []bool) {
	for k := range l.State {
		n[l.State[k].Name] = invariant[l.Segment.Outputs[k]]
	}
}

// WorthCaching reports for each node of a graph whether it is worth caching. It selects the step-invariant
// linears, the invariant nodes that depend on them, and all of their ancestors.
func (n StepInvariants) WorthCaching(g *Graph) []bool {
	invariant, costly := make([]bool, len(g.Values)), make([]bool, len(g.Values))
	producer := make([]int, len(g.Values))
	for i := range producer {
		producer[i] = -1
	}
	for _, ids := range [][]ValueID{g.Inputs, g.Constants} {
		for _, id := range ids {
			invariant[id] = n[g.Values[id].Name]
		}
	}
	out := make([]bool, len(g.Nodes))
	for i := range g.Nodes {
		node := &g.Nodes[i]
		isInvariant := len(node.In) > 0 && !slices.ContainsFunc(node.In, func(id ValueID) bool { return !invariant[id] })
		costs := isInvariant && (node.Op == OpLinear || slices.ContainsFunc(node.In, func(id ValueID) bool { return costly[id] }))
		for _, id := range node.Out {
			invariant[id], costly[id], producer[id] = isInvariant, costs, i
		}
		out[i] = costs
	}
	for i := range slices.Backward(g.Nodes) { // add the ancestors
		if out[i] {
			for _, id := range g.Nodes[i].In {
				if by := producer[id]; by >= 0 {
					out[by] = true
				}
			}
		}
	}
	return out
}

// StepCacheAnalysis holds the analysis by which the launches of a stage are split for the step cache.
type StepCacheAnalysis struct {
	launches  []Launch
	tail      bool
	analyses  []*invariance // by launch
	inputBits []string      // by launch: '1' for each step-invariant input, else '0'
	cache     map[partKey]*CachedSegment
}

type partKey struct {
	segment           *Segment
	invariant, wanted string
}

// AnalyseLaunches analyses the launches of a stage whose step-invariant inputs are n. tail is set if the stage
// includes the tail.
func (n StepInvariants) AnalyseLaunches(launches []Launch, tail bool) *StepCacheAnalysis {
	p := &StepCacheAnalysis{launches: launches, tail: tail, cache: map[partKey]*CachedSegment{}}
	names, known := maps.Clone(n), map[partKey]*invariance{}
	for i := range launches {
		s := launches[i].Segment
		bits := make([]byte, len(s.Inputs))
		for k, id := range s.Inputs {
			bits[k] = bit(names[s.Values[id].Name])
		}
		key := partKey{segment: s, invariant: string(bits)}
		if known[key] == nil {
			known[key] = names.analyse(s.graph)
		}
		p.analyses, p.inputBits = append(p.analyses, known[key]), append(p.inputBits, key.invariant)
		names.recordOutputs(&launches[i], known[key].invariant)
	}
	return p
}

func bit(b bool) byte {
	if b {
		return '1'
	}
	return '0'
}

// Split splits each launch that may allows. An element of the result is nil if the launch stays whole, for
// example because caching saves too little. Values that unsplit launches read, and values that leave the
// stage, remain available in every sampling step. Launches of one segment that cache the same values share
// a CachedSegment.
func (p *StepCacheAnalysis) Split(may func(launch int) bool) []*CachedSegment {
	out := make([]*CachedSegment, len(p.launches))
	// read tells by name whether a later launch reads a value in every sampling step. A value that is not
	// listed is needed only if it leaves the stage.
	read := map[string]bool{}
	for i, l := range slices.Backward(p.launches) {
		s := l.Segment
		wanted := make([]byte, len(l.State))
		for k := range l.State {
			is, known := read[l.State[k].Name]
			wanted[k] = bit(is || !known && (!p.tail || i == len(p.launches)-1))
			read[l.State[k].Name] = false
		}
		if may(i) && !s.RetainsValues { // a Kept segment must compute every value
			key := partKey{s, p.inputBits[i], string(wanted)}
			parted, known := p.cache[key]
			if !known {
				parted = s.splitInvariant(p.analyses[i].pure, key.wanted)
				p.cache[key] = parted
			}
			out[i] = parted
		}
		reads := s
		if out[i] != nil {
			reads = out[i].Each
		}
		if reads != nil {
			for _, id := range reads.Inputs {
				read[s.Values[id].Name] = true
			}
		}
	}
	return out
}

// splitter chooses the values of a segment to cache.
type splitter struct {
	*Segment
	invariant []bool    // by value: it and all of its ancestors are step-invariant
	producer  []int     // by value: the step that computes it, or -1 for inputs and constants
	work      []float64 // by step
	wanted    []ValueID // outputs that change, or that are read in every sampling step
	passed    []ValueID // the other outputs
}

const (
	// flopsPerByte is the number of FLOPs that take as long as moving one byte, on the engines with the
	// slowest arithmetic.
	flopsPerByte = 8
	// minSavedPerByte is the work that caching a byte must save. It is more than one pass over the byte
	// costs.
	minSavedPerByte = 3 * flopsPerByte
	// flopsPerAngle is the cost of a sine or cosine.
	flopsPerAngle = 500
)

func (s *Segment) stepWork(st *Step) float64 {
	var c Cost
	if st.Skipped || s.countStep(st, &c) != nil { // countCost has already ruled out an error
		return 0
	}
	work := float64(c.LinearFLOPs+c.AttentionFLOPs) + flopsPerByte*float64(c.MovedBytes)
	if st.Op == OpTimestepEmbedding {
		n, _ := s.Values[st.Out[0]].Shape.Elements()
		work += flopsPerAngle * float64(n)
	}
	return work
}

// Work estimates the cost of one execution in FLOPs, with memory traffic converted to FLOPs.
func (s *Segment) Work() (sum float64) {
	for i := range s.Steps {
		sum += s.stepWork(&s.Steps[i])
	}
	return sum
}

// splitInvariant splits the segment for the step cache, or returns nil if that is not worthwhile. wanted
// has a '1' for each output that is read in every sampling step. It omits the outputs of caches.
func (s *Segment) splitInvariant(invariant []bool, wanted string) *CachedSegment {
	p := &splitter{Segment: s, invariant: invariant, producer: make([]int, len(s.Values)), work: make([]float64, len(s.Steps))}
	for i := range p.producer {
		p.producer[i] = -1
	}
	for i := range s.Steps {
		st := &s.Steps[i]
		for _, id := range st.Out {
			p.producer[id] = i
		}
		p.work[i] = s.stepWork(st)
	}
	for k, id := range s.Outputs {
		if k < len(wanted) && wanted[k] == '0' && invariant[id] {
			p.passed = append(p.passed, id)
		} else {
			p.wanted = append(p.wanted, id)
		}
	}
	return p.buildSegments(p.prune(p.frontier()))
}

// isCacheable reports whether a value is step-invariant, computed in this segment and not empty. The
// result of an OpLowRank is excluded, because that must run together with its OpLowRankAdd.
func (p *splitter) isCacheable(id ValueID) bool {
	return p.invariant[id] && p.producer[id] >= 0 && p.Values[id].Bytes > 0 && p.Steps[p.producer[id]].Op != OpLowRank
}

// neededSteps marks the steps that compute the given values. It treats a value as available if stop
// returns true for it.
func (p *splitter) neededSteps(values []ValueID, stop func(ValueID) bool) []bool {
	do := make([]bool, len(p.Steps))
	for left := slices.Clone(values); len(left) > 0; {
		id := left[len(left)-1]
		left = left[:len(left)-1]
		if at := p.producer[id]; at >= 0 && !do[at] && !stop(id) {
			do[at] = true
			left = append(left, p.Steps[at].In...)
		}
	}
	return do
}

// frontier returns the cacheable values that a changing value reads or that leave the segment.
func (p *splitter) frontier() (kept []ValueID) {
	p.neededSteps(p.wanted, func(id ValueID) bool {
		if p.isCacheable(id) && !slices.Contains(kept, id) {
			kept = append(kept, id)
		}
		return p.isCacheable(id)
	})
	slices.Sort(kept)
	return kept
}

// remainingWork returns the work per sampling step if the given values are cached, and their size.
func (p *splitter) remainingWork(kept []ValueID) (work float64, bytes tensor.Bytes) {
	for i, do := range p.neededSteps(p.wanted, func(id ValueID) bool { return slices.Contains(kept, id) }) {
		if do {
			work += p.work[i]
		}
	}
	for _, id := range kept {
		bytes += p.Values[id].Bytes
	}
	return work, bytes
}

// prune shrinks the set of cached values. It drops a value, or replaces it by its inputs, if that adds at
// most minSavedPerByte of work for each byte freed.
func (p *splitter) prune(kept []ValueID) []ValueID {
	for i := 0; i < len(kept); {
		work, bytes := p.remainingWork(kept)
		without := slices.Delete(slices.Clone(kept), i, i+1)
		sources := slices.Clone(without)
		for _, id := range p.Steps[p.producer[kept[i]]].In {
			if p.isCacheable(id) && !slices.Contains(sources, id) {
				sources = append(sources, id)
			}
		}
		slices.Sort(sources)
		i++
		for _, other := range [][]ValueID{without, sources} {
			w, b := p.remainingWork(other)
			if b < bytes && w-work <= minSavedPerByte*float64(bytes-b) {
				kept, i = other, 0
				break
			}
		}
	}
	return kept
}

// buildSegments builds Once and Each for the given cached values. It returns nil if they save too little
// or cannot be laid out.
func (p *splitter) buildSegments(kept []ValueID) *CachedSegment {
	isKept := func(id ValueID) bool { return slices.Contains(kept, id) }
	whole := 0.
	for i, do := range p.neededSteps(p.Outputs, func(ValueID) bool { return false }) {
		if do {
			whole += p.work[i]
		}
	}
	once := slices.Concat(kept, slices.DeleteFunc(slices.Clone(p.passed), isKept))
	rest, bytes := p.remainingWork(kept)
	for _, id := range once[len(kept):] {
		bytes += p.Values[id].Bytes
	}
	if whole-rest <= minSavedPerByte*float64(bytes) {
		return nil // the cached values together save too little
	}
	out := &CachedSegment{Cached: kept, Work: whole - rest}
	if out.Once = p.subSegment(".once", p.neededSteps(once, func(ValueID) bool { return false }), nil, once); out.Once == nil {
		return nil
	}
	outputs := slices.DeleteFunc(slices.Clone(p.wanted), isKept)
	if len(outputs) == 0 {
		return out
	}
	if out.Each = p.subSegment(".each", p.neededSteps(outputs, isKept), kept, outputs); out.Each == nil {
		return nil
	}
	return out
}

// subSegment returns a copy of the segment that executes only the steps marked in do. The values in given
// are appended to its constants. It returns nil if memory planning fails.
func (p *splitter) subSegment(suffix string, do []bool, given, outputs []ValueID) *Segment {
	s := *p.Segment
	s.Name += suffix
	s.Values, s.Steps, s.Taps = slices.Clone(s.Values), slices.Clone(s.Steps), nil
	read := map[ValueID]bool{}
	for i := range s.Steps {
		st := &s.Steps[i]
		*st = Step{Node: st.Node, Int8: st.Int8, Kernel: st.Kernel, Skipped: !do[i]}
		if do[i] {
			for _, id := range st.In {
				read[id] = true
			}
		}
	}
	for i := range s.Values {
		s.Values[i].Place = Place{Strides: rowMajor(s.Values[i].Shape)}
	}
	unread := func(id ValueID) bool { return !read[id] }
	s.Inputs = slices.DeleteFunc(slices.Clone(s.Inputs), unread)
	s.Constants = append(slices.DeleteFunc(slices.Clone(s.Constants), unread), slices.DeleteFunc(slices.Clone(given), unread)...)
	s.Outputs = outputs
	if err := s.planMemory(nil, false); err != nil {
		return nil
	}
	return &s
}
