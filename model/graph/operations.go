// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"math"
)

// operation holds the rules for validating, placing and costing an Op. The Op's comment defines its
// meaning.
type operation struct {
	arity
	attrs      func(*Attrs) error // checks and clears the attributes that it uses; nil if it has none
	check      func(a Attrs, in, out []typedValue, w []Weight) error
	overwrites []int // inputs that the output may overwrite
	// rowwise is set if each row of the output is computed from the same row of the first input. An empty
	// first input then gives an empty output.
	rowwise bool
	// contiguous is set if it rearranges elements and can write only contiguous results.
	contiguous bool
	cost       func(s *Segment, st *Step, c *Cost) error // nil counts the bytes read and written
	since      uint32                                    // the first op set that has it; 0 means 1
}

// arity bounds the numbers of inputs, outputs and weights of an operation. A maximum of -1 means no bound.
type arity struct{ minIn, maxIn, minOut, maxOut, minW, maxW int }

func oneOutput(in int) arity { return arity{minIn: in, maxIn: in, minOut: 1, maxOut: 1} }

func (a arity) weights(low, high int) arity {
	a.minW, a.maxW = low, high
	return a
}

// operations describes every Op that a stored graph may name.
var operations = map[Op]operation{
	OpCast:              {arity: oneOutput(1), check: checkCast, rowwise: true},
	OpScale:             {arity: oneOutput(1), check: checkUniform, attrs: consumeFactor, overwrites: []int{0}, rowwise: true},
	OpTimestepEmbedding: {arity: oneOutput(2), check: checkEmbedding, rowwise: true, contiguous: true},
	OpPatchify:          {arity: oneOutput(1), check: checkPatchify, attrs: consumePatch, contiguous: true},
	OpUnpatchify:        {arity: oneOutput(1), check: checkUnpatchify, attrs: consumePatch, contiguous: true},
	OpLinear:            {arity: oneOutput(1).weights(1, 2), check: checkLinear, rowwise: true, cost: (*Segment).countLinear},
	OpLowRank:           {arity: oneOutput(2).weights(1, 1), check: checkLowRank, attrs: consumeRanks, rowwise: true, cost: (*Segment).countLowRank, since: 2},
	OpLowRankAdd:        {arity: oneOutput(2).weights(1, 1), check: checkLowRankAdd, attrs: consumeFirst, overwrites: []int{0}, rowwise: true, cost: (*Segment).countLowRank, since: 2},
	OpAdd:               {arity: oneOutput(2), check: checkBroadcast, overwrites: []int{0, 1}, rowwise: true},
	OpMul:               {arity: oneOutput(2), check: checkBroadcast, overwrites: []int{0, 1}, rowwise: true},
	OpSiLU:              {arity: oneOutput(1), check: checkUniform, overwrites: []int{0}, rowwise: true},
	OpGELUTanh:          {arity: oneOutput(1), check: checkUniform, overwrites: []int{0}, rowwise: true},
	OpGELU:              {arity: oneOutput(1), check: checkUniform, overwrites: []int{0}, rowwise: true, since: 4},
	OpTanh:              {arity: oneOutput(1), check: checkUniform, overwrites: []int{0}, rowwise: true, since: 4},
	OpSigmoid:           {arity: oneOutput(1), check: checkUniform, overwrites: []int{0}, rowwise: true, since: 4},
	OpReLU:              {arity: oneOutput(1), check: checkUniform, overwrites: []int{0}, rowwise: true, since: 4},
	OpLayerNorm:         {arity: oneOutput(1).weights(0, 2), check: checkNorm, attrs: consumeEps, overwrites: []int{0}, rowwise: true},
	OpRMSNorm:           {arity: oneOutput(1).weights(0, 1), check: checkRMSNorm, attrs: consumeEpsPlus1, overwrites: []int{0}, rowwise: true},
	OpModulate:          {arity: oneOutput(3), check: checkModulate, overwrites: []int{0}},
	OpGatedAdd:          {arity: oneOutput(3), check: checkGatedAdd, attrs: consumeFused, overwrites: []int{0, 2}},
	OpRoPE:              {arity: oneOutput(3), check: checkRoPE, attrs: consumeHalves, overwrites: []int{0}},
	OpAttention:         {arity: arity{3, 4, 1, 1, 0, 0}, check: checkAttention, attrs: consumeScale, cost: (*Segment).countAttention},
	OpConcat:            {arity: arity{2, -1, 1, 1, 0, 0}, check: checkConcat, attrs: consumeAxis, cost: (*Segment).countConcat},
	OpSplit:             {arity: arity{1, 1, 2, -1, 0, 0}, check: checkSplit, attrs: consumeAxis},
	OpReshape:           {arity: oneOutput(1), check: checkReshape},
	OpTake:              {arity: arity{1, 2, 1, 1, 0, 1}, check: checkTake, rowwise: true, contiguous: true, cost: (*Segment).countTake, since: 4},
	OpTranspose:         {arity: oneOutput(1), check: checkTranspose, attrs: consumePerm, contiguous: true},
	OpStateEncode:       {arity: oneOutput(2), check: checkStateEncode, attrs: consumeBits, contiguous: true, since: StateOpSet},
	OpStateDecode:       {arity: oneOutput(2), check: checkStateDecode, attrs: consumeBits, overwrites: []int{1}, contiguous: true, since: StateOpSet},
	OpConv3x3:           {arity: oneOutput(1).weights(1, 2), check: checkConv3x3, contiguous: true, cost: (*Segment).countConv3x3, since: 8},
	OpPackRGB:           {arity: oneOutput(1), check: checkPackRGB, contiguous: true, since: 8},
	OpAllReduce:         {arity: oneOutput(1), check: checkUniform},
}

// The consume functions check the attributes that an operation uses, and clear them. checkAttrs rejects
// any attribute that is still set.

func consumeAxis(a *Attrs) error  { a.Axis = 0; return nil }
func consumePerm(a *Attrs) error  { a.Perm = nil; return nil }
func consumeFused(a *Attrs) error { a.Fused = false; return nil }
func consumeRanks(a *Attrs) error { a.Ranks = nil; return nil }
func consumeFirst(a *Attrs) error { a.First = 0; return nil }

func consumeFactor(a *Attrs) error {
	if !isFinite(a.Factor) || a.Factor == 0 {
		return fmt.Errorf("factor %v is not a finite number other than 0", a.Factor)
	}
	a.Factor = 0
	return nil
}

func consumeEps(a *Attrs) error {
	if !isFinite(a.Eps) || a.Eps <= 0 {
		return fmt.Errorf("eps %v is not a positive number", a.Eps)
	}
	a.Eps = 0
	return nil
}

func consumeHalves(a *Attrs) error { a.Halves = false; return nil }

func consumeEpsPlus1(a *Attrs) error { a.Plus1 = false; return consumeEps(a) }

func consumeScale(a *Attrs) error {
	if !isFinite(a.Scale) || a.Scale <= 0 {
		return fmt.Errorf("scale %v is not a positive number", a.Scale)
	}
	a.Scale = 0
	return nil
}

func consumePatch(a *Attrs) error {
	if a.Patch[0] < 1 || a.Patch[1] < 1 || a.Patch[0] > 64 || a.Patch[1] > 64 {
		return fmt.Errorf("patch %v is not between 1 and 64", a.Patch)
	}
	a.Patch = [2]int64{}
	return nil
}

func isFinite(x float64) bool { return !math.IsNaN(x) && !math.IsInf(x, 0) }

// checkAttrs rejects attributes that are invalid or that the operation does not use.
func (o operation) checkAttrs(op Op, a Attrs) error {
	if o.attrs != nil {
		if err := o.attrs(&a); err != nil {
			return err
		}
	}
	if a.Eps != 0 || a.Factor != 0 || a.Scale != 0 || a.Axis != 0 || a.Patch != [2]int64{} || a.Fused || a.Plus1 || a.Halves || a.First != 0 || a.Bits != 0 || len(a.Perm) > 0 || len(a.Ranks) > 0 {
		return fmt.Errorf("%s has a parameter that it does not use", op)
	}
	return nil
}
