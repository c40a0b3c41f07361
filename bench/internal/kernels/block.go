// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package kernels measures single blocks on the CPU, by family, weight format and instruction set.
//
// The command bench and the package parallel import it.
package kernels

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// runOf is the number of a kind of block in a FLUX model.
func runOf(kind string) int {
	if kind == "single" {
		return 1
	}
	return 0
}

// writeBlock writes one block's weights in f32 and says what they are called.
func writeBlock(path, kind string) error {
	m := synthetic.Flux(synthetic.BlockHidden, synthetic.BlockHeads, 1, 1).Build(arch.Options{})
	var entries []safetensors.Entry
	for _, e := range weights.Entries(m, func(string) tensor.DType { return tensor.F32 }) {
		if strings.HasPrefix(e.Name, kind+"_blocks.") {
			entries = append(entries, e)
		}
	}
	return weights.Write(path, entries)
}

// block is one block on the native engine, bound and ready to run.
type block struct {
	session  engine.Session
	segment  *graph.Segment
	program  engine.Program
	weights  engine.Buffer
	scratch  engine.Buffer
	bindings []engine.Binding
}

// openBlock loads a block's weights from the file. Close it after use.
func openBlock(ctx context.Context, path, kind string, compute tensor.DType, set isa.ISA, threads int) (*block, error) {
	b, err := newBlock(ctx, kind, compute, set, threads)
	if err != nil {
		return nil, err
	}
	if err := b.load(ctx, path); err != nil {
		b.close()
		return nil, err
	}
	return b, nil
}

// newBlock is a block of FLUX.1 that has no weights yet.
func newBlock(ctx context.Context, kind string, compute tensor.DType, set isa.ISA, threads int) (*block, error) {
	e, err := native.New(native.Config{ISA: set, Threads: threads})
	if err != nil {
		return nil, err
	}
	p, err := synthetic.Specialise(synthetic.Flux(synthetic.BlockHidden, synthetic.BlockHeads, 1, 1).Build(arch.Options{}), compute, synthetic.BlockPixels, synthetic.BlockPixels, synthetic.BlockText)
	if err != nil {
		return nil, err
	}
	return blockOf(ctx, e, native.CPU, p, runOf(kind))
}

// blockOf is a block of a model's run, on any engine that computes in the host's
// memory.
func blockOf(ctx context.Context, e engine.Engine, device engine.DeviceID, p *graph.Program, run int) (_ *block, err error) {
	b := &block{segment: p.Runs[run].Block}
	if b.session, err = e.Open(ctx, device); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			b.close()
		}
	}()
	if b.program, err = b.session.Compile(ctx, b.segment); err != nil {
		return nil, err
	}
	if b.scratch, err = b.session.Buffer(b.program.Scratch()); err != nil {
		return nil, err
	}
	return b, b.bind(p)
}

func (b *block) bind(p *graph.Program) error {
	seg := b.segment
	for _, ids := range [][]graph.ValueID{seg.Inputs, seg.Constants, seg.Outputs} {
		for _, id := range ids {
			v := &seg.Values[id]
			buf, err := b.session.Buffer(v.Bytes)
			if err != nil {
				return err
			}
			b.bindings = append(b.bindings, engine.Binding{Name: v.Name, Buffer: buf})
		}
	}
	for i, id := range seg.Constants {
		values, err := p.Constant(seg.Values[id].Name)
		if err != nil {
			return err
		}
		copy(synthetic.Floats(b.bindings[len(seg.Inputs)+i].Buffer.Host()), values)
	}
	return nil
}

func (b *block) load(ctx context.Context, path string) error {
	f, err := checkpoint.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	var found []checkpoint.Tensor
	for _, w := range b.segment.Weights {
		t, ok := f.Lookup(graph.Resolve(w.Name, 0))
		if !ok {
			return fmt.Errorf("%s has no tensor %s", path, graph.Resolve(w.Name, 0))
		}
		found = append(found, t)
	}
	spans, size := checkpoint.Pack(found, int64(graph.Align))
	raw, err := b.session.Buffer(size)
	if err != nil {
		return err
	}
	defer raw.Free()
	if err := checkpoint.ReadArena(ctx, f, raw.Host(), spans, 2); err != nil {
		return err
	}
	var weights []engine.Weight
	for i, t := range found {
		weights = append(weights, engine.Weight{Name: t.Name, DType: t.DType, Shape: t.Shape, Offset: tensor.Bytes(spans[i].At)})
	}
	if b.weights, err = b.session.Buffer(b.program.PackedBytes()); err != nil {
		return err
	}
	return b.session.Wait(context.WithoutCancel(ctx), b.session.Pack(b.program, b.weights, 0, raw, weights))
}

// forward runs the block once.
func (b *block) forward(ctx context.Context) (time.Duration, error) {
	began := time.Now()
	err := b.session.Wait(context.WithoutCancel(ctx), b.session.Run(b.program, b.weights, 0, b.scratch, b.bindings)) // the buffers are freed next
	return time.Since(began), err
}

func (b *block) close() {
	for _, x := range b.bindings {
		x.Buffer.Free()
	}
	for _, x := range []engine.Buffer{b.weights, b.scratch} {
		if x != nil {
			x.Free()
		}
	}
	_ = b.session.Close() // nothing is running
}

// flops of one forward.
func (b *block) flops() float64 {
	return float64(b.segment.Cost.LinearFLOPs + b.segment.Cost.AttentionFLOPs)
}

// set fills the inputs with random values of a normal's size, the same for
// every block, and writes them to dir for the other side. What says which rows to
// take asks for the first.
func (b *block) set(dir string) error {
	for i, id := range b.segment.Inputs {
		v := &b.segment.Values[id]
		n, err := v.Shape.Elements()
		if err != nil {
			return err
		}
		values := make([]float32, n)
		key := weights.Stream(v.Name, weights.Seed)
		for j := range values {
			if b.chooses(id) {
				break
			}
			values[j] = 1.7 * weights.Uniform(weights.Mix(key, uint64(j)))
		}
		if err := writeFloats(filepath.Join(dir, v.Name+".bin"), values); err != nil {
			return err
		}
		host := b.bindings[i].Buffer.Host()
		if v.DType == tensor.F32 {
			copy(synthetic.Floats(host), values)
			continue
		}
		for j, x := range values {
			binary.LittleEndian.PutUint16(host[2*j:], tensor.BF16FromF32(x))
		}
	}
	return nil
}

// chooses says whether a value is the rows that an operation takes.
func (b *block) chooses(id graph.ValueID) bool {
	return slices.ContainsFunc(b.segment.Steps, func(s graph.Step) bool { return s.Op == graph.OpTake && s.In[0] == id })
}

// compare is the largest max|a−b|/max|b| over the outputs, b being what the
// other side wrote to dir.
func (b *block) compare(dir string) (float64, error) {
	worst := 0.0
	for i, id := range b.segment.Outputs {
		v := &b.segment.Values[id]
		if v.Bytes == 0 {
			continue
		}
		state := b.segment.Values[b.segment.Inputs[i]].Name // outputs take the places of the inputs
		want, err := readFloats(filepath.Join(dir, state+".bin"))
		if err != nil {
			return 0, err
		}
		host := b.bindings[len(b.segment.Inputs)+len(b.segment.Constants)+i].Buffer.Host()
		got := synthetic.Floats(host)
		if v.DType != tensor.F32 {
			got = make([]float32, len(host)/2)
			if err := tensor.ToF32(got, host, v.DType); err != nil {
				return 0, err
			}
		}
		if len(got) != len(want) {
			return 0, fmt.Errorf("output %s has %d elements, PyTorch's %d", v.Name, len(got), len(want))
		}
		worst = max(worst, relative(got, want))
	}
	return worst, nil
}

func relative(a, b []float32) float64 {
	diff, size := 0.0, 0.0
	for i := range a {
		d := math.Abs(float64(a[i]) - float64(b[i]))
		if math.IsNaN(d) {
			return math.Inf(1)
		}
		diff, size = max(diff, d), max(size, math.Abs(float64(b[i])))
	}
	return diff / size
}

func writeFloats(path string, v []float32) error {
	raw := make([]byte, 4*len(v))
	copy(synthetic.Floats(raw), v)
	return os.WriteFile(path, raw, 0o600)
}

func readFloats(path string) ([]float32, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return synthetic.Floats(raw), nil
}
