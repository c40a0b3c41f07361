// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"bytes"
	"context"
	"errors"
	"math"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/demo"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// demoVariant is a form of the demo model. The zero value is the exact model.
type demoVariant struct {
	stateBits int
	round     func(matrix []float32) error // quantises a block's matrix in place; nil keeps it
}

// demoModel computes the demo model in f32 on the native engine, with an empty prompt.
type demoModel struct {
	mu    sync.Mutex // guards chain, because the step-parallel sampler predicts two steps at once
	chain *synthetic.Chain
	step  graph.Layout
}

func (v demoVariant) open(ctx context.Context, threads int) (*demoModel, error) {
	f, err := v.readCheckpoint()
	if err != nil {
		return nil, err
	}
	tensors := map[string]arch.Tensor{}
	for _, t := range f.Tensors() {
		tensors[t.Name] = arch.Tensor{Shape: t.Shape, DType: t.DType}
	}
	known, err := families.Recognise(tensors, f.Metadata())
	if err != nil {
		return nil, err
	}
	m, err := codedstate.Rewrite(known.Params.Build(arch.Options{}), v.stateBits)
	if err != nil {
		return nil, err
	}
	const pixels = 8 * demo.DefaultSide
	p, err := synthetic.Specialise(m, tensor.F32, pixels, pixels, demo.Tokens)
	if err != nil {
		return nil, err
	}
	words, err := demo.Words()
	if err != nil {
		return nil, err
	}
	c, err := synthetic.OpenChain(ctx, f, p, threads) // sets the guidance to 3.5
	if err != nil {
		return nil, err
	}
	empty := words.Unconditional()
	setInputs(c.Conditioning.Host(), graph.ConditioningLayout(p), map[string][]float32{"context": empty.Context, "y": empty.Y})
	step, _ := graph.StepLayout(p)
	return &demoModel{chain: c, step: step}, nil
}

// readCheckpoint returns the variant's weights as an f32 checkpoint in memory.
func (v demoVariant) readCheckpoint() (*safetensors.File, error) {
	f, err := safetensors.Open(filepath.Join("demo", "demo.safetensors"))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	var data []safetensors.Data
	for _, t := range f.Tensors() {
		values, shape, err := f.Float32s(t.Name)
		if err == nil && v.round != nil && len(shape) == 2 && strings.Contains(t.Name, "_blocks.") {
			err = v.round(values)
		}
		if err != nil {
			return nil, err
		}
		raw := make([]byte, 4*len(values))
		tensor.PutF32(raw, values)
		data = append(data, safetensors.Data{Entry: safetensors.Entry{Name: t.Name, DType: tensor.F32, Shape: shape}, Bytes: raw})
	}
	var encoded bytes.Buffer
	if err := safetensors.Encode(&encoded, data, f.Metadata()); err != nil {
		return nil, err
	}
	return safetensors.Parse(bytes.NewReader(encoded.Bytes()))
}

// setInputs writes the named tensors of a layout, and leaves the others unchanged.
func setInputs(dst []byte, l graph.Layout, inputs map[string][]float32) {
	for _, t := range l.Values {
		tensor.PutF32(dst[t.Place.Offset:], inputs[t.Name])
	}
}

// predict implements sampling.Predict without guidance.
func (m *demoModel) predict(ctx context.Context, _ int, sigma float32, x []float32) (cond, uncond []float32, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	setInputs(m.chain.Stages[0].Inputs[0].Host(), m.step, map[string][]float32{"x": x, "timestep": {sigma}})
	_, err = m.chain.Forward(ctx)
	return slices.Clone(synthetic.Floats(m.chain.Output())[:len(x)]), nil, err
}

// roundToFP8 rounds to E4M3 with one scale per 64 values, as a deployment's fp8 storage does.
func roundToFP8(matrix []float32) error {
	elements, size := tensor.F8E4M3B64.Block()
	codes := make([]byte, len(matrix)/elements*size)
	return errors.Join(tensor.FromF32(codes, matrix, tensor.F8E4M3B64), tensor.ToF32(matrix, codes, tensor.F8E4M3B64))
}

// roundToInt4 rounds to the integers -8 to 7 with one scale per 32 values, which is the size of GGUF's Q4_0.
func roundToInt4(matrix []float32) error {
	for block := range slices.Chunk(matrix, 32) {
		scale := max(slices.Max(block), -slices.Min(block), 1e-12) / 7.5
		for i, x := range block {
			block[i] = scale * float32(min(math.RoundToEven(float64(x/scale)), 7))
		}
	}
	return nil
}
