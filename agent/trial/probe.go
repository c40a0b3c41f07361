// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
)

// probe is the small graph that exercises the kernel of one role.
type probe struct {
	role  kernels.Role
	dtype tensor.DType
	size  Size
	// tolerance is the largest relative error. For a kernel that quantises its input, it is two to three
	// times the rounding error of that format on normally distributed numbers.
	tolerance float64
	quantises bool // the kernel's output cannot equal the reference's
}

func newProbe(role kernels.Role, d tensor.DType, size Size) *probe {
	p := &probe{role: role, dtype: d, size: size, quantises: true}
	switch role {
	case kernels.Int8:
		p.tolerance = 0.03
	case kernels.FP8, kernels.MXFP8:
		p.tolerance = 0.07
	case kernels.NVFP4:
		p.tolerance = 0.25
	case kernels.Attention:
		p.tolerance = 0.1
	case kernels.Norm:
		p.tolerance, p.quantises = 0.02, false
	case kernels.Dequantise, kernels.State:
		p.quantises = false
	}
	return p
}

const (
	headSize   = 128
	outputName = "y"
	copyName   = "copy" // of the state
)

func (p *probe) outputDType() tensor.DType {
	if p.role == kernels.State {
		return tensor.F32
	}
	return p.dtype
}

// rowAlignment returns the multiple of rows at which the probe's operations can be split, with any kernel.
func (p *probe) rowAlignment() int {
	if p.role == kernels.State {
		return graph.StateTileRows
	}
	return 1
}

// hasTokenRows reports whether a token share gets only its own rows of a value.
func hasTokenRows(name string) bool {
	return name == outputName || name == "x" || name == copyName || name == "cos" || name == "sin"
}

// dequantisedFormats returns one stored dtype for each way of decoding: by element, by block with
// packed scales, and with a rotation.
func dequantisedFormats() []tensor.DType {
	return []tensor.DType{tensor.F8E4M3, tensor.Q4_K, tensor.I8H256}
}

// segment returns the probe for a share of the tokens. A nil kernel selects the reference arithmetic.
func (p *probe) segment(k *kernels.Kernel, tokens int64) (*graph.Segment, error) {
	s, err := graph.SpecialiseGraph("trial."+string(p.role), p.graph(tokens), nil, p.dtype)
	if err != nil || k == nil {
		return s, err
	}
	stored := linear.Sample(p.role, 1, p.size.Hidden).Weight
	return linear.Choice{Kernels: kernels.Set{k.Role: k.Name}}.Segment(s, func(graph.WeightID) linear.Weight { return stored }), nil
}

func (p *probe) graph(tokens int64) *graph.Graph {
	var g builder
	hidden, heads := p.size.Hidden, p.size.Hidden/headSize
	var y graph.ValueID
	switch p.role {
	case kernels.Attention:
		q := g.input("x", graph.Compute, 1, tokens, heads, headSize)
		k, v := g.input("k", graph.Compute, 1, p.size.Tokens, heads, headSize), g.input("v", graph.Compute, 1, p.size.Tokens, heads, headSize)
		y = g.node(graph.Node{Op: graph.OpAttention, Attrs: graph.Attrs{Scale: 1 / math.Sqrt(headSize)}, In: ids(q, k, v)}, 1, tokens, heads, headSize)
	case kernels.Norm:
		eps := graph.Attrs{Eps: 1e-6}
		x := g.input("x", graph.Compute, 1, tokens, hidden)
		scale, shift := g.input("scale", graph.Compute, 1, hidden), g.input("shift", graph.Compute, 1, hidden)
		cos, sin := g.input("cos", graph.F32, tokens, headSize/2), g.input("sin", graph.F32, tokens, headSize/2)
		y = g.node(graph.Node{Op: graph.OpLayerNorm, Attrs: eps, In: ids(x)}, 1, tokens, hidden)
		y = g.node(graph.Node{Op: graph.OpModulate, In: ids(y, scale, shift)}, 1, tokens, hidden)
		y = g.node(graph.Node{Op: graph.OpReshape, In: ids(y)}, 1, tokens, heads, headSize)
		y = g.node(graph.Node{Op: graph.OpRMSNorm, Attrs: eps, In: ids(y), Weights: g.weights(tensor.Shape{headSize})}, 1, tokens, heads, headSize)
		y = g.node(graph.Node{Op: graph.OpRoPE, In: ids(y, cos, sin)}, 1, tokens, heads, headSize)
	case kernels.Dequantise:
		y = g.input("x", graph.Compute, 1, tokens, hidden)
		for range dequantisedFormats() {
			y = g.node(graph.Node{Op: graph.OpLinear, In: ids(y), Weights: g.weights(tensor.Shape{hidden, hidden})}, 1, tokens, hidden)
		}
	case kernels.State:
		x, base := g.input("x", graph.Compute, 1, tokens, hidden), g.input(copyName, graph.F32, 1, tokens, hidden)
		bits, tiles := graph.Attrs{Bits: CodecBits}, (tokens+graph.StateTileRows-1)/graph.StateTileRows
		codes := g.node(graph.Node{Op: graph.OpStateEncode, Attrs: bits, In: ids(x, base)}, 1, tiles, graph.StateTileWords(hidden, CodecBits))
		y = g.node(graph.Node{Op: graph.OpStateDecode, Attrs: bits, In: ids(codes, base)}, 1, tokens, hidden)
		g.Values[codes].Kind, g.Values[y].Kind = graph.F32, graph.F32
	default: // a projection to three times the width, as for queries, keys and values
		x := g.input("x", graph.Compute, 1, tokens, hidden)
		y = g.node(graph.Node{Op: graph.OpLinear, In: ids(x), Weights: g.weights(tensor.Shape{3 * hidden, hidden}, tensor.Shape{3 * hidden})}, 1, tokens, 3*hidden)
	}
	g.Values[y].Name, g.Outputs = outputName, ids(y)
	return &g.Graph
}

// work returns the amount of work in one execution of the reference segment, in the unit of
// kernels.Trial.Rate.
func (p *probe) work(reference *graph.Segment) float64 {
	switch cost := reference.Cost; p.role {
	case kernels.Attention:
		return float64(cost.AttentionFLOPs)
	case kernels.Norm:
		return float64(cost.MovedBytes)
	case kernels.Dequantise:
		return float64(cost.WeightElements)
	case kernels.State:
		return float64(p.size.Tokens * p.size.Hidden)
	default:
		return float64(cost.LinearFLOPs)
	}
}

// storedWeights returns random weights for the probe, and the bytes in which they are stored.
func (p *probe) storedWeights() (weights []engine.Weight, raw []byte, err error) {
	random := rand.New(rand.NewPCG(3, 4))
	for i, w := range p.graph(1).Weights {
		var m linear.Matrix
		switch {
		case len(w.Shape) == 1:
			m.DType, m.Bytes = tensor.F32, make([]byte, 4*w.Shape[0])
			tensor.PutF32(m.Bytes, normal(random, int(w.Shape[0])))
		case p.role != kernels.Dequantise:
			m = linear.Sample(p.role, w.Shape[0], w.Shape[1])
		case dequantisedFormats()[i] == tensor.Q4_K:
			m = sampleQ4K(random, w.Shape)
		default:
			m = linear.SampleOf(dequantisedFormats()[i], w.Shape[0], w.Shape[1])
		}
		if len(m.Bytes) == 0 {
			return nil, nil, fmt.Errorf("there are no sample weights for the role %s", p.role)
		}
		weights = append(weights, engine.Weight{
			Name: w.Name, DType: m.DType, Shape: w.Shape, Offset: tensor.Bytes(len(raw)), Scale: m.Scale, InputScale: m.InputScale,
		})
		raw = append(raw, m.Bytes...)
	}
	return weights, raw, nil
}

// sampleQ4K returns random blocks of Q4_K with small finite scales.
func sampleQ4K(random *rand.Rand, shape tensor.Shape) linear.Matrix {
	m := linear.Matrix{Weight: linear.Weight{DType: tensor.Q4_K}, Bytes: make([]byte, shape[0]*tensor.Q4_K.RowBytes(shape[1]))}
	_, blockBytes := tensor.Q4_K.Block()
	for at := 0; at < len(m.Bytes); at += 4 {
		word := random.Uint32()
		if at%blockBytes == 0 { // the block's scale and minimum, each a float16 near 2^-10
			word = word&0x03ff03ff | 0x14001400
		}
		binary.LittleEndian.PutUint32(m.Bytes[at:], word)
	}
	return m
}

func normal(random *rand.Rand, n int) []float32 {
	numbers := make([]float32, n)
	for i := range numbers {
		numbers[i] = float32(random.NormFloat64())
	}
	return numbers
}

// builder assembles a graph with constant shapes.
type builder struct{ graph.Graph }

func ids(values ...graph.ValueID) []graph.ValueID { return values }

func (g *builder) value(name string, kind graph.Kind, shape []int64) graph.ValueID {
	v := graph.Value{Name: name, Kind: kind}
	for _, n := range shape {
		v.Shape = append(v.Shape, graph.Int(n))
	}
	g.Values = append(g.Values, v)
	return graph.ValueID(len(g.Values) - 1)
}

func (g *builder) input(name string, kind graph.Kind, shape ...int64) graph.ValueID {
	id := g.value(name, kind, shape)
	g.Inputs = append(g.Inputs, id)
	return id
}

func (g *builder) weights(shapes ...tensor.Shape) (added []graph.WeightID) {
	for _, shape := range shapes {
		added = append(added, graph.WeightID(len(g.Weights)))
		g.Weights = append(g.Weights, graph.Weight{Name: fmt.Sprint("w", len(g.Weights)), Shape: shape})
	}
	return added
}

// node appends a node and returns its result, which has this shape.
func (g *builder) node(n graph.Node, shape ...int64) graph.ValueID {
	n.Out = ids(g.value(fmt.Sprint("t", len(g.Values)), graph.Compute, shape))
	g.Nodes = append(g.Nodes, n)
	return n.Out[0]
}
