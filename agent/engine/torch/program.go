// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

// program is a segment that the worker has compiled.
type program struct {
	session *session
	id      uint64
	segment *graph.Segment
	codes   []int          // by weight, as graph.Segment.Int8Weights
	roles   []kernels.Role // by weight, as linear.Roles
	temp    tensor.Bytes
	packed  tensor.Bytes
	budget  time.Duration
	// Preparing the weights of a recorded segment takes this much memory and time in Pack.
	prepareBytes  tensor.Bytes
	prepareBudget time.Duration
}

// Segment is what was compiled.
func (p *program) Segment() *graph.Segment { return p.segment }

// Scratch is the arena and, after it, what PyTorch allocates while the segment
// runs: results of operations that cannot be told where to write. All values of a recorded
// segment are such results, so the worker hands its whole scratch back to PyTorch's allocator.
func (p *program) Scratch() tensor.Bytes { return graph.Aligned(p.segment.Arena) + p.temp }

// packAlign is where worker/program.py lets weights begin.
const packAlign = 256

// PackedBytes is one block's weights: row-major in their packed dtypes, each at a
// multiple of 256 bytes.
func (p *program) PackedBytes() tensor.Bytes { return p.packed }

// Placed is where a weight lies in a packed block.
func (p *program) Placed(i int) (offset, n tensor.Bytes) {
	for k := range i + 1 {
		offset = (offset + n + packAlign - 1) / packAlign * packAlign
		n = p.size(k)
	}
	return offset, n
}

// Packing implements engine.RowPlacer.
func (p *program) Packing(i int) engine.Packing {
	shape, size := p.segment.Weights[i].Shape, p.size(i)
	if role := p.roles[i]; role != "" {
		l := linear.LayoutOf(role, shape)
		return engine.Packing{Form: string(role), TileRows: l.TileRows, Sections: []engine.Section{
			{Bytes: l.CodeBytes}, {Offset: l.ScalesAt, Bytes: l.ScaleBytes}, {Offset: l.ScalarsAt, Bytes: size - l.ScalarsAt, IsShared: true},
		}}
	}
	if p.codes[i] > 0 {
		scales := tensor.Bytes(4 * shape[0])
		return engine.Packing{Form: "codes", TileRows: 8, Sections: []engine.Section{{Bytes: size - scales}, {Offset: size - scales, Bytes: scales}}}
	}
	return engine.Packing{Form: "rows", TileRows: 1, Sections: []engine.Section{{Bytes: size}}}
}

// size is the bytes of a packed weight, as the worker has it.
func (p *program) size(i int) tensor.Bytes {
	shape := p.segment.Weights[i].Shape
	if p.roles[i] != "" {
		return linear.PackedBytes(p.roles[i], shape)
	}
	if p.codes[i] > 0 { // int8 codes, rows padded to a multiple of 8, and a scale for each
		return tensor.Bytes((shape[0]+7)/8*8*shape[1] + 4*shape[0])
	}
	n, _ := shape.Bytes(p.segment.WeightDType(i)) // the worker has compiled it
	return n
}

// The slowest that a worker is believed to be at work.
const (
	slowestFLOPS = 1e9  // a second
	slowestBytes = 10e6 // a second
	leastBudget  = time.Minute
	maxBudget    = 365 * 24 * time.Hour
)

func budgetOf(n tensor.Bytes) time.Duration {
	return leastBudget + time.Duration(float64(n)/slowestBytes*float64(time.Second))
}

func workBudget(flops float64) time.Duration {
	return time.Duration(min(flops/slowestFLOPS, maxBudget.Seconds()) * float64(time.Second))
}

// The segment's JSON: everything resolved, as worker/program.py reads it.
type wireValue struct {
	Shape   []int64  `json:"s"`
	DType   string   `json:"d"`
	Place   [3]int64 `json:"p"` // space, index, offset in bytes
	Strides []int64  `json:"t"`
}

type wireStep struct {
	Op      string      `json:"op"`
	In      []int32     `json:"in"`
	Out     []int32     `json:"out"`
	Weights []int32     `json:"w"`
	Attrs   graph.Attrs `json:"a"`
	View    bool        `json:"view"`
	InPlace []bool      `json:"inplace"`
	Int8    int         `json:"int8,omitempty"`
}

type wireSegment struct {
	Compute   string         `json:"compute"`
	Values    []wireValue    `json:"values"`
	Inputs    []int32        `json:"inputs"`
	Constants []int32        `json:"constants"`
	Outputs   []int32        `json:"outputs"`
	Weights   [][]int64      `json:"weights"`
	DTypes    []string       `json:"dtypes"` // by weight
	Codes     []int          `json:"codes"`  // by weight
	Roles     []kernels.Role `json:"roles"`  // by weight
	Steps     []wireStep     `json:"steps"`
	Arena     int64          `json:"arena"`
	Kept      bool           `json:"kept"`
	Kernels   string         `json:"kernels"`
	Recorded  *wireRecorded  `json:"recorded,omitempty"` // instead of the values and steps
}

func numbers[T ~int32](in []T) []int32 {
	out := make([]int32, len(in))
	for i, x := range in {
		out[i] = int32(x)
	}
	return out
}

func toWire(s *graph.Segment) wireSegment {
	w := wireSegment{
		Compute: s.Compute.String(), Inputs: numbers(s.Inputs), Constants: numbers(s.Constants), Outputs: numbers(s.Outputs),
		Arena: int64(s.Arena), Kept: s.RetainsValues, Kernels: s.Kernels, Weights: [][]int64{}, DTypes: []string{},
		Codes: s.Int8Weights(), Roles: linear.Roles(s), Steps: []wireStep{},
	}
	for i, x := range s.Weights {
		w.Weights = append(w.Weights, append([]int64{}, x.Shape...))
		w.DTypes = append(w.DTypes, s.WeightDType(i).String())
	}
	if w.Recorded = recordedToWire(s); w.Recorded != nil {
		return w
	}
	for _, v := range s.Values {
		w.Values = append(w.Values, wireValue{
			Shape: slices.Concat([]int64{}, v.Shape), DType: v.DType.String(), Strides: slices.Concat([]int64{}, v.Place.Strides),
			Place: [3]int64{int64(v.Place.Space), int64(v.Place.Index), int64(v.Place.Offset)},
		})
	}
	steps := fuseNorms(s)
	for i := range steps {
		st := &steps[i]
		if st.Skipped {
			continue
		}
		w.Steps = append(w.Steps, wireStep{
			Op: string(st.Op), In: numbers(st.In), Out: numbers(st.Out), Weights: numbers(st.Weights),
			Attrs: st.Attrs, View: st.View, InPlace: st.InPlace, Int8: st.Int8,
		})
	}
	return w
}

// Compile lets the worker write the segment's program.
func (s *session) Compile(ctx context.Context, seg *graph.Segment) (engine.Program, error) {
	if s.device.Class(seg.Compute) == "" {
		return nil, fmt.Errorf("segment %s: %s does not compute in %v; it has %v", seg.Name, s.device.ID, seg.Compute, s.device.DTypes)
	}
	if err := cmp.Or(s.usable(), checkRecorded(seg)); err != nil {
		return nil, err
	}
	s.mu.Lock()
	s.programs++
	p := &program{session: s, id: s.programs, segment: seg, codes: seg.Int8Weights(), roles: linear.Roles(seg)}
	s.mu.Unlock()
	s.compiling.Add(1)
	defer s.compiling.Add(-1)
	a, err := s.worker.ask(ctx, map[string]any{"op": "compile", "s": s.id, "p": p.id, "segment": toWire(seg)}, nil)
	if err != nil {
		p.Release() // The worker completes a compilation that ctx has cancelled.
		return nil, fmt.Errorf("segment %s: %w", seg.Name, err)
	}
	p.temp, p.packed = tensor.Bytes(a.Temp), tensor.Bytes(a.Packed)
	p.prepareBytes, p.prepareBudget = tensor.Bytes(a.PrepareBytes), workBudget(a.PrepareFLOPs)
	flops := max(float64(seg.Cost.LinearFLOPs+seg.Cost.AttentionFLOPs), a.FLOPs)
	p.budget = budgetOf(tensor.Bytes(seg.Cost.MovedBytes)) + workBudget(flops)
	return p, nil
}

// Release frees the program in the worker. Work that uses the program must have passed.
func (p *program) Release() {
	if s := p.session; s.usable() == nil {
		_ = s.worker.send(map[string]any{"op": "release", "s": s.id, "p": p.id}, nil) // A lost worker has freed it.
	}
}

func (s *session) own(ep engine.Program, what string) (*program, error) {
	p, ok := ep.(*program)
	if !ok || p.session != s {
		return nil, fmt.Errorf("%s: the program was compiled by another session", what)
	}
	return p, nil
}

// Copy moves bytes between buffers of any sessions of the engine on the compute queue.
func (s *session) Copy(dst engine.Buffer, dstOffset tensor.Bytes, src engine.Buffer, srcOffset, n tensor.Bytes, after ...engine.Event) engine.Event {
	return s.move(computing, dst, dstOffset, src, srcOffset, n, after)
}

// Fetch moves bytes between buffers of any sessions of the engine on the copy
// queue.
func (s *session) Fetch(dst engine.Buffer, dstOffset tensor.Bytes, src engine.Buffer, srcOffset, n tensor.Bytes, after ...engine.Event) engine.Event {
	return s.move(copying, dst, dstOffset, src, srcOffset, n, after)
}

func (s *session) move(queue int, dst engine.Buffer, dstOffset tensor.Bytes, src engine.Buffer, srcOffset, n tensor.Bytes, after []engine.Event) engine.Event {
	to, from := span{dst, dstOffset}, span{src, srcOffset}
	if n > 0 && (s.reachedBy(dst) != s || s.reachedBy(src) != s) {
		return s.relayCopy(queue, to, from, n, after)
	}
	return s.issue(queue, after, func() (order, error) { return s.copyOrder(to, from, n) })
}

func (s *session) copyOrder(dst, src span, n tensor.Bytes) (order, error) {
	if n == 0 && (s.reachedBy(dst.buffer) != s || s.reachedBy(src.buffer) != s) {
		return nothing(), nil
	}
	to, err := s.window(dst.buffer, dst.offset, n, "copy to")
	if err != nil {
		return order{}, err
	}
	from, err := s.window(src.buffer, src.offset, n, "copy from")
	if err != nil || n == 0 {
		return nothing(), err
	}
	return order{fields: map[string]any{"op": "copy", "d": to, "f": from, "n": int64(n)}, budget: budgetOf(n), what: "a copy"}, nil
}

// Run executes the program once.
func (s *session) Run(ep engine.Program, weights engine.Buffer, weightsOffset tensor.Bytes, scratch engine.Buffer, bindings []engine.Binding, after ...engine.Event) engine.Event {
	return s.issue(computing, after, func() (order, error) {
		p, err := s.own(ep, "run")
		if err != nil {
			return order{}, err
		}
		fields, err := p.bind(weights, weightsOffset, scratch, bindings)
		if err != nil {
			return order{}, fmt.Errorf("run segment %s: %w", p.segment.Name, err)
		}
		return order{fields: fields, budget: p.budget, what: "segment " + p.segment.Name}, nil
	})
}

func (p *program) bind(weights engine.Buffer, at tensor.Bytes, scratch engine.Buffer, bindings []engine.Binding) (map[string]any, error) {
	s := p.session
	var w, t [2]int64
	var err error
	if p.packed > 0 {
		if w, err = s.window(weights, at, p.packed, "weights"); err != nil {
			return nil, err
		}
		if at%graph.Align != 0 {
			return nil, fmt.Errorf("weights at %d, no multiple of %d", int64(at), int64(graph.Align))
		}
	}
	if p.Scratch() > 0 {
		if t, err = s.window(scratch, 0, graph.Aligned(p.segment.Arena), "scratch"); err != nil {
			return nil, err
		}
	}
	var bound [][2]int64
	for _, ids := range [][]graph.ValueID{p.segment.Inputs, p.segment.Constants, p.segment.Outputs} {
		for _, id := range ids {
			v := &p.segment.Values[id]
			i := slices.IndexFunc(bindings, func(b engine.Binding) bool { return b.Name == v.Name })
			if i < 0 {
				return nil, fmt.Errorf("%s is not bound", v.Name)
			}
			b, err := s.window(bindings[i].Buffer, bindings[i].Offset, v.Bytes, v.Name)
			if err != nil {
				return nil, err
			}
			if size := int64(v.DType.Size()); b[1]%size != 0 {
				return nil, fmt.Errorf("%s at %d, no multiple of %d", v.Name, b[1], size)
			}
			bound = append(bound, b)
		}
	}
	if bound == nil {
		bound = [][2]int64{}
	}
	return map[string]any{"op": "run", "p": p.id, "w": w, "t": t[0], "b": bound}, nil
}

// What PyTorch takes of the device while it expands stored weights, in pieces.
const (
	expandBytes    = 24 // an element
	expandElements = 4 << 20
	expandOnCPU    = 256 << 10
)

// Pack lays one block's weights out. Stored dtypes are expanded exactly, on the
// device, or rounded once where the compute dtype is narrower.
func (s *session) Pack(ep engine.Program, dst engine.Buffer, dstOffset tensor.Bytes, src engine.Buffer, weights []engine.Weight, after ...engine.Event) engine.Event {
	return s.issue(copying, after, func() (order, error) {
		p, err := s.own(ep, "pack")
		if err != nil {
			return order{}, err
		}
		fields, n, err := p.pack(dst, dstOffset, src, weights)
		if err != nil {
			return order{}, err
		}
		return order{fields: fields, budget: budgetOf(n) + p.prepareBudget, what: "the weights of segment " + p.segment.Name}, nil
	})
}

func (p *program) pack(dst engine.Buffer, dstOffset tensor.Bytes, src engine.Buffer, weights []engine.Weight) (fields map[string]any, moved tensor.Bytes, err error) {
	s, seg := p.session, p.segment
	to, err := s.window(dst, dstOffset, p.packed, "packed weights")
	if err != nil {
		return nil, 0, err
	}
	if len(weights) != len(seg.Weights) {
		return nil, 0, fmt.Errorf("segment %s takes %d weights, %d given", seg.Name, len(seg.Weights), len(weights))
	}
	var from [2]int64
	need := p.prepareBytes
	stored := [][4]any{}
	for i := range weights {
		in := &weights[i]
		if in.Kept {
			stored = append(stored, [4]any{})
			continue
		}
		size, err := p.stored(i, in)
		if err == nil {
			from, err = s.window(src, in.Offset, size, "stored weight")
		}
		if err != nil {
			return nil, 0, fmt.Errorf("segment %s: weight %s: %w", seg.Name, in.Name, err)
		}
		moved += size
		stored = append(stored, [4]any{in.DType.String(), int64(in.Offset), float64(cmp.Or(in.Scale, 1)), float64(cmp.Or(in.InputScale, 1))})
		need = max(need, s.expansionOf(in, size, seg.WeightDType(i), src.Host() != nil && !s.device.Unified))
	}
	if len(weights) == 0 {
		return map[string]any{"op": "nothing"}, 0, nil
	}
	if err := s.need(need); err != nil {
		return nil, 0, err
	}
	return map[string]any{"op": "pack", "p": p.id, "d": to, "f": from[0], "w": stored}, moved, nil
}

// Expansion is what the session takes of the device to pack weights like these,
// beside buffers.
func (p *program) Expansion(weights []engine.Weight) tensor.Bytes {
	n := p.prepareBytes
	for i := range weights {
		if size, err := p.stored(i, &weights[i]); err == nil {
			n = max(n, p.session.expansionOf(&weights[i], size, p.segment.WeightDType(i), !p.session.device.Unified))
		}
	}
	return n
}

// stored checks weight i as it is stored and gives its size.
func (p *program) stored(i int, in *engine.Weight) (tensor.Bytes, error) {
	if want := p.segment.Weights[i].Shape; !in.Shape.Equal(want) {
		return 0, fmt.Errorf("shape %v, the program takes %v", in.Shape, want)
	}
	if want := p.segment.WeightDType(i); !recording.IsConvertedTo(want) {
		if in.DType != want || cmp.Or(in.Scale, 1) != 1 {
			return 0, fmt.Errorf("stored as %v with the scale %g, but the program takes plain %v", in.DType, cmp.Or(in.Scale, 1), want)
		}
	} else if !in.DType.Float() {
		return 0, fmt.Errorf("stored as %v, which is no type of weights", in.DType)
	}
	if group, _ := in.DType.Int8(); p.codes[i] > 0 && (group != p.codes[i] || in.Scale != 0 && in.Scale != 1) {
		return 0, fmt.Errorf("stored as %v, the program takes int8 codes rotated in groups of %d", in.DType, p.codes[i])
	}
	if role := p.roles[i]; role != "" {
		if (linear.Weight{DType: in.DType, Product: quantised.InCodes}).Role(in.Shape[1]) != role {
			return 0, fmt.Errorf("stored as %v, but the program takes %s codes", in.DType, role)
		}
		if role == kernels.NVFP4 && in.InputScale == 0 {
			return 0, errors.New("it has no input scale, which the nvfp4 kernel needs")
		}
	}
	return in.Shape.Bytes(in.DType)
}

// expansionOf is what the device needs beside buffers for one weight: the bytes
// as stored where they come from the host, and the pieces' values.
func (s *session) expansionOf(in *engine.Weight, size tensor.Bytes, compute tensor.DType, staged bool) tensor.Bytes {
	plain := in.DType == tensor.F32 || in.DType == tensor.BF16 || in.DType == tensor.F16 || in.DType == tensor.F64
	scaled := in.Scale != 0 && in.Scale != 1
	if !scaled && in.DType == compute {
		return 0
	}
	var n tensor.Bytes
	if staged {
		n = size
	}
	if plain && !scaled {
		return n
	}
	most := int64(expandElements)
	if s.device.Unified {
		most = expandOnCPU
	}
	elements, _ := in.Shape.Elements() // its size was found
	return n + tensor.Bytes(expandBytes*min(elements, most))
}
