// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
)

// layerCase is one linear layer with a bias, on made-up data. A smaller case computes the first rows
// and features of a larger one.
type layerCase struct {
	stored, compute         tensor.DType
	rows, features, columns int64
	kernels                 string
	inBlock                 bool // a step follows, so the layer's result is no output of the segment
}

func (c layerCase) segment(t *testing.T) *graph.Segment {
	t.Helper()
	value := func(name string, width int64) graph.Value {
		return graph.Value{Name: name, Kind: graph.Compute, Shape: []graph.Expr{graph.Int(1), graph.Int(c.rows), graph.Int(width)}}
	}
	g := &graph.Graph{
		Values: []graph.Value{value("x", c.columns), value("y", c.features)}, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
		Weights: []graph.Weight{{Name: "w", Shape: tensor.Shape{c.features, c.columns}}, {Name: "b", Shape: tensor.Shape{c.features}}},
		Nodes:   []graph.Node{{Op: graph.OpLinear, In: []graph.ValueID{0}, Out: []graph.ValueID{1}, Weights: []graph.WeightID{0, 1}}},
	}
	if c.inBlock {
		g.Values, g.Outputs = append(g.Values, value("z", c.features)), []graph.ValueID{2}
		g.Nodes = append(g.Nodes, graph.Node{Op: graph.OpSiLU, In: []graph.ValueID{1}, Out: []graph.ValueID{2}})
	}
	s, err := graph.SpecialiseGraph("layer", g, nil, c.compute)
	if err != nil {
		t.Fatal(err)
	}
	set, err := kernels.Parse(c.kernels)
	if err != nil {
		t.Fatal(err)
	}
	return linear.Choice{Kernels: set}.Segment(s, func(graph.WeightID) linear.Weight { return linear.SampleOf(c.stored, 1, c.columns).Weight })
}

// normal returns n normally distributed numbers in a dtype.
func normal(t *testing.T, n int64, d tensor.DType) []byte {
	t.Helper()
	random, values := rand.New(rand.NewPCG(1, 2)), make([]float32, n)
	for i := range values {
		values[i] = float32(random.NormFloat64())
	}
	raw := make([]byte, d.RowBytes(n))
	if err := tensor.PutFloats(raw, values, d); err != nil {
		t.Fatal(err)
	}
	return raw
}

// run returns the output and the compiled program.
func (c layerCase) run(t *testing.T, s engine.Session) ([]byte, engine.Program) {
	t.Helper()
	seg := c.segment(t)
	p, err := s.Compile(t.Context(), seg)
	if err != nil {
		t.Fatal(err)
	}
	var all []engine.Buffer
	defer func() {
		for _, b := range all {
			b.Free()
		}
	}()
	buffer := func(n tensor.Bytes, content []byte) engine.Buffer {
		b, err := s.HostBuffer(max(n, tensor.Bytes(len(content)), graph.Align))
		if err != nil {
			t.Fatal(err)
		}
		copy(b.Host(), bytes.Repeat([]byte{0xff}, int(n))) // NaN in every format, to reveal missing padding
		copy(b.Host(), content)
		all = append(all, b)
		return b
	}
	m, bias := linear.SampleOf(c.stored, c.features, c.columns), normal(t, 1024, tensor.F32)
	weights := []engine.Weight{
		{Name: "w", DType: m.DType, Shape: seg.Weights[0].Shape, Offset: tensor.Bytes(len(bias)), Scale: m.Scale, InputScale: m.InputScale},
		{Name: "b", DType: tensor.F32, Shape: seg.Weights[1].Shape},
	}
	out := &seg.Values[seg.Outputs[0]]
	packed, y := buffer(p.PackedBytes(), nil), buffer(out.Bytes, nil)
	bindings := []engine.Binding{{Name: "x", Buffer: buffer(0, normal(t, c.rows*c.columns, c.compute))}, {Name: out.Name, Buffer: y}}
	e := s.Pack(p, packed, 0, buffer(0, append(bias, m.Bytes...)), weights)
	if err := s.Wait(t.Context(), s.Run(p, packed, 0, buffer(p.Scratch(), nil), bindings, e)); err != nil {
		t.Fatalf("%+v: %v", c, err)
	}
	return bytes.Clone(y.Host()[:out.Bytes]), p
}

// relativeError returns |got-want| / |want|.
func relativeError(t *testing.T, got, want []byte, d tensor.DType) float64 {
	t.Helper()
	a, b := make([]float32, len(got)/d.Size()), make([]float32, len(want)/d.Size())
	if tensor.ToF32(a, got, d) != nil || tensor.ToF32(b, want, d) != nil {
		t.Fatal("cannot decode the outputs")
	}
	var difference, norm float64
	for i := range a {
		difference, norm = difference+math.Pow(float64(a[i]-b[i]), 2), norm+math.Pow(float64(b[i]), 2)
	}
	return math.Sqrt(difference / norm)
}

func TestLinearKernels(t *testing.T) {
	e := torchtest.NewProducts(t, torch.Config{Threads: 2})
	s := open(t, e.Engine)
	for stored, tolerance := range map[tensor.DType]float64{
		tensor.I8H256: 0.015, tensor.I8H16: 0.015, tensor.I8B64: 0.015, tensor.F8E4M3: 0.03, tensor.F8MX32: 0.03, tensor.F4NV64: 0.1,
	} {
		for _, compute := range []tensor.DType{tensor.F32, tensor.BF16, tensor.F16} {
			t.Run(fmt.Sprint(stored, " in ", compute), func(t *testing.T) {
				checkLayer(t, e, s, layerCase{stored, compute, 70, 160, 512, torchtest.LinearKernels, false}, tolerance)
			})
		}
	}
	t.Run("operations of an int8 layer", func(t *testing.T) { checkInt8Operations(t, e, s) })
	t.Run("faulty libraries", func(t *testing.T) { checkFaultyLibraries(t, e, s) })
	t.Run("recorded segments", func(t *testing.T) { checkRecordedSegments(t, e) })
}

// checkLayer checks a kernel's error, its memory, and that parts of its rows and features are bit-identical.
func checkLayer(t *testing.T, e *torchtest.Products, s engine.Session, c layerCase, tolerance float64) {
	reference := c
	reference.kernels = ""
	want, _ := reference.run(t, s)
	e.Set(t, torchtest.ProductSettings{Count: true})
	defer e.Set(t, torchtest.ProductSettings{})
	var whole []byte
	for _, size := range [][2]int64{{c.rows, c.features}, {1, c.features}, {2, 64}, {37, 41}} {
		part := c
		part.rows, part.features = size[0], size[1]
		got, p := part.run(t, s)
		if peak, planned := e.Counts(t).Peak, int64(p.Scratch()-p.Segment().Arena); peak > planned {
			t.Errorf("%v: the run allocated %d bytes, and %d are accounted", size, peak, planned)
		}
		packed := linear.PackedBytes(linear.Roles(p.Segment())[0], p.Segment().Weights[0].Shape)
		if aligned := func(n tensor.Bytes) tensor.Bytes { return (n + 255) &^ 255 }; p.PackedBytes() != aligned(packed)+aligned(tensor.Bytes(c.compute.RowBytes(part.features))) {
			t.Errorf("%v: the worker packs %d bytes, and the planner expects a matrix of %d", size, p.PackedBytes(), packed)
		}
		if whole == nil {
			whole = got
		}
		for row := range part.rows {
			width := c.compute.RowBytes(part.features)
			if !bytes.Equal(got[row*width:][:width], whole[row*c.compute.RowBytes(c.features):][:width]) {
				t.Fatalf("row %d of a part of %v differs from the whole", row, size)
			}
		}
	}
	if off := relativeError(t, whole, want, c.compute); !(off > 1e-4 && off < tolerance) {
		t.Errorf("the error against the dequantised layer is %g, want 1e-4 to %g", off, tolerance)
	}
}

// checkInt8Operations bounds the work that the worker adds to comfy-kitchen's call. The layer has the
// proportions of 4096 tokens at a width of 6144.
func checkInt8Operations(t *testing.T, e *torchtest.Products, s engine.Session) {
	const rows, width = 512, 768
	// The CUDA back end launches two kernels. One reads the input and writes its codes. The other one
	// reads these and the weight, and writes the result.
	const fusedOps, fusedBytes = 2, rows*width*(2+1+1+2) + width*width
	e.Set(t, torchtest.ProductSettings{Count: true})
	defer e.Set(t, torchtest.ProductSettings{})
	for _, inBlock := range []bool{true, false} {
		layerCase{tensor.I8H256, tensor.BF16, rows, width, width, "int8=kitchen", inBlock}.run(t, s)
		c := e.Counts(t)
		if inBlock { // the activation
			c.OpsOutside, c.BytesOutside = c.OpsOutside-1, c.BytesOutside-2*2*rows*width
		}
		ops := c.Calls*fusedOps + c.OpsOutside
		counted, fused := 1+float64(c.BytesOutside)/float64(c.BytesInside), 1+float64(c.BytesOutside)/fusedBytes
		t.Logf("inside a block %t: %d operations, %.3f times the bytes of the eager call (%d operations), %.3f times those of the fused one",
			inBlock, ops, counted, c.OpsInside, fused)
		if c.Calls != 1 || ops > 6 || counted > 1.5 || inBlock && fused > 1.5 {
			t.Errorf("want one call, at most 6 operations and 1.5 times the bytes; counted %+v", c)
		}
	}
}

func checkFaultyLibraries(t *testing.T, e *torchtest.Products, s engine.Session) {
	defer e.Set(t, torchtest.ProductSettings{})
	for _, c := range []struct{ fault, kernels, want string }{
		{"missing", "int8=kitchen", "let distorch use ComfyUI's Python"},
		{"old", "int8=kitchen", "comfy-kitchen 0.2.8 is older than 0.2.31; update ComfyUI"},
		{"renamed parameter", "int8=kitchen", "has no parameter convrot; update distorch"},
		{"no back end", "int8=kitchen", "has no int8_linear in its cuda back end"},
		{"falls back", "int8=kitchen", "falls back to its eager back end for int8_linear"},
		{"CUDA 12", "int8=kitchen", "need a PyTorch for CUDA 13, and this one is for CUDA 12.8"},
		{"Ampere", "fp8=torch", "this GPU cannot multiply in fp8, which needs an RTX 40 or later"},
		{"Ampere", "nvfp4=kitchen", "this GPU cannot multiply in nvfp4, which needs an RTX 50 or later"},
		{"no tiled products", "mxfp8=kitchen", "PyTorch cannot multiply in mxfp8 on cpu"},
		{"no tiled products", "nvfp4=kitchen", "PyTorch cannot multiply in nvfp4 on cpu"},
	} {
		e.Set(t, torchtest.ProductSettings{Fault: c.fault})
		_, err := s.Compile(t.Context(), layerCase{tensor.I8H256, tensor.BF16, 8, 32, 256, c.kernels, false}.segment(t))
		if err == nil || !strings.Contains(err.Error(), c.want) || strings.Contains(err.Error(), "UnavailableError") {
			t.Errorf("%s: got %v, want an error with %q and without Python's exception type", c.fault, err, c.want)
		}
	}
	e.Set(t, torchtest.ProductSettings{Fault: "missing"})
	c := layerCase{tensor.F8E4M3, tensor.BF16, 8, 32, 256, "fp8=torch", false}
	got, _ := c.run(t, s)
	c.kernels = ""
	if want, _ := c.run(t, s); !(relativeError(t, got, want, c.compute) < 0.04) {
		t.Error("fp8 without comfy-kitchen is too far from the dequantised layer")
	}
}
