// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"encoding/json"
	"math"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

// buildUNet returns one level of a UNet like Stable Diffusion's.
func buildUNet(dtype tensor.DType) *recordedModel {
	m := &recordedModel{dtype: dtype}
	skip := m.convolve(m.random(1, 2, 4, 16, 16), 32, 1)
	x := m.attend(m.convolve(m.activate(skip), 64, 2), 2, 32)
	x = m.call("linear.default", x.shape, x, m.random(0.3, 8, 8))
	x = m.call("conv_transpose2d.input", skip.shape, x, m.random(0.06, 64, 32, 4, 4), nil, []int{2, 2}, []int{1, 1})
	m.convolve(m.activate(m.call("add.Tensor", x.shape, x, skip)), 4, 1)
	return m
}

// buildVAE returns a decoder with the wide attention head of image VAEs and the 3D convolutions of video VAEs.
func buildVAE(dtype tensor.DType) *recordedModel {
	m := &recordedModel{dtype: dtype}
	x := m.attend(m.convolve(m.random(1, 1, 4, 8, 8), 512, 1), 1, 512)
	x = m.convolve(m.activate(x), 32, 1)
	x = m.call("upsample_nearest2d.vec", []int{1, 32, 16, 16}, x, []int{16, 16}, nil)
	x = m.convolve(m.view(x, 1, 32, 4, 8, 8), 32, 1)
	m.convolve(m.activate(x), 3, 1)
	return m
}

// recordedModel builds a piece of a recorded graph (docs/reference/recorded-graphs.md). Its weights
// are inputs, and its last result is the output.
type recordedModel struct {
	dtype           tensor.DType
	data            []float32 // of all inputs
	inputs, results []*recordedValue
}

// recordedValue is a contiguous tensor.
type recordedValue struct {
	shape  []int
	offset int // of an input, in elements
	op     string
	args   []any
}

func countElements(shape []int) int {
	n := 1
	for _, size := range shape {
		n *= size
	}
	return n
}

// random adds a normally distributed input.
func (m *recordedModel) random(deviation float64, shape ...int) *recordedValue {
	const alignment = 128 // elements; kernels need aligned addresses
	v := &recordedValue{shape: shape, offset: len(m.data)}
	for _, x := range sampling.Randn(uint64(len(m.inputs)), (countElements(shape)+alignment-1)/alignment*alignment) {
		m.data = append(m.data, x*float32(deviation))
	}
	m.inputs = append(m.inputs, v)
	return v
}

// call adds an operation whose result has the given shape.
func (m *recordedModel) call(op string, shape []int, args ...any) *recordedValue {
	v := &recordedValue{shape: shape, op: op, args: args}
	m.results = append(m.results, v)
	return v
}

const viewOperation = "view.default"

func (m *recordedModel) view(x *recordedValue, shape ...int) *recordedValue {
	return m.call(viewOperation, shape, x, shape)
}

// convolve adds a padded 2D or 3D convolution with a kernel of size 3.
func (m *recordedModel) convolve(x *recordedValue, channels, stride int) *recordedValue {
	shape, kernel := []int{x.shape[0], channels}, []int{channels, x.shape[1]}
	var strides, padding []int
	for _, size := range x.shape[2:] {
		shape, kernel = append(shape, size/stride), append(kernel, 3)
		strides, padding = append(strides, stride), append(padding, 1)
	}
	op := map[int]string{2: "conv2d.default", 3: "conv3d.default"}[len(strides)]
	weight := m.random(1/math.Sqrt(float64(countElements(kernel[1:]))), kernel...)
	return m.call(op, shape, x, weight, m.random(0.1, channels), strides, padding)
}

// activate adds a group norm and SiLU.
func (m *recordedModel) activate(x *recordedValue) *recordedValue {
	return m.call("silu.default", x.shape, m.call("group_norm.default", x.shape, x, 8))
}

// attend adds an attention with random keys.
func (m *recordedModel) attend(x *recordedValue, heads, headSize int) *recordedValue {
	q := m.view(x, x.shape[0], heads, countElements(x.shape[1:])/heads/headSize, headSize)
	return m.view(m.call("scaled_dot_product_attention.default", q.shape, q, m.random(1, q.shape...), q), x.shape...)
}

func (m *recordedModel) layout(v *recordedValue) []any {
	strides := make([]int, len(v.shape))
	for i := range strides {
		strides[i] = countElements(v.shape[i+1:])
	}
	names := map[tensor.DType]string{tensor.F32: "float32", tensor.BF16: "bfloat16", tensor.F16: "float16"}
	return []any{names[m.dtype], v.shape, strides, 0}
}

// segment returns the model as a segment whose two values are the input and the output.
func (m *recordedModel) segment() (*graph.Segment, error) {
	values := slices.Concat(m.inputs, m.results)
	var inputs, calls, ops []any
	for _, v := range m.inputs {
		inputs = append(inputs, []any{0, v.offset * m.dtype.Size(), m.layout(v)})
	}
	for i, v := range m.results {
		op, args, result := []int{i}, slices.Clone(v.args), []any{m.layout(v), nil}
		for k, arg := range args {
			if operand, ok := arg.(*recordedValue); ok {
				op, args[k] = append(op, slices.Index(values, operand)), map[string]any{"tensor": m.layout(operand)}
			}
		}
		if v.op == viewOperation {
			result[1] = 0
		}
		ops = append(ops, op)
		calls = append(calls, map[string]any{"op": v.op, "args": args, "kwargs": struct{}{}, "results": []any{result}, "writes": []int{}})
	}
	last := len(values) - 1
	piece, err := json.Marshal(map[string]any{"calls": calls, "weights": nil, "inputs": inputs, "ops": ops, "outputs": [][]int{{last, 0}}})
	return &graph.Segment{
		Name: "recorded", Compute: m.dtype, Arena: 16 * tensor.MiB, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
		Values: []graph.Tensor{
			{Name: "x", DType: m.dtype, Bytes: tensor.Bytes(len(m.data) * m.dtype.Size())},
			{Name: "y", DType: m.dtype, Bytes: tensor.Bytes(countElements(values[last].shape) * m.dtype.Size())},
		},
		Steps: []graph.Step{{Node: graph.Node{Op: graph.OpRecorded, Recorded: &graph.Recorded{Piece: piece}}}},
	}, err
}
