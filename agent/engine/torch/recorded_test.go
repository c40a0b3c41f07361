// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

func TestPackHasTheSameOperations(t *testing.T) {
	ours, err := os.ReadFile("worker/operations.txt")
	if err != nil {
		t.Fatal(err)
	}
	if theirs, err := os.ReadFile("../../../comfyui/split_model/recording/operations.txt"); err != nil || !bytes.Equal(ours, theirs) {
		t.Errorf("comfyui/split_model/recording/operations.txt is no copy of the worker's list: %v", err)
	}
}

// TestRecordedChecks runs the tests of the worker's checks, among them a seeded mutation test.
func TestRecordedChecks(t *testing.T) {
	if out, err := exec.CommandContext(t.Context(), torchtest.Python(t), "-I", "-B", "testdata/check_recorded.py").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
}

// checksWithoutCompiler derives the results of a norm, and ends the worker if that imports PyTorch's compiler.
const checksWithoutCompiler = `
import sys, calls, torch, worker
calls.derive(lambda x: torch.native_layer_norm(x[0], [8], None, None, 1e-5), [calls.layout_of(torch.empty(4, 8))])
assert "torch._dynamo" not in sys.modules, "the check has imported the compiler"
main = worker.main
`

func TestChecksDoNotImportTheCompiler(t *testing.T) {
	e := torchtest.Engine(t, torch.Config{Threads: 1, More: []torch.Module{{Name: "check", Text: checksWithoutCompiler}}})
	if _, err := e.Devices(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// layoutJSON returns the layout of a contiguous tensor.
func layoutJSON(dtype string, shape ...int64) string {
	strides := make([]int64, len(shape))
	for i := range shape {
		strides[i], _ = tensor.Shape(shape[i+1:]).Elements()
	}
	return strings.ReplaceAll(fmt.Sprintf("[%q %v %v 0]", dtype, shape, strides), " ", ",")
}

// oneCall returns a piece that calls an operation with some weights and inputs. order lists its
// operands by value, and layouts has the layout of each value.
func oneCall(op string, weights []int, order []int, layouts ...string) []byte {
	var args, inputs []string
	for _, value := range order {
		args = append(args, `{"tensor":`+layouts[value]+"}")
	}
	result := len(layouts) - 1
	for _, l := range layouts[len(weights):result] {
		inputs = append(inputs, "[0,0,"+l+"]")
	}
	list := func(numbers []int) string { return strings.ReplaceAll(fmt.Sprint(numbers), " ", ",") }
	return fmt.Appendf(nil, `{"calls":[{"op":%q,"args":[%s],"kwargs":{},"results":[[%s,null]],"writes":[]}],"weights":%s,"inputs":[%s],"ops":[%s],"outputs":[[%d,0]]}`,
		op, strings.Join(args, ","), layouts[result], list(weights), strings.Join(inputs, ","), list(append([]int{0}, order...)), result)
}

func recordedSegment(r *graph.Recorded, compute tensor.DType, in, out tensor.Bytes, shapes ...tensor.Shape) *graph.Segment {
	s := &graph.Segment{
		Name: "block", Compute: compute, Arena: tensor.MiB, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
		Values: []graph.Tensor{{Name: "x", DType: tensor.F32, Bytes: in}, {Name: "y", DType: tensor.F32, Bytes: out}},
		Steps:  []graph.Step{{Node: graph.Node{Op: graph.OpRecorded, Recorded: r}}},
	}
	for i, shape := range shapes {
		s.Weights = append(s.Weights, graph.Weight{Name: fmt.Sprint("w", i), Shape: shape})
	}
	return s
}

// recordedRig has the buffers of a recorded segment.
type recordedRig struct {
	t               *testing.T
	session         engine.Session
	program         engine.Program
	packed, scratch engine.Buffer
}

func newRecordedRig(t *testing.T, s engine.Session, seg *graph.Segment) *recordedRig {
	t.Helper()
	p, err := s.Compile(t.Context(), seg)
	if err != nil {
		t.Fatal(err)
	}
	return &recordedRig{t, s, p, ownBuffer(t, s.Buffer, p.PackedBytes(), nil), ownBuffer(t, s.Buffer, p.Scratch(), nil)}
}

func ownBuffer(t *testing.T, take func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes, content []byte) engine.Buffer {
	t.Helper()
	b, err := take(max(n, tensor.Bytes(len(content))))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(b.Free)
	copy(b.Host(), content)
	return b
}

func (r *recordedRig) pack(stored []byte, weights ...engine.Weight) {
	r.t.Helper()
	from := ownBuffer(r.t, r.session.HostBuffer, 0, stored)
	if err := r.session.Wait(r.t.Context(), r.session.Pack(r.program, r.packed, 0, from, weights)); err != nil {
		r.t.Fatal(err)
	}
}

func (r *recordedRig) run(input []byte) ([]byte, error) {
	s := r.session
	y := ownBuffer(r.t, s.HostBuffer, r.program.Segment().Values[1].Bytes, nil)
	bindings := []engine.Binding{{Name: "x", Buffer: ownBuffer(r.t, s.HostBuffer, 0, input)}, {Name: "y", Buffer: y}}
	err := s.Wait(r.t.Context(), s.Run(r.program, r.packed, 0, r.scratch, bindings))
	return bytes.Clone(y.Host()), err
}

// weight returns the packed bytes of a weight.
func (r *recordedRig) weight(i int) []byte {
	r.t.Helper()
	at, n := r.program.(engine.Placer).Placed(i)
	to := ownBuffer(r.t, r.session.HostBuffer, n, nil)
	if err := r.session.Wait(r.t.Context(), r.session.Copy(to, 0, r.packed, at, n)); err != nil {
		r.t.Fatal(err)
	}
	return to.Host()
}

// filled returns n equal numbers.
func filled(t *testing.T, value float32, n int, d tensor.DType) []byte {
	t.Helper()
	raw := make([]byte, n*d.Size())
	if err := tensor.PutFloats(raw, slices.Repeat([]float32{value}, n), d); err != nil {
		t.Fatal(err)
	}
	return raw
}

// lookUp returns a segment that looks one int64 index up in a table with 4 rows of 16 floats.
func lookUp(op string) *graph.Segment {
	piece := oneCall(op, []int{0}, []int{0, 1}, layoutJSON("float32", 4, 16), layoutJSON("int64", 1), layoutJSON("float32", 1, 16))
	return recordedSegment(&graph.Recorded{Weights: []graph.RecordedWeight{{DType: tensor.F32}}, Piece: piece}, tensor.BF16, 8, 64, tensor.Shape{4, 16})
}

// checkRecordedSegments is a part of TestLinearKernels, whose worker it shares.
func checkRecordedSegments(t *testing.T, e *torchtest.Products) {
	for _, id := range []engine.DeviceID{cpu, torchtest.StreamsDevice} {
		s := openDevice(t, e.Engine, id)
		if v := s.Device().RecordingVersion; v != recording.Version {
			t.Errorf("%s computes graphs of version %d", id, v)
		}
		t.Run("refusals on "+string(id), func(t *testing.T) { testRefusals(t, s) })
		t.Run("packing on "+string(id), func(t *testing.T) { testRecordedPacking(t, s) })
	}
	s := open(t, e.Engine)
	t.Run("common int8 rule", func(t *testing.T) {
		compareRecordedLayer(t, withInt8{s}, layerCase{stored: tensor.I8H256, compute: tensor.BF16, rows: 5, features: 40, columns: 256})
	})
	for _, stored := range []tensor.DType{tensor.I8H256, tensor.F8E4M3, tensor.F8MX32, tensor.F4NV64} {
		t.Run("kernel for "+stored.String(), func(t *testing.T) {
			compareRecordedLayer(t, s, layerCase{stored: stored, compute: tensor.BF16, rows: 5, features: 40, columns: 256, kernels: torchtest.LinearKernels})
		})
	}
}

// withInt8 is a session that multiplies every linear layer by the common rule for I8_H256 codes.
type withInt8 struct{ engine.Session }

func (s withInt8) Compile(ctx context.Context, seg *graph.Segment) (engine.Program, error) {
	codes := func(graph.WeightID) linear.Weight { return linear.Weight{DType: tensor.I8H256} }
	return s.Session.Compile(ctx, linear.Choice{Int8: true}.Segment(seg, codes))
}

func testRefusals(t *testing.T, s engine.Session) {
	if _, err := s.Compile(t.Context(), lookUp("rand_like.default")); !errors.Is(err, engine.ErrRefused) || !strings.Contains(err.Error(), "rand_like.default") {
		t.Errorf("an operation that is not allowed: %v", err)
	}
	for _, piece := range [][]byte{[]byte(`{"calls":[`), bytes.Repeat([]byte{' '}, 100<<20)} {
		seg := lookUp("embedding.default")
		seg.Recorded().Piece = piece
		if _, err := s.Compile(t.Context(), seg); !errors.Is(err, engine.ErrRefused) {
			t.Errorf("%d bytes of invalid JSON: %v", len(piece), err)
		}
	}
	r := newRecordedRig(t, s, lookUp("embedding.default"))
	table := normal(t, 64, tensor.F32)
	r.pack(table, engine.Weight{DType: tensor.F32, Shape: tensor.Shape{4, 16}})
	if _, err := r.run([]byte{4, 7: 0}); !errors.Is(err, engine.ErrRefused) || !strings.Contains(err.Error(), "'embedding.default': an index is outside the range from 0 to 3") {
		t.Errorf("an index out of range: %v", err)
	}
	if got, err := r.run([]byte{3, 7: 0}); err != nil || !bytes.Equal(got, table[192:]) {
		t.Errorf("the forward after a refusal: %v, %v", got, err)
	}
	r.program.(interface{ Release() }).Release()
	// Release does not wait. The worker handles it in order with compilations, but not with forwards.
	if _, err := s.Compile(t.Context(), lookUp("embedding.default")); err != nil {
		t.Fatal(err)
	}
	if _, err := r.run([]byte{3, 7: 0}); err == nil {
		t.Error("the worker has kept a released program")
	}
}

// Each weight has its own dtype, and a preparation runs once for each time that its weight is packed.
func testRecordedPacking(t *testing.T, s engine.Session) {
	shape, vector := tensor.Shape{128}, layoutJSON("float16", 128)
	r := newRecordedRig(t, s, recordedSegment(&graph.Recorded{
		Weights: []graph.RecordedWeight{{DType: tensor.F16}, {DType: tensor.BF16}, {DType: tensor.F16}, {DType: tensor.F32}},
		Prepare: []graph.Preparation{{Weight: 0, Piece: oneCall("add.Tensor", []int{0, 2}, []int{0, 1}, vector, vector, vector)}},
	}, tensor.BF16, 64, 64, shape, shape, shape, shape))
	var stored []byte
	var weights []engine.Weight
	for i := range 4 {
		weights = append(weights, engine.Weight{DType: tensor.F16, Shape: shape, Offset: tensor.Bytes(len(stored))})
		stored = append(stored, filled(t, float32(i+1), 128, tensor.F16)...)
	}
	if n := r.program.(interface {
		Expansion(weights []engine.Weight) tensor.Bytes
	}).Expansion(weights); n < 512 {
		t.Errorf("packing takes %v, which does not cover the preparation", n)
	}
	for _, kept := range []int{-1, 0, 1, 2} {
		for i := range weights {
			weights[i].Kept = i == kept
		}
		r.pack(stored, weights...)
		for i, want := range []float32{1 + 3, 2, 3, 4} {
			if !bytes.Equal(r.weight(i), filled(t, want, 128, r.program.Segment().WeightDType(i))) {
				t.Errorf("with weight %d kept, weight %d is not %v", kept, i, want)
			}
		}
	}
}

// compareRecordedLayer checks that a recorded linear layer has the output and the packed size of a
// hand-written one.
func compareRecordedLayer(t *testing.T, s engine.Session, c layerCase) *recordedRig {
	t.Helper()
	want, handWritten := c.run(t, s)
	set, err := kernels.Parse(c.kernels)
	if err != nil {
		t.Fatal(err)
	}
	bf16 := func(shape ...int64) string { return layoutJSON("bfloat16", shape...) }
	x, m, bias := normal(t, c.rows*c.columns, c.compute), linear.SampleOf(c.stored, c.features, c.columns), normal(t, 1024, tensor.F32)
	seg := recordedSegment(&graph.Recorded{
		Weights: []graph.RecordedWeight{{DType: c.compute, Linear: true}, {DType: c.compute}},
		Piece: oneCall("linear.default", []int{0, 1}, []int{2, 0, 1},
			bf16(c.features, c.columns), bf16(c.features), bf16(1, c.rows, c.columns), bf16(1, c.rows, c.features)),
	}, c.compute, tensor.Bytes(len(x)), tensor.Bytes(len(want)), tensor.Shape{c.features, c.columns}, tensor.Shape{c.features})
	r := newRecordedRig(t, s, linear.Choice{Kernels: set}.Segment(seg, func(graph.WeightID) linear.Weight { return m.Weight }))
	r.pack(append(bias, m.Bytes...),
		engine.Weight{DType: m.DType, Shape: seg.Weights[0].Shape, Offset: tensor.Bytes(len(bias)), Scale: m.Scale, InputScale: m.InputScale},
		engine.Weight{DType: tensor.F32, Shape: seg.Weights[1].Shape})
	if got, err := r.run(x); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the output differs from that of a hand-written layer, or: %v", err)
	}
	if !bytes.Equal(r.weight(1), normal(t, c.features, c.compute)) || r.program.PackedBytes() != handWritten.PackedBytes() {
		t.Errorf("the bias is not where Placed says, or the block has %v instead of %v", r.program.PackedBytes(), handWritten.PackedBytes())
	}
	return r
}

func TestNativeEngineRefusesRecordedSegments(t *testing.T) {
	e, err := native.New(native.Config{Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	s, err := e.Open(t.Context(), cpu)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if _, err := s.Compile(t.Context(), lookUp("embedding.default")); err == nil || !strings.Contains(err.Error(), "install PyTorch") {
		t.Error(err)
	}
}
