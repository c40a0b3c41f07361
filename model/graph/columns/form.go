// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// Span is a half-open range of a value's columns or of a weight's rows.
type Span struct{ First, End int64 }

// Len returns the number of indices in s.
func (s Span) Len() int64 { return s.End - s.First }

func length(spans []Span) (n int64) {
	for _, s := range spans {
		n += s.Len()
	}
	return n
}

// clipSpans returns the parts of spans that are inside s, relative to s.First.
func clipSpans(spans []Span, s Span) (out []Span) {
	for _, have := range spans {
		if m := (Span{max(have.First, s.First) - s.First, min(have.End, s.End) - s.First}); m.Len() > 0 {
			out = append(out, m)
		}
	}
	return out
}

// sharding describes how a value is distributed. Each rank holds some spans of one axis, concatenated. An
// axis of -1 means that the value is replicated.
type sharding struct {
	axis  int
	spans [][]Span // by rank
}

// partialSums is a special axis for the output of a linear whose input columns are sharded. Each rank
// holds a partial sum, and the value is their total.
const partialSums = -2

var replicated = sharding{axis: -1}

func (f sharding) isSharded() bool { return f.axis >= 0 }

// needsGather reports whether a rank needs other ranks' results to obtain the whole value.
func (f sharding) needsGather() bool { return f.isSharded() || f.axis == partialSums }

// isEmptyOn reports whether a rank holds no part of the value.
func (f sharding) isEmptyOn(rank int) bool { return f.needsGather() && len(f.spans[rank]) == 0 }

func (f sharding) equal(o sharding) bool {
	return f.axis == o.axis && slices.EqualFunc(f.spans, o.spans, func(a, b []Span) bool { return slices.Equal(a, b) })
}

// along returns the same spans on another axis.
func (f sharding) along(axis int) sharding { return sharding{axis, f.spans} }

// localShape returns the shape of a rank's part of a value of shape s.
func (f sharding) localShape(s tensor.Shape, rank int) tensor.Shape {
	if !f.isSharded() {
		return s
	}
	s = s.Clone()
	s[f.axis] = length(f.spans[rank])
	return s
}

// scaled multiplies all spans by n, or divides them by -n if n is negative. It returns false if a division
// is not exact.
func (f sharding) scaled(n int64) (sharding, bool) {
	out := sharding{f.axis, make([][]Span, len(f.spans))}
	for r, spans := range f.spans {
		for _, s := range spans {
			if n > 0 {
				s = Span{s.First * n, s.End * n}
			} else if s.First%-n != 0 || s.End%-n != 0 {
				return replicated, false
			} else {
				s = Span{s.First / -n, s.End / -n}
			}
			out.spans[r] = append(out.spans[r], s)
		}
	}
	return out, true
}

// section is a range of n columns that is partitioned on its own, such as the Q, K or V of a fused
// projection. Each rank gets a multiple of unit columns, such as whole heads.
type section struct{ n, unit int64 }

// partition divides each section among the ranks in proportion to weights. The result is replicated if
// fewer than two ranks would get any columns.
func partition(axis int, sections []section, weights []float64) sharding {
	sum := 0.0
	for _, w := range weights {
		sum += w
	}
	f := sharding{axis, make([][]Span, len(weights))}
	first := int64(0)
	for _, s := range sections {
		at, before := int64(0), 0.0
		for r, w := range weights {
			before += w
			end := int64(before/sum*float64(s.n/s.unit)+0.5) * s.unit
			if r == len(weights)-1 {
				end = s.n
			}
			if end > at {
				f.spans[r] = append(f.spans[r], Span{first + at, first + end})
				at = end
			}
		}
		first += s.n
	}
	some := 0
	for _, spans := range f.spans {
		if len(spans) > 0 {
			some++
		}
	}
	if some < 2 {
		return replicated
	}
	return f
}

// shardName returns the name of some rows of a weight, as "NAME[FIRST+N,...]". If colon is ":", the spans
// are columns.
func shardName(weight, colon string, of []Span) string {
	b := []byte(weight + "[" + colon)
	for i, s := range of {
		if i > 0 {
			b = append(b, ',')
		}
		b = strconv.AppendInt(b, s.First, 10)
		b = strconv.AppendInt(append(b, '+'), s.Len(), 10)
	}
	return string(append(b, ']'))
}

// PartOf parses the name of a weight's shard: "NAME[FIRST+N,...]" for rows, or "NAME[:FIRST+N,...]" for
// columns. For any other name it returns the name itself and no spans.
func PartOf(name string) (of string, rows, columns []Span) {
	of, rest, found := strings.Cut(name, "[")
	if !found || !strings.HasSuffix(rest, "]") {
		return name, nil, nil
	}
	to := &rows
	rest = strings.TrimSuffix(rest, "]")
	if strings.HasPrefix(rest, ":") {
		rest, to = rest[1:], &columns
	}
	for s := range strings.SplitSeq(rest, ",") {
		var first, n int64
		if _, err := fmt.Sscanf(s, "%d+%d", &first, &n); err != nil {
			return name, nil, nil
		}
		*to = append(*to, Span{first, first + n})
	}
	return of, rows, columns
}
