// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "github.com/distorch/distorch/model/tensor"

// Kind is the element type of a value before the compute dtype is known.
type Kind uint8

// The kinds.
const (
	KindInvalid Kind = iota
	Compute          // the deployment's compute dtype
	F32              // float32, regardless of the compute dtype
)

// DType returns the element type of k for the given compute dtype.
func (k Kind) DType(compute tensor.DType) tensor.DType {
	if k == Compute {
		return compute
	}
	return tensor.F32
}

// String returns "compute" or "f32".
func (k Kind) String() string {
	switch k {
	case Compute:
		return "compute"
	case F32:
		return "f32"
	}
	return "invalid"
}

// ValueID indexes Graph.Values.
type ValueID int32

// WeightID indexes Graph.Weights.
type WeightID int32

// Value is a tensor that a graph reads or computes. Names are unique within a graph. Inputs, constants and
// outputs are bound by name.
type Value struct {
	Name  string
	Shape []Expr
	Kind  Kind
	// PerStep marks an input of a Model that is sent with every sampling step. The inputs x, timestep and
	// lora.strength always are, even without this flag.
	PerStep bool
}

// Weight is a tensor of the checkpoint. In a block, Name is a template: "{i}" stands for the block's index
// within its run, and "{i+N}" for that index plus N, with N ≥ 1. A file may store the tensor in a shape of
// another rank (see tensor.Shape.ReadAs).
type Weight struct {
	Name  string
	Shape tensor.Shape
}

// Node is an operation that computes Out from In and Weights.
type Node struct {
	Op      Op
	In      []ValueID
	Out     []ValueID
	Weights []WeightID
	Attrs   Attrs
	// Recorded is set for OpRecorded, and nil for all other operations.
	Recorded *Recorded
}

// TapLayout describes how a tap rearranges the elements of its values.
type TapLayout uint8

// The tap layouts.
const (
	TapAsIs       TapLayout = iota // unchanged
	TapHeadsFirst                  // the value [B,S,H,d] shown as [B,H,S,d]
	TapRotation                    // values cos, sin [S,p] shown as [S,p,2,2] = [[cos,-sin],[sin,cos]]
)

// Tap exposes an intermediate value for comparison with other implementations. Name is a template like a
// weight's, such as "double.{i}.img".
type Tap struct {
	Name   string
	Values []ValueID
	Layout TapLayout
}

// Graph is a program in single-assignment form. Every value is an input, a constant or the output of
// exactly one node. Nodes are in topological order. Every output of the graph is the output of a node.
type Graph struct {
	Values    []Value
	Inputs    []ValueID // bound by name: request inputs, state, travelling values
	Constants []ValueID // bound by name to the Model's constants
	Outputs   []ValueID
	Weights   []Weight
	Nodes     []Node
	Taps      []Tap
}

// Dim is a named dimension. If Derived is set, it is computed from earlier dimensions. Otherwise it is
// free, between Min and Max. A request may omit a free dimension whose Min is 0, which makes it 0.
type Dim struct {
	Name    string
	Min     int64
	Max     int64
	Derived *Expr
	// Request names the request parameter that sets a free dimension, to ceil(parameter / Unit).
	Request string
	Unit    int64
	// Default is the default of a free dimension, as an expression over earlier free dimensions. If it is
	// nil, the default is 0, provided that Min allows it.
	Default *Expr
	// Choice marks a free dimension that selects between computations instead of giving a size. Only the
	// shapes of a split's outputs may depend on it, and a workload does not bound it.
	Choice bool
}

// Recipe names how a constant is computed.
type Recipe string

// The recipes. All yield float32.
const (
	// RopeCos and RopeSin are [tokens, Σ Axes/2]: the cosine and sine of position·Theta^(-2j/d). Angles
	// are float64, and the result is rounded once.
	RopeCos Recipe = "rope_cos"
	RopeSin Recipe = "rope_sin"
	// Sinusoid is [Half]: f_k = exp((-ln Period)·k/Half). The argument is rounded to float32 after each
	// operation, and the exponential is correctly rounded. For Period 10000 and Half 128, entries 12 and
	// 106 are 1 ulp higher, to match PyTorch's exp on the CPU.
	Sinusoid Recipe = "sinusoid"
	// Literal is [n]: the numbers in Values.
	Literal Recipe = "literal"
	// Numbers is [tokens]: the positions along one axis. It provides row indices for OpTake, zeros or
	// ones.
	Numbers Recipe = "numbers"
	// Causal is [B,n,T]: a mask for the last n of T tokens, in which each query sees the keys up to its
	// own. The entry for query i and key j is 0 if j ≤ i+T-n, else -Inf. If Positions is set, it gives the
	// index of each query's own key. The mask must be cast to the compute dtype for attention.
	Causal Recipe = "causal"
)

// Positions assigns position ids to consecutive tokens that are laid out row-major over Grid. The position
// along rotation axis a is
//
//	(index·Step + Start[a] - Minus[a]) / Per
//
// and may be negative. The index is the token's index along Grid[Axes[a]], or 0 if Axes[a] is -1. Start
// and Minus are optional. A Step or Per of 0 means 1. A Grid may have no cells.
type Positions struct {
	Grid  []Expr
	Axes  []int
	Start []Expr
	Minus []Expr
	Step  int64
	Per   int64
}

// Constant is a tensor computed once per specialisation and given to every
// engine as an input.
type Constant struct {
	Name   string
	Shape  []Expr
	Recipe Recipe
	// The next four fields are for RopeCos and RopeSin. Numbers and Causal also use Positions.
	// RoundPositions rounds position ids to the compute dtype, which in bf16 changes ids above 256.
	Theta          float64
	Axes           []int64
	Positions      []Positions
	RoundPositions bool
	// For Sinusoid.
	Period float64
	Half   int64
	// For Literal.
	Values []float32
}

// Run is a sequence of Count identical blocks. State lists the values that one block passes to the next.
// Block has inputs of these names, and its Outputs are the new state, in the same order. The optional
// Entry converts the previous run's state into this run's first state.
type Run struct {
	Name  string // "double_blocks"
	Count int64
	Entry *Graph
	Block Graph
	State []Value
	// Caches are kept by each block between forwards. Their outputs follow the state's, in this order.
	Caches []Cache
}

// Model is an architecture with its hyper-parameters, as data.
//
// Head reads Inputs and computes the first run's state and Travel. Every Entry, every Block and the Tail
// may also read Travel and Constants. Tail reads the last run's state and computes Output. State values
// are rounded to their kind after every block, whether or not they move to another device.
type Model struct {
	Arch      string // "flux"
	OpSet     uint32
	Dims      []Dim
	Inputs    []Value
	Output    Value
	Constants []Constant
	Travel    []Value
	Head      Graph
	Runs      []Run
	Tail      Graph
}

// Blocks returns the number of blocks in all runs.
func (m *Model) Blocks() int {
	n := int64(0)
	for i := range m.Runs {
		n += m.Runs[i].Count
	}
	return int(n)
}

// Weights returns the shapes of all weights by their resolved names. Ranges of rows (see RowsOf) are
// reported as the weight that they belong to.
func (m *Model) Weights() map[string]tensor.Shape {
	out := map[string]tensor.Shape{}
	add := func(g *Graph, count int64) {
		for _, w := range g.Weights {
			whole, first, rows, isPart := RowsOf(w.Name)
			for i := range count {
				name, shape := Resolve(whole, int(i)), w.Shape
				if isPart && len(shape) > 0 {
					if known := out[name]; len(known) > 0 && known[0] > first+rows {
						continue
					}
					shape = append(tensor.Shape{first + rows}, shape[1:]...)
				}
				out[name] = shape
			}
		}
	}
	add(&m.Head, 1)
	for i := range m.Runs {
		r := &m.Runs[i]
		if r.Entry != nil {
			add(r.Entry, 1)
		}
		add(&r.Block, r.Count)
	}
	add(&m.Tail, 1)
	return out
}

// BlockAt converts a block's index in the model into its run and its index within that run. ok is false if
// there is no such block.
func (m *Model) BlockAt(block int) (run, index int, ok bool) {
	if block < 0 {
		return 0, 0, false
	}
	for r := range m.Runs {
		if int64(block) < m.Runs[r].Count {
			return r, block, true
		}
		block -= int(m.Runs[r].Count)
	}
	return 0, 0, false
}
