// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batch

import (
	"encoding/json"
	"fmt"
	"math/big"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// MaxPrompts is the maximum number of prompts in a batch.
const MaxPrompts = 100_000

// SeedParameter is the name of the seed among a result's parameters.
const SeedParameter = "seed"

// TooLargeError reports a batch with more prompts than the limit.
type TooLargeError struct {
	Prompts *big.Int
	Limit   int
}

func (e *TooLargeError) Error() string {
	return fmt.Sprintf("the batch has %s prompts, and the limit is %d; use fewer seeds or values, or send several batches", e.Prompts, e.Limit)
}

// seedRange is an inclusive range of seeds.
type seedRange struct {
	first, last uint64
	offset      int // number of seeds in the preceding ranges
}

// Variations enumerates the prompts of a batch without storing them. The seed changes fastest and the
// first axis slowest, so that consecutive prompts reuse a worker's loaded models and cached nodes.
type Variations struct {
	axes      []Axis
	seeds     []seedRange
	seedCount int
	total     int
}

// NewVariations returns the product of seeds and axes. Empty seeds leave the workflow's seeds unchanged.
// It returns a *TooLargeError for more than limit prompts.
func NewVariations(seeds string, axes []Axis, limit int) (*Variations, error) {
	ranges, count, err := parseSeeds(seeds)
	if err != nil {
		return nil, err
	}
	total := new(big.Int).Set(count)
	seen := map[Input]bool{}
	for _, a := range axes {
		switch {
		case len(a.Values) == 0:
			return nil, fmt.Errorf("input %s has no values; give at least one", plaintext.Quote(a.String()))
		case seen[a.Input]:
			return nil, fmt.Errorf("input %s is varied twice; put all of its values into one list", plaintext.Quote(a.String()))
		}
		seen[a.Input] = true
		if total.BitLen() < 256 { // Bounds the arithmetic. Such a batch is refused anyway.
			total.Mul(total, big.NewInt(int64(len(a.Values))))
		}
	}
	if total.Cmp(big.NewInt(int64(limit))) > 0 {
		return nil, &TooLargeError{total, limit}
	}
	return &Variations{axes: axes, seeds: ranges, seedCount: int(count.Int64()), total: int(total.Int64())}, nil
}

// parseSeeds returns the ranges in text and the number of seeds, which is 1 for an empty text.
func parseSeeds(text string) ([]seedRange, *big.Int, error) {
	one := big.NewInt(1)
	if strings.TrimSpace(text) == "" {
		return nil, one, nil
	}
	var ranges []seedRange
	count := new(big.Int)
	for part := range strings.SplitSeq(text, ",") {
		from, to, isRange := strings.Cut(part, "..")
		if !isRange {
			to = from
		}
		first, errFirst := strconv.ParseUint(strings.TrimSpace(from), 10, 64)
		last, errLast := strconv.ParseUint(strings.TrimSpace(to), 10, 64)
		switch {
		case errFirst != nil || errLast != nil:
			return nil, nil, fmt.Errorf("seeds: %s is not a seed or a range; write whole numbers from 0 to 2^64-1, as in 1..500 or 7,42", plaintext.Quote(part))
		case last < first:
			return nil, nil, fmt.Errorf("seeds: the range %s is empty; write %d..%d", plaintext.Quote(part), last, first)
		case len(ranges) > 0 && isDigitGroup(from):
			return nil, nil, fmt.Errorf("seeds: %s has a leading zero; write numbers without thousands separators", plaintext.Quote(part))
		}
		ranges = append(ranges, seedRange{first, last, int(count.Int64())})
		count.Add(count, new(big.Int).SetUint64(last-first)).Add(count, one)
	}
	return ranges, count, nil
}

// isDigitGroup reports whether text looks like the end of a number such as 1,000.
func isDigitGroup(text string) bool { return len(text) == 3 && text[0] == '0' }

// Len returns the number of prompts.
func (v *Variations) Len() int { return v.total }

// SeedBounds returns the smallest and the largest seed, or nil if the seed is not varied.
func (v *Variations) SeedBounds() []json.RawMessage {
	if v.seeds == nil {
		return nil
	}
	low, high := v.seeds[0].first, v.seeds[0].last
	for _, r := range v.seeds {
		low, high = min(low, r.first), max(high, r.last)
	}
	return []json.RawMessage{strconv.AppendUint(nil, low, 10), strconv.AppendUint(nil, high, 10)}
}

// Seed returns the seed of a prompt, or nil if the seed is not varied.
func (v *Variations) Seed(index int) json.RawMessage {
	if v.seeds == nil {
		return nil
	}
	n := index % v.seedCount
	i, isFirst := slices.BinarySearchFunc(v.seeds, n, func(r seedRange, n int) int { return r.offset - n })
	if !isFirst {
		i--
	}
	return strconv.AppendUint(nil, v.seeds[i].first+uint64(n-v.seeds[i].offset), 10)
}

// Positions returns, for each axis, the position of a prompt's value in the axis.
func (v *Variations) Positions(index int) []int {
	positions := make([]int, len(v.axes))
	index /= v.seedCount
	for i, a := range slices.Backward(v.axes) {
		positions[i] = index % len(a.Values)
		index /= len(a.Values)
	}
	return positions
}

// Parameters returns the varied values of a prompt. The seed is last.
func (v *Variations) Parameters(index int) []Parameter {
	parameters := []Parameter{}
	for i, at := range v.Positions(index) {
		parameters = append(parameters, Parameter{v.axes[i].String(), v.axes[i].Values[at]})
	}
	if seed := v.Seed(index); seed != nil {
		parameters = append(parameters, Parameter{SeedParameter, seed})
	}
	return parameters
}
