// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package peers

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/weights"
)

// block is one block on the native engine, bound and ready to run.
type block struct {
	session  engine.Session
	segment  *graph.Segment
	program  engine.Program
	weights  engine.Buffer
	scratch  engine.Buffer
	bindings []engine.Binding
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

// constants writes what a model makes once for all blocks, for the other side.
func (b *block) constants(dir string) error {
	for i, id := range b.segment.Constants {
		raw := b.bindings[len(b.segment.Inputs)+i].Buffer.Host()
		if err := os.WriteFile(filepath.Join(dir, b.segment.Values[id].Name+".bin"), raw, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// shapes are those of inputs and constants by name; outputs take the places of the
// first inputs.
func (b *block) shapes() (inputs map[string]tensor.Shape, outputs []string) {
	inputs = map[string]tensor.Shape{}
	for _, id := range slices.Concat(b.segment.Inputs, b.segment.Constants) {
		inputs[b.segment.Values[id].Name] = b.segment.Values[id].Shape
	}
	for i := range b.segment.Outputs {
		outputs = append(outputs, b.segment.Values[b.segment.Inputs[i]].Name)
	}
	return inputs, outputs
}
