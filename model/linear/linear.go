// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package linear decides which linear layers a fused kernel multiplies in their stored format, and
// computes the memory that this takes.
//
// Agents import it to mark their segments, and the planner to size stages by the same rule. It is pure,
// and must not import an engine. The kernels are in agent/engine/torch/worker/linear.py.
package linear

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// roles returns the roles of the kernels that multiply linear layers.
func roles() []kernels.Role {
	return []kernels.Role{kernels.Int8, kernels.FP8, kernels.MXFP8, kernels.NVFP4}
}

// Weight describes how a checkpoint stores a weight.
type Weight struct {
	DType   tensor.DType
	Product quantised.Product
}

// fp8Columns is the multiple of columns that cuBLAS demands of an fp8 product. The other formats are
// stored in blocks that meet their kernels' demands.
const fp8Columns = 16

// Role returns the role of the kernel that can multiply the weight, or "" if there is none. The rule
// ignores the numbers of tokens and of output features, so every split of a layer uses one kernel.
func (w Weight) Role(columns int64) kernels.Role {
	_, isInt8 := w.DType.Int8()
	switch {
	case w.Product == quantised.FullPrecision:
		return ""
	case isInt8:
		return kernels.Int8
	case w.DType == tensor.F8E4M3 && columns%fp8Columns == 0:
		return kernels.FP8
	case w.DType == tensor.F8MX32:
		return kernels.MXFP8
	case w.DType == tensor.F4NV64 && w.Product == quantised.InCodes:
		return kernels.NVFP4
	}
	return ""
}

// Choice is the arithmetic of a stage. The zero value is the reference arithmetic.
type Choice struct {
	// Int8 multiplies by the common int8 rule all int8 layers that no kernel multiplies.
	Int8    bool
	Kernels kernels.Set
}

// Role returns the role of the chosen kernel that multiplies a weight, or "" if there is none.
func (c Choice) Role(w Weight, columns int64) kernels.Role {
	if role := w.Role(columns); c.Kernels[role] != "" {
		return role
	}
	return ""
}

// PacksLike reports whether two choices pack all weights to the same bytes.
func (c Choice) PacksLike(o Choice) bool {
	return c.Int8 == o.Int8 && !slices.ContainsFunc(roles(), func(r kernels.Role) bool { return c.Kernels[r] != o.Kernels[r] })
}

// Apply returns the launches with segments that use the choice. The function stored describes weight w
// of launch i. Launches that shared a segment still share one if they use the same kernels.
func (c Choice) Apply(launches []graph.Launch, stored func(i int, w graph.WeightID) Weight) []graph.Launch {
	if c.Int8 {
		launches = graph.Int8(launches, func(i int, w graph.WeightID) tensor.DType { return stored(i, w).DType })
	}
	if len(launches) > 0 && launches[0].Segment.Recorded() != nil {
		return c.applyToRecorded(launches, stored)
	}
	if len(c.Kernels) == 0 {
		return launches
	}
	type key struct {
		of    *graph.Segment
		marks string
	}
	marked := map[key]*graph.Segment{}
	out := graph.WithKernels(launches, c.Kernels.String())
	for i := range out {
		s := *out[i].Segment
		s.Steps = slices.Clone(s.Steps)
		var marks []byte
		for k := range s.Steps {
			// Steps without work are marked too, so that the packed weights do not depend on dimensions.
			if st := &s.Steps[k]; st.Op == graph.OpLinear {
				w := stored(i, st.Weights[0])
				if role := c.Role(w, s.Weights[st.Weights[0]].Shape[1]); role != "" {
					st.Kernel = string(role)
					st.Int8, _ = w.DType.Int8()
					marks = fmt.Append(marks, k, st.Kernel, st.Int8, ",")
				}
			}
		}
		k := key{out[i].Segment, string(marks)}
		if marked[k] == nil {
			marked[k] = &s
		}
		out[i].Segment = marked[k]
	}
	return out
}

// applyToRecorded marks the weights of recorded segments, whose layers are no steps. Each such launch
// has its own segment.
func (c Choice) applyToRecorded(launches []graph.Launch, stored func(i int, w graph.WeightID) Weight) []graph.Launch {
	if !c.Int8 && len(c.Kernels) == 0 {
		return launches
	}
	out := slices.Clone(launches)
	for i := range out {
		s := *out[i].Segment
		r := *s.Recorded()
		r.Weights = slices.Clone(r.Weights)
		for k := range r.Weights {
			if marked := &r.Weights[k]; marked.Linear {
				w := stored(i, graph.WeightID(k))
				marked.Kernel, marked.Int8 = string(c.Role(w, s.Weights[k].Shape[1])), 0
				if c.Int8 || marked.Kernel != "" {
					marked.Int8, _ = w.DType.Int8()
				}
			}
		}
		s.Kernels, s.Steps = c.Kernels.String(), slices.Clone(s.Steps)
		s.Steps[0].Recorded, out[i].Segment = &r, &s
	}
	return out
}

// Segment is Apply for one segment.
func (c Choice) Segment(s *graph.Segment, stored func(graph.WeightID) Weight) *graph.Segment {
	return c.Apply([]graph.Launch{{Segment: s}}, func(_ int, w graph.WeightID) Weight { return stored(w) })[0].Segment
}

// Roles returns, for each weight of a segment, the role of the kernel that multiplies it, or "".
func Roles(s *graph.Segment) []kernels.Role {
	out := make([]kernels.Role, len(s.Weights))
	if r := s.Recorded(); r != nil {
		for i, w := range r.Weights {
			out[i] = kernels.Role(w.Kernel)
		}
	}
	for i := range s.Steps {
		if st := &s.Steps[i]; st.Kernel != "" {
			out[st.Weights[0]] = kernels.Role(st.Kernel)
		}
	}
	return out
}
