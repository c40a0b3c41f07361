// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import "slices"

// OffloadedRange is a range of a stage's blocks that are offloaded from the compute device.
type OffloadedRange struct {
	First, Blocks int // global block index
	Kind          TierKind
	Where         string // as in [Tier]
}

// InterleaveBlocks interleaves resident and offloaded blocks: resident blocks stay on the device, and counts[i] go to
// tier i. It returns each block's tier, or -1 for the device. Offloaded blocks are spread as evenly as
// possible, so that prefetching overlaps with computing, and the tiers are spread evenly among them. In any
// prefix, each count is less than one block away from its exact share.
func InterleaveBlocks(resident int, counts []int) []int {
	streamed := 0
	for _, c := range counts {
		streamed += c
	}
	among := interleave(append([]int{}, counts...))
	out := make([]int, 0, resident+streamed)
	for _, kind := range interleave([]int{resident, streamed}) {
		if kind == 0 {
			out = append(out, -1)
			continue
		}
		out = append(out, among[0])
		among = among[1:]
	}
	return out
}

// interleave gives each step to the count that is furthest behind its share. Ties go to the first.
func interleave(counts []int) []int {
	n := 0
	for _, c := range counts {
		n += c
	}
	out := make([]int, n)
	given := make([]int, len(counts))
	for j := range out {
		best, maximum := -1, 0
		for i, c := range counts {
			if behind := c*(j+1) - given[i]*n; given[i] < c && (best < 0 || behind > maximum) {
				best, maximum = i, behind
			}
		}
		out[j] = best
		given[best]++
	}
	return out
}

// offloadRanges turns the bytes that a stage streams into ranges of whole blocks, starting at block at and
// filling the fastest tiers first. It returns false if whole blocks do not fit into the tiers.
func (e *engine) offloadRanges(c stageCost, at, x, y int) ([]OffloadedRange, bool) {
	if e.manual != nil {
		return e.manual.rest, true
	}
	if c.mix != nil {
		return e.offloadRangesMix(c.mix, at, x+y)
	}
	left := c.streamed
	counts := [2][]int{make([]int, len(e.sources)), make([]int, len(e.sources))}
	for i, s := range e.sources {
		space := max(s.capacity, s.space)
		for r := range left {
			n := left[r]
			if w := e.runs[r].weights; w > 0 {
				n = int(min(Bytes(n), space/w))
				space -= Bytes(n) * w
			}
			counts[r][i] = n
			left[r] -= n
		}
	}
	if left != [2]int{} {
		return nil, false
	}
	var out []OffloadedRange
	for r, blocks := range [2]int{x, y} {
		for j, i := range InterleaveBlocks(blocks-c.streamed[r], counts[r]) {
			if i >= 0 {
				out = joined(out, OffloadedRange{First: at + j, Blocks: 1, Kind: e.sources[i].kind, Where: e.sources[i].where})
			}
		}
		at += blocks
	}
	return out, true
}

// offloadRangesMix is [engine.offloadRanges] for blocks of several kinds. Each kind is spread evenly.
func (e *engine) offloadRangesMix(streamed []int, at, blocks int) ([]OffloadedRange, bool) {
	left, counts := slices.Clone(streamed), make([][]int, len(streamed))
	for _, s := range e.sources {
		space := max(s.capacity, s.space)
		for k := range left {
			n := left[k]
			if w := e.kinds[k].weights; w > 0 {
				n = int(min(Bytes(n), space/w))
				space -= Bytes(n) * w
			}
			counts[k] = append(counts[k], n)
			left[k] -= n
		}
	}
	if slices.ContainsFunc(left, func(n int) bool { return n > 0 }) {
		return nil, false
	}
	where := make([][]int, len(streamed)) // by kind: the tiers of its remaining blocks
	for k, n := range e.fold.within(at, blocks) {
		where[k] = InterleaveBlocks(n-streamed[k], counts[k])
	}
	var out []OffloadedRange
	for i, k := range e.fold.of[at : at+blocks] {
		if s := where[k][0]; s >= 0 {
			out = joined(out, OffloadedRange{First: at + i, Blocks: 1, Kind: e.sources[s].kind, Where: e.sources[s].where})
		}
		where[k] = where[k][1:]
	}
	return out, true
}

// joined appends a range to a list, or extends the last range if r continues it in the same tier.
func joined(list []OffloadedRange, r OffloadedRange) []OffloadedRange {
	if n := len(list); n > 0 {
		if l := &list[n-1]; l.Kind == r.Kind && l.Where == r.Where && l.First+l.Blocks == r.First {
			l.Blocks += r.Blocks
			return list
		}
	}
	return append(list, r)
}
