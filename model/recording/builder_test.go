// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash/fnv"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

var (
	modelFile = strings.Repeat("a", 64)
	netFile   = strings.Repeat("b", 64)
	loraFile  = BlobPrefix + strings.Repeat("c", 64)
)

// handle is a value of a graph that is being built. Its number is known only at the end.
type handle struct {
	shape  []int64
	number int
}

type builtOp struct {
	name   string
	in     []*handle
	out    *handle
	isView bool
	writes bool
}

// builder records a graph of contiguous float32 tensors.
type builder struct {
	weights, inputs []*handle
	declared        [][]any
	ops             []builtOp
}

var allFiles = []string{modelFile, netFile, loraFile}

func (b *builder) weight(file, name string, shape ...int64) *handle {
	h := &handle{shape: shape}
	b.weights, b.declared = append(b.weights, h), append(b.declared, []any{slices.Index(allFiles, file), name, "float32", shape})
	return h
}

func (b *builder) input(shape ...int64) *handle {
	b.inputs = append(b.inputs, &handle{shape: shape})
	return b.inputs[len(b.inputs)-1]
}

func (b *builder) op(name string, shape []int64, in ...*handle) *handle {
	out := &handle{shape: shape}
	b.ops = append(b.ops, builtOp{name: name, in: in, out: out})
	return out
}

func (b *builder) view(of *handle) *handle {
	out := b.op("alias.default", of.shape, of)
	b.ops[len(b.ops)-1].isView = true
	return out
}

func (b *builder) addInto(to, from *handle) {
	b.ops = append(b.ops, builtOp{name: "add_.Tensor", in: []*handle{to, from}, writes: true})
}

func (b *builder) linear(x, w *handle) *handle {
	return b.op("linear.default", []int64{x.shape[0], w.shape[0]}, x, w)
}

func layoutOf(h *handle) *layout {
	l, err := contiguousLayout("float32", h.shape)
	if err != nil {
		panic(err)
	}
	return l
}

func (b *builder) json(outputs ...*handle) []byte {
	next := 0
	for _, h := range slices.Concat(b.weights, b.inputs) {
		h.number, next = next, next+1
	}
	var calls, inputs []any
	var ops [][]int
	for i, o := range b.ops {
		fields := []int{i}
		for _, h := range o.in {
			fields = append(fields, h.number)
		}
		c := map[string]any{"op": o.name, "args": []any{}, "writes": []int{}}
		switch {
		case o.writes:
			c["results"], c["writes"] = []any{[]any{layoutOf(o.in[0]), 0}}, []int{0}
		case o.isView:
			c["results"] = []any{[]any{layoutOf(o.out), 0}}
		default:
			c["results"] = []any{[]any{layoutOf(o.out), nil}}
		}
		if o.out != nil {
			o.out.number, next = next, next+1
		}
		calls, ops = append(calls, c), append(ops, fields)
	}
	for _, h := range b.inputs {
		inputs = append(inputs, layoutOf(h))
	}
	var numbers []int
	for _, h := range outputs {
		numbers = append(numbers, h.number)
	}
	text, err := json.Marshal(map[string]any{"version": 1, "files": allFiles, "calls": calls, "weights": b.declared, "inputs": inputs, "ops": ops, "outputs": numbers})
	if err != nil {
		panic(err)
	}
	return text
}

// failer is testing.TB or rapid.T.
type failer interface {
	Helper()
	Fatalf(format string, args ...any)
}

func must[T any](v T, err error) func(failer) T {
	return func(t failer) T {
		t.Helper()
		if err != nil {
			t.Fatalf("%v", err)
		}
		return v
	}
}

// lookupIn finds every weight of the graphs, stored in the given dtype.
func lookupIn(stored tensor.DType, graphs ...*Graph) Lookup {
	return func(file, name string) (Stored, bool) {
		for _, g := range graphs {
			for _, w := range g.weights {
				if g.files[w.file] == file && w.tensor == name {
					return Stored{DType: stored, Shape: w.shape}, true
				}
			}
		}
		return Stored{}, false
	}
}

func tableOf(t failer, graphs ...*Graph) *Table {
	t.Helper()
	return must(NewTable(graphs, lookupIn(tensor.F32, graphs...), Options{}))(t)
}

func hashOf(parts ...any) uint32 {
	h := fnv.New32a()
	_, _ = fmt.Fprint(h, parts...)
	return h.Sum32()
}

// interpret runs operations symbolically: a memory holds a hash of how it was computed.
func interpret(t failer, calls []json.RawMessage, ops [][]int, values []*uint32) []*uint32 {
	for _, fields := range ops {
		var c call
		if err := json.Unmarshal(calls[fields[0]], &c); err != nil {
			t.Fatalf("%v", err)
		}
		var in []uint32
		for _, v := range fields[1:] {
			in = append(in, *values[v])
		}
		switch result := hashOf(c.Op, in); {
		case len(c.Writes) > 0:
			*values[fields[1]] = result
		case c.isView():
			values = append(values, values[fields[1]])
		default:
			values = append(values, &result)
		}
	}
	return values
}

func runWhole(t failer, text []byte) (out []uint32) {
	j := must(decodeGraph(text))(t)
	var values []*uint32
	for _, w := range j.Weights {
		values = append(values, new(hashOf(WeightName(j.Files[w.file], w.tensor))))
	}
	for i := range j.Inputs {
		values = append(values, new(hashOf(i)))
	}
	values = interpret(t, j.Calls, j.Ops, values)
	for _, v := range j.Outputs {
		out = append(out, *values[v])
	}
	return out
}

// runPiece interprets a piece. A memory's hash is its first four bytes.
func runPiece(t failer, text []byte, weights []uint32, inputs [][]byte, output []byte) {
	var p piece
	if err := json.Unmarshal(text, &p); err != nil {
		t.Fatalf("%v", err)
	}
	var values []*uint32
	for _, w := range p.Weights {
		values = append(values, new(weights[w]))
	}
	for _, in := range p.Inputs {
		binding, _ := in[0].(float64)
		offset, _ := in[1].(float64)
		values = append(values, new(binary.LittleEndian.Uint32(inputs[int(binding)][int(offset):])))
	}
	values = interpret(t, p.Calls, p.Ops, values)
	for _, o := range p.Outputs {
		binary.LittleEndian.PutUint32(output[o[1]:], *values[o[0]])
	}
}

// runBound packs each block by the table, and then runs the graph's piece, as stages do.
func runBound(t failer, table *Table, g *Graph, kept []int) (out []uint32) {
	bound := must(table.Bind(g, kept, tensor.F32))(t)
	loaded := must(graph.Specialise(table.Model(), nil, tensor.F32))(t).Segments()
	given := make([][]byte, bound.Inputs())
	for i := range given {
		given[i] = make([]byte, g.memory(len(g.weights)+i))
		binary.LittleEndian.PutUint32(given[i], hashOf(i))
	}
	inputs := [][]byte{must(bound.PackStep(given))(t), must(bound.PackInvariant(given))(t)}
	for k, s := range bound.Program.Segments() {
		var weights []uint32
		for _, w := range loaded[k].Weights {
			weights = append(weights, hashOf(w.Name))
		}
		for _, p := range loaded[k].Recorded().Prepare {
			var result [4]byte
			runPiece(t, p.Piece, weights, nil, result[:])
			weights[p.Weight] = binary.LittleEndian.Uint32(result[:])
		}
		size := s.Values[s.Outputs[0]].Bytes
		if s.Arena > loaded[k].Arena || size > loaded[k].Values[loaded[k].Outputs[0]].Bytes {
			t.Fatalf("segment %s needs more memory than the table's", s.Name)
		}
		output := make([]byte, size)
		runPiece(t, s.Recorded().Piece, weights, inputs, output)
		inputs = [][]byte{output}
	}
	for _, at := range bound.OutputRanges() {
		o := inputs[0][at.Offset:][:at.Length]
		out = append(out, binary.LittleEndian.Uint32(o))
	}
	return out
}

func requireSameResult(t failer, table *Table, text []byte, kept ...int) {
	t.Helper()
	if got, want := runBound(t, table, must(Parse(text))(t), kept), runWhole(t, text); !slices.Equal(got, want) {
		t.Fatalf("the pieces give %x, and the whole graph %x", got, want)
	}
}

// transformer describes a test model of six residual blocks.
type transformer struct {
	tokens     int64
	conditions int    // recorded one after another
	control    bool   // a ControlNet of six blocks runs first
	lora       string // operation that scales a LoRA's difference; empty: no LoRA
	skipped    int    // 1-based number of a block that is left out
	twice      bool   // the output passes through the blocks again
}

const width = 16

func (m transformer) json(testing.TB) []byte {
	b := &builder{}
	weights := map[string]*handle{}
	weight := func(file, name string, rows int64) *handle {
		if weights[file+name] == nil {
			w := b.weight(file, name, rows, width)
			if m.lora != "" && file == modelFile && rows == width {
				difference := b.op("mm.default", w.shape, b.weight(loraFile, name+".up", width, 2), b.weight(loraFile, name+".down", 2, width))
				w = b.op("clone.default", w.shape, w)
				b.addInto(w, b.op(m.lora, w.shape, difference))
			}
			weights[file+name] = w
		}
		return weights[file+name]
	}
	block := func(file string, i int, x *handle) *handle {
		y := b.linear(b.view(b.op("layer_norm.default", x.shape, x)), weight(file, fmt.Sprintf("blocks.%d.mlp.weight", i), width))
		return b.op("add.Tensor", x.shape, x, b.op("gelu.default", x.shape, y))
	}
	var outputs []*handle
	for range max(m.conditions, 1) {
		x := b.input(m.tokens, width)
		var residuals []*handle
		for i, c := 0, x; i < 6 && m.control; i++ {
			c = block(netFile, i, c)
			residuals = append(residuals, b.op("mul.Scalar", c.shape, c))
		}
		x = b.linear(x, weight(modelFile, "embed.weight", width))
		for i := 0; i < 6 || m.twice && i < 12; i++ {
			if i+1 != m.skipped {
				x = block(modelFile, i%6, x)
			}
			if m.control {
				b.addInto(x, residuals[i])
			}
		}
		outputs = append(outputs, b.linear(x, weight(modelFile, "final.weight", 4)))
	}
	return b.json(outputs...)
}

func (m transformer) graph(t testing.TB) *Graph { return must(Parse(m.json(t)))(t) }
