// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package arithmetic turns a choice of kernels into the rates by which package placement prices a device. It also
// forecasts ComfyUI without distorch.
//
// The solver knows one rate for linear layers and one for dequantisation. [Work.Apply] computes both for a model's mix
// of stored formats. The planner and the coordinator import this package. It is pure.
package arithmetic

import (
	"cmp"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// Work describes the linear layers of one forward by their stored formats.
type Work struct {
	DType   placement.DType // of the computation
	Model   kernels.Model
	formats []format
	// temporaries holds, for each run, the memory that a block's linear kernels allocate, in bytes per linear FLOP.
	// That ratio does not change with the batch size.
	temporaries []float64
}

// format sums up the layers of one stored dtype that the same kernel can multiply.
type format struct {
	stored  string       // the dtype, in lower case
	role    kernels.Role // empty: no kernel multiplies them
	weights float64      // elements
	flops   float64
}

func (f format) kind() kernels.FormatKind { return kernels.FormatKindOf(f.stored) }

// WorkOf describes a program with the weights of a file.
func WorkOf(p *graph.Program, file linear.File) Work {
	w := Work{DType: placement.DType(strings.ToLower(p.Compute.String())), Model: file.Model(p.Model)}
	launches, err := p.Stage(0, p.Model.Blocks(), true, true)
	if err != nil {
		return w // the model has no blocks, so it cannot be placed
	}
	for _, l := range launches {
		s := l.Segment
		w.addRecorded(s, file)
		for i := range s.Steps {
			st := &s.Steps[i]
			if st.Op != graph.OpLinear || st.View {
				continue
			}
			matrix, in := s.Weights[st.Weights[0]], &s.Values[st.In[0]]
			weight := file.Weight(graph.Resolve(matrix.Name, l.Index))
			f := w.format(strings.ToLower(weight.DType.String()), weight.Role(matrix.Shape[1]))
			f.weights += float64(matrix.Shape[0] * matrix.Shape[1])
			f.flops += 2 * float64(in.Bytes) / float64(in.DType.Size()) * float64(matrix.Shape[0])
		}
	}
	all := linear.Choice{Kernels: kernels.Set{}}
	for _, k := range kernels.Candidates() {
		all.Kernels[k.Role] = k.Name
	}
	for i := range p.Runs {
		block := p.Runs[i].Block
		marked := all.Segment(block, func(id graph.WeightID) linear.Weight {
			return file.Weight(graph.Resolve(block.Weights[id].Name, p.Runs[i].Count-1))
		})
		w.temporaries = append(w.temporaries, float64(linear.Temporaries(marked))/float64(max(block.Cost.LinearFLOPs, 1)))
	}
	return w
}

// addRecorded adds the weights of a recorded segment. The FLOPs that no quantised linear layer accounts
// for count as unquantised.
func (w *Work) addRecorded(s *graph.Segment, file linear.File) {
	r := s.Recorded()
	if r == nil {
		return
	}
	rest := float64(s.Cost.LinearFLOPs)
	for i, weight := range s.Weights {
		stored, role := file.Weight(weight.Name), kernels.Role("")
		if r.Weights[i].Linear {
			role = stored.Role(weight.Shape[1])
		}
		elements, _ := weight.Shape.Elements() // the table has bounded it
		flops := 2 * float64(r.Weights[i].Rows) * float64(elements)
		f := w.format(strings.ToLower(stored.DType.String()), role)
		f.weights, f.flops, rest = f.weights+float64(elements), f.flops+flops, rest-flops
	}
	w.format(string(w.DType), "").flops += max(rest, 0)
}

// format returns the entry for a dtype and a role, and adds it if it is missing.
func (w *Work) format(stored string, role kernels.Role) *format {
	i := slices.IndexFunc(w.formats, func(f format) bool { return f.stored == stored && f.role == role })
	if i < 0 {
		i, w.formats = len(w.formats), append(w.formats, format{stored: stored, role: role})
	}
	return &w.formats[i]
}

// UniformWork describes a block table whose blocks are all stored in its StoredDType. Weights in fp8 have scales.
func UniformWork(m placement.Model) Work {
	w := Work{DType: m.ComputeDType, Model: kernels.ModelOf([]string{string(m.StoredDType)}, true)}
	f := format{stored: string(m.StoredDType)}
	if len(w.Model.Products) > 0 {
		f.role = w.Model.Products[0]
	}
	for _, r := range m.Runs {
		f.weights += float64(r.Count) * float64(cmp.Or(r.Block.DequantiseBytes, r.Block.Weights)) / w.elementBytes()
		f.flops += float64(r.Count) * r.Block.Linear
	}
	w.formats = []format{f}
	return w
}

// ConvertProducts returns a file's products for a question that assumes other dtypes. A weight whose dtype changes
// counts as quantised by ComfyUI's tools, with all scales that a kernel needs.
func ConvertProducts(products map[string]quantised.Product, from, to map[string]tensor.DType) map[string]quantised.Product {
	out := map[string]quantised.Product{}
	for name, dtype := range to {
		if out[name] = products[name]; dtype != from[name] {
			out[name] = quantised.InCodes
		}
	}
	return out
}

// StoredInFP8 returns the work of a deployment that converts its unquantised weights to fp8 when it loads them.
func (w Work) StoredInFP8() Work {
	w.formats = slices.Clone(w.formats)
	for i := range w.formats {
		if f := &w.formats[i]; f.kind() == "" {
			f.stored = "f8_e4m3_b64"
		}
	}
	return w
}

// elementBytes returns the size of an element of the compute dtype.
func (w Work) elementBytes() float64 {
	if w.DType == "f32" {
		return 4
	}
	return 2
}

// total returns the number of weights and the FLOPs of all formats.
func (w Work) total() (weights, flops float64) {
	for _, f := range w.formats {
		weights, flops = weights+f.weights, flops+f.flops
	}
	return weights, flops
}
