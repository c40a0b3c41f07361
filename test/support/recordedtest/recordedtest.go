// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package recordedtest builds a small recorded model for tests of the path of a forward: its
// weights, its graphs, its inputs and the outputs to expect. It needs neither PyTorch nor ComfyUI.
//
// Only tests import it.
package recordedtest

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// Sizes of the model.
const (
	Blocks = 6
	Width  = 128
	rank   = 2 // of the LoRA

	loraBlock    = 2 // the block whose weight the LoRA changes
	shuffleBlock = 3 // the block after which the rows are selected by index
)

// Chain is a graph of the model. Each block computes tanh(linear(h)) + context. The inputs are x
// and context, both [Rows,Width], and Rows row indices. The outputs are the last h times Factor,
// and the result of the first block, which therefore crosses every split point.
type Chain struct {
	File   string // id of the file that has Weights
	LoRA   string // name of the file that has LoRAWeights, or empty
	Rows   int
	Factor float64
	// Strength multiplies the LoRA. Zero means 1.
	Strength float64
	// Control is the id of a second file that has Weights, or empty. Like a ControlNet, its blocks have
	// the names of the model's. Each computes tanh(linear(c)), beginning with x, and adds it to h
	// before the model's block.
	Control string
	// Extra is a call with one tensor argument and one result. If it is not nil, it is applied to the
	// last h.
	Extra map[string]any
}

// values returns n reproducible numbers between -scale and scale.
func values(seed, n int, scale float64) []float32 {
	out := make([]float32, n)
	for i := range out {
		out[i] = float32(scale * math.Sin(float64(seed*7919+i*i%1013)))
	}
	return out
}

func matrix(block int) []float32 { return values(block, Width*Width, 0.1) }
func bias(block int) []float32   { return values(100+block, Width, 0.1) }
func loraUp() []float32          { return values(200, Width*rank, 0.2) }
func loraDown() []float32        { return values(201, rank*Width, 0.2) }

// Weights returns the tensors of the model's file.
func Weights() (all []safetensors.Data) {
	for b := range Blocks {
		all = append(all,
			safetensors.FromFloat32s(fmt.Sprintf("blocks.%d.weight", b), tensor.Shape{Width, Width}, matrix(b)),
			safetensors.FromFloat32s(fmt.Sprintf("blocks.%d.bias", b), tensor.Shape{Width}, bias(b)))
	}
	return all
}

// LoRAWeights returns the tensors of the LoRA's file.
func LoRAWeights() []safetensors.Data {
	return []safetensors.Data{
		safetensors.FromFloat32s("up", tensor.Shape{Width, rank}, loraUp()),
		safetensors.FromFloat32s("down", tensor.Shape{rank, Width}, loraDown()),
	}
}

// Layout returns the layout of a contiguous float32 matrix.
func Layout(rows, columns int) []any {
	return []any{"float32", []int{rows, columns}, []int{columns, 1}, 0}
}

// Tensor returns a tensor argument of a call.
func Tensor(layout []any) map[string]any { return map[string]any{"tensor": layout} }

// Call returns a call with one result, which is no view.
func Call(op string, result []any, args ...any) map[string]any {
	return map[string]any{"op": op, "args": args, "kwargs": map[string]any{}, "results": [][]any{{result, nil}}, "writes": []int{}}
}

// View returns a call whose result is a view of its first argument.
func View(op string, result []any, args ...any) map[string]any {
	call := Call(op, result, args...)
	call["results"] = [][]any{{result, 0}}
	return call
}

// JSON returns the graph as a client sends it.
func (c Chain) JSON(t testing.TB) []byte {
	t.Helper()
	h, w := Layout(c.Rows, Width), Layout(Width, Width)
	index := []any{"int64", []int{c.Rows}, []int{1}, 0}
	files, weights := []string{c.File}, []any{}
	for _, d := range Weights() {
		weights = append(weights, []any{0, d.Name, "float32", d.Shape})
	}
	if c.LoRA != "" {
		files = append(files, c.LoRA)
		for _, d := range LoRAWeights() {
			weights = append(weights, []any{1, d.Name, "float32", d.Shape})
		}
	}
	controlWeights := len(weights)
	if c.Control != "" {
		for _, d := range Weights() {
			weights = append(weights, []any{len(files), d.Name, "float32", d.Shape})
		}
		files = append(files, c.Control)
	}
	var calls, ops []any
	x := len(weights)
	apply := func(call map[string]any, args ...int) int {
		calls, ops = append(calls, call), append(ops, append([]int{len(calls)}, args...))
		return x + 2 + len(ops)
	}
	layer := func(in, weight, bias int) int {
		out := apply(Call("linear.default", h, Tensor(h), Tensor(w), Tensor([]any{"float32", []int{Width}, []int{1}, 0})), in, weight, bias)
		return apply(Call("tanh.default", h, Tensor(h)), out)
	}
	value, control, first := x, x, 0
	for b := range Blocks {
		weight := 2 * b
		if c.LoRA != "" && b == loraBlock {
			delta := apply(Call("mm.default", w, Tensor(Layout(Width, rank)), Tensor(Layout(rank, Width))), 2*Blocks, 2*Blocks+1)
			if c.Strength != 0 {
				delta = apply(Call("mul.Tensor", w, Tensor(w), c.Strength), delta)
			}
			weight = apply(Call("add.Tensor", w, Tensor(w), Tensor(w)), weight, delta)
		}
		if c.Control != "" {
			control = layer(control, controlWeights+2*b, controlWeights+2*b+1)
			value = apply(Call("add.Tensor", h, Tensor(h), Tensor(h)), control, value)
		}
		value = layer(value, weight, 2*b+1)
		value = apply(Call("add.Tensor", h, Tensor(h), Tensor(h)), value, x+1)
		switch b {
		case 0:
			first = value
		case shuffleBlock:
			value = apply(Call("index_select.default", h, Tensor(h), 0, Tensor(index)), value, x+2)
		}
	}
	last := h
	if c.Extra != nil {
		value, last = apply(c.Extra, value), c.Extra["results"].([][]any)[0][0].([]any)
	}
	value = apply(Call("mul.Tensor", []any{last[0], last[1], last[2], 0}, Tensor(last), c.Factor), value)
	text, err := json.Marshal(map[string]any{
		"version": 1, "files": files, "calls": calls, "weights": weights, "inputs": []any{h, h, index}, "ops": ops, "outputs": []int{value, first},
	})
	if err != nil {
		t.Fatal(err)
	}
	return text
}

// Table returns the block table of the graph.
func (c Chain) Table(t testing.TB) *recording.Table {
	t.Helper()
	g, err := recording.Parse(c.JSON(t))
	if err != nil {
		t.Fatal(err)
	}
	stored := map[string]recording.Stored{}
	for _, d := range append(Weights(), LoRAWeights()...) {
		stored[d.Name] = recording.Stored{DType: d.DType, Shape: d.Shape}
	}
	table, err := recording.NewTable([]*recording.Graph{g}, func(_, name string) (recording.Stored, bool) {
		s, ok := stored[name]
		return s, ok
	}, recording.Options{})
	if err != nil {
		t.Fatal(err)
	}
	return table
}

// Inputs returns the bytes of the graph's inputs for a seed. The indices reverse the rows.
func (c Chain) Inputs(seed int) [][]byte {
	all := [][]byte{nil, nil, nil}
	for i := range 2 {
		all[i] = make([]byte, 4*c.Rows*Width)
		tensor.PutF32(all[i], values(300+2*seed+i, c.Rows*Width, 1))
	}
	for r := range c.Rows {
		all[2] = binary.LittleEndian.AppendUint64(all[2], uint64(c.Rows-1-r))
	}
	return all
}

// Expect returns the first output for Inputs(seed), computed in float64.
func (c Chain) Expect(seed int) []float32 {
	h, context := values(300+2*seed, c.Rows*Width, 1), values(301+2*seed, c.Rows*Width, 1)
	control := h
	for b := range Blocks {
		w, next := matrix(b), make([]float32, len(h))
		if c.Control != "" {
			control, h = computeLayer(control, w, bias(b)), slices.Clone(h)
			for i := range h {
				h[i] += control[i]
			}
		}
		if up, down := loraUp(), loraDown(); c.LoRA != "" && b == loraBlock {
			for i := range w {
				for k := range rank {
					w[i] += float32(cmp.Or(c.Strength, 1)) * up[i/Width*rank+k] * down[k*Width+i%Width]
				}
			}
		}
		for i, y := range computeLayer(h, w, bias(b)) {
			row, column := i/Width, i%Width
			if b == shuffleBlock {
				row = c.Rows - 1 - row
			}
			next[row*Width+column] = y + context[i]
		}
		h = next
	}
	for i := range h {
		h[i] *= float32(c.Factor)
	}
	return h
}

// computeLayer returns tanh(linear(h)).
func computeLayer(h, w, add []float32) []float32 {
	out := make([]float32, len(h))
	for i := range out {
		row, column := i/Width, i%Width
		sum := float64(add[column])
		for k := range Width {
			sum += float64(h[row*Width+k]) * float64(w[column*Width+k])
		}
		out[i] = float32(math.Tanh(sum))
	}
	return out
}

// Bytes returns a U8 tensor.
func Bytes(name string, data []byte) safetensors.Data {
	return safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.U8, Shape: tensor.Shape{int64(len(data))}}, Bytes: data}
}

// Encode returns a safetensors file.
func Encode(t testing.TB, metadata map[string]string, tensors ...safetensors.Data) []byte {
	t.Helper()
	var b bytes.Buffer
	if err := safetensors.Encode(&b, tensors, metadata); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}
