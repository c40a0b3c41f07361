// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/model/tensor"
)

// chunkCase describes consecutive forwards of a model with caches. Forward N has the tensors forward.N.INPUT
// and forward.N.out. The tensors in.INPUT belong to all forwards.
type chunkCase struct {
	Request  map[string]int64 `json:"request"` // parameters that no shape determines, such as window
	Forwards []struct {
		Frame   uint32 `json:"frame"`
		Commits bool   `json:"commits"`
	} `json:"forwards"`
}

// video holds the forwards of a chunkCase.
type video struct {
	workload graph.Dims // covers all forwards
	dims     []graph.Dims
	inputs   []Tensors
	want     []float32 // all outputs, in order
}

// latentRank and frameAxis describe the input x [B,C,T,h,w].
const latentRank, frameAxis = 5, 2

// readVideo reads the case's forwards, and gives each its state header.
func (c *goldenCase) readVideo(m *graph.Model) (*video, error) {
	if !m.HasCaches() || len(c.Chunks.Forwards) == 0 {
		return nil, errors.New("a case with chunks needs a causal model and at least one forward")
	}
	v, header := &video{workload: graph.Dims{}}, causal.Header{Cache: causal.ID{1}}
	for i, f := range c.Chunks.Forwards {
		in, shapes, err := c.readTensors("in.", fmt.Sprintf("forward.%d.", i))
		if err != nil {
			return nil, err
		}
		if len(shapes["x"]) != latentRank || in["out"] == nil {
			return nil, fmt.Errorf("the case needs the tensors forward.%d.x [B,C,T,h,w] and forward.%[1]d.out", i)
		}
		delete(shapes, "out")
		words, err := m.InferRequest(shapes)
		if err != nil {
			return nil, fmt.Errorf("forward %d: %w", i, err)
		}
		maps.Copy(words, c.Chunks.Request)
		dims, err := m.Request(words)
		if err != nil {
			return nil, fmt.Errorf("forward %d: %w", i, err)
		}
		for name, n := range dims {
			v.workload[name] = max(v.workload[name], n)
		}
		capacity, ok := dims[graph.PastDim]
		if !ok {
			capacity = 1 // a decoder keeps its last frame
		}
		header.Frame, header.Past, header.Commits = f.Frame, min(header.Committed, uint32(capacity)), causal.ID{}
		if f.Commits {
			binary.LittleEndian.PutUint64(header.Commits[:], uint64(i+1))
		}
		in[causal.Input] = header.Encode()
		if f.Commits {
			header.Reads, header.Committed = header.Commits, header.Committed+uint32(shapes["x"][frameAxis])
		}
		v.dims, v.inputs, v.want = append(v.dims, dims), append(v.inputs, in), append(v.want, in["out"]...)
	}
	return v, nil
}

// readTensors returns the case's tensors with any of the prefixes, named without them.
func (c *goldenCase) readTensors(prefixes ...string) (values Tensors, shapes map[string]tensor.Shape, err error) {
	values, shapes = Tensors{}, map[string]tensor.Shape{}
	for _, prefix := range prefixes {
		for _, name := range c.names(prefix) {
			if values[name], shapes[name], err = c.io.Float32s(prefix + name); err != nil {
				return nil, nil, err
			}
		}
	}
	return values, shapes, nil
}

// run returns the outputs of all forwards, in order.
func (v *video) run(ctx context.Context, pl *Pipeline) (all []byte, err error) {
	for i, in := range v.inputs {
		out, err := pl.Forward(ctx, v.dims[i], in, nil)
		if err != nil {
			return nil, fmt.Errorf("forward %d: %w", i, err)
		}
		all = append(all, out...)
	}
	return all, nil
}

// chunks verifies a chunkCase. The stages keep the caches between its forwards, as on agents. Every dtype is
// compared with the same float32 outputs.
func (v *verifier) chunks(c *goldenCase) error {
	cp, m, err := c.model(true, nil)
	if err != nil {
		return err
	}
	defer cp.File.Close() //nolint:errcheck // was only read
	forwards, err := c.readVideo(m)
	if err != nil {
		return err
	}
	c.minTolerance = v.layout.kernelTolerance(m, cp.stored)
	dtypes := []tensor.DType{tensor.F32}
	if _, ok := c.tolerances["out.bf16"]; ok {
		dtypes = append(dtypes, tensor.BF16)
		if v.layout.F16 && families.CheckF16(m.Arch) == nil {
			dtypes = append(dtypes, tensor.F16)
		}
	}
	for _, compute := range dtypes {
		rec, model := Record{Case: c.Name, Output: "out." + dtypeName(compute), DType: dtypeName(compute)}, m
		rec.Tolerance, _ = c.tolerance(rec.Output)
		if compute == tensor.F16 {
			model, rec.Tolerance = families.WithF16Clamps(m), max(rec.Tolerance, f16Tolerance)
		}
		if len(v.layout.Shares)+len(v.layout.Tensor)+v.layout.StateBits > 0 {
			rec.Note = "one device per stage and no state bits, because the model has caches"
		}
		out, err := v.runVideo(cp, model, forwards, compute)
		if err != nil {
			return err
		}
		got, err := floats(out)
		if err != nil {
			return err
		}
		rec.Error, rec.Digest = relative(got, forwards.want), digest(out)
		if m.Arch == taehv.Name {
			if rec.Error, err = compareColours(got, forwards.want); err != nil {
				return err
			}
		}
		v.emit(rec)
	}
	return nil
}

// compareColours returns the relative error of the colours of packed pixels. In the packed numbers, red
// would hide errors of green and blue.
func compareColours(got, want []float32) (float64, error) {
	var colours [2][]float32
	for i, pixels := range [][]float32{got, want} {
		rgb, err := taehv.UnpackRGB(pixels)
		if err != nil {
			return 0, err
		}
		for _, c := range rgb {
			colours[i] = append(colours[i], float32(c))
		}
	}
	return relative(colours[0], colours[1]), nil
}

func (v *verifier) runVideo(cp modelFile, m *graph.Model, forwards *video, compute tensor.DType) (_ []byte, err error) {
	p, err := graph.Specialise(m, forwards.workload, compute)
	if err != nil {
		return nil, err
	}
	l := v.layout
	l.Tensor = nil
	pl, err := NewPipeline(v.ctx, l, cp.Checkpoint, p)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, pl.Close()) }()
	return forwards.run(v.ctx, pl)
}
