// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"github.com/distorch/distorch/model/tensor"
)

// Space identifies the buffer that holds a value.
type Space uint8

// The spaces.
const (
	SpaceArena    Space = iota // the segment's scratch arena
	SpaceInput                 // the buffer bound for Segment.Inputs[Index]
	SpaceConstant              // the buffer bound for Segment.Constants[Index]
	SpaceOutput                // the buffer bound for Segment.Outputs[Index]
)

// Align is the alignment of every value that owns memory, in bytes.
const Align tensor.Bytes = 64

// Place is the memory location of a value. Inputs, constants and outputs are row-major and contiguous.
// Intermediate values may be strided views. The last dimension always has stride 1.
type Place struct {
	Space   Space
	Index   int          // of the input, constant or output
	Offset  tensor.Bytes // from the start of the arena or bound tensor
	Strides []int64      // in elements, one per dimension
}

// Tensor is a value with a concrete shape, dtype and memory location.
type Tensor struct {
	Name  string
	Shape tensor.Shape
	DType tensor.DType
	Bytes tensor.Bytes // of a contiguous tensor of this shape
	Place Place
}

// Step is a node to execute. Reshapes, splits, casts to the same dtype, concats whose inputs were written
// in place, and steps with only empty outputs may need no work. View is set if the step needs none.
// InPlace[i] is set if input i of a concat is already inside the output or is empty. A split, reshape or
// cast without View copies.
//
// The output of an element-wise or row-wise step may have exactly the location of one input:
//
//   - In[0] of scale, activations, norms, modulate, rope and low_rank_add
//   - either input of add and mul, if it has the output's shape
//   - In[0] or In[2] of gated_add
//   - In[1] of state_decode
//
// Otherwise no output overlaps an input. Values may be strided in any dimension but the last. The outputs
// of patchify, unpatchify, timestep_embedding, take, transpose, state_encode and state_decode are
// contiguous.
type Step struct {
	Node
	View    bool
	InPlace []bool
	// Int8 is non-zero on a linear whose int8 weight is multiplied as integers. It is the size of the
	// Hadamard matrix that rotated the weight's rows, or 1 without rotation. The numerics classes with +i8
	// define the arithmetic.
	Int8 int
	// Kernel is set on a linear whose weight a fused kernel multiplies in its stored format. It is the
	// kernel's role in Segment.Kernels: int8, fp8, mxfp8 or nvfp4. With int8, Int8 gives the rotation.
	Kernel string
	// Skipped marks a skipped step. Either no output needs it, or the other half of a CachedSegment executes it. Its
	// weights keep their location.
	Skipped bool
}

// Segment is a graph at concrete dimensions, and the unit that an engine compiles. It has the values, ids,
// weights and taps of its Graph. A linear over concatenated rows may have been split into one linear per
// part, whose new values follow the others (see StepInvariants.separateInvariantRows).
//
// Outputs never overlap inputs, constants or the arena, so the caller must bind separate buffers. The
// arena is reused on the assumption that the steps run in order. An engine that reorders them must respect
// that reuse. As an exception, the input and the output of a Cache may begin at the same address.
type Segment struct {
	Name          string // "head", "double_blocks", "single_blocks.entry", "tail"
	Compute       tensor.DType
	Values        []Tensor
	Inputs        []ValueID
	Constants     []ValueID
	Outputs       []ValueID
	Weights       []Weight
	Steps         []Step
	Taps          []Tap
	Arena         tensor.Bytes // peak size of the live intermediate values, a multiple of Align
	RetainsValues bool         // every value is still intact after an execution
	Cost          Cost
	// Kernels names the fused kernels that the engine must use, such as
	// "attention=int8,int8=kitchen". Empty selects the reference arithmetic.
	Kernels string
	graph   *Graph // the source of the steps
	caches  []Cache
}

// Cost counts the work of one execution. A multiply-add is 2 FLOPs.
type Cost struct {
	LinearFLOPs    int64
	AttentionFLOPs int64
	MovedBytes     int64 // read and written by all other operations
	WeightElements int64
}

// Program is a Model at concrete dimensions and one compute dtype.
type Program struct {
	Model     *Model
	Dims      Dims // every dimension, derived ones included
	Compute   tensor.DType
	Inputs    []Tensor // of a request
	Output    Tensor
	Constants []Tensor
	Travel    []Tensor
	Head      *Segment
	Runs      []ProgramRun
	Tail      *Segment
	kept      bool // created by SpecialiseRetained
}

// ProgramRun is a Run at concrete dimensions. Entry is nil if the run has none.
type ProgramRun struct {
	Name   string
	Count  int
	State  []Tensor
	Entry  *Segment
	Block  *Segment
	Caches []ProgramCache
}
