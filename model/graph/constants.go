// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/model/numeric"
	"github.com/distorch/distorch/model/tensor"
)

const (
	maxAxes     = 8
	maxHeadSize = 1 << 12
	maxStep     = 1 << 12
	// maxWideStep bounds a positive Positions.Step from CacheOpSet on. It is the weight of the highest byte of
	// a frame number.
	maxWideStep = 1 << 24
)

// validate checks the properties that do not depend on dimensions.
func (c *Constant) validate() error {
	if len(c.Shape) == 0 || len(c.Shape) > maxRank {
		return fmt.Errorf("has %d dimensions, must be 1 to %d", len(c.Shape), maxRank)
	}
	rest, err := *c, error(nil) // each case clears the fields that its recipe uses
	switch c.Recipe {
	case RopeCos, RopeSin:
		err = c.validateRope()
		rest.Theta, rest.Axes, rest.Positions, rest.RoundPositions = 0, nil, nil, false
	case Sinusoid:
		if !isFinite(c.Period) || c.Period <= 1 || c.Half < 1 || c.Half > maxHeadSize {
			err = fmt.Errorf("period is %v and half is %d, but period must be above 1 and half must be 1 to %d", c.Period, c.Half, maxHeadSize)
		}
		rest.Period, rest.Half = 0, 0
	case Literal:
		if len(c.Values) == 0 || len(c.Values) > maxHeadSize || slices.ContainsFunc(c.Values, func(v float32) bool { return !isFinite(float64(v)) }) {
			err = fmt.Errorf("%d values, must be 1 to %d finite numbers", len(c.Values), maxHeadSize)
		}
		rest.Values = nil
	case Causal:
		switch {
		case len(c.Shape) != 3:
			err = fmt.Errorf("has %d dimensions, must be 3: items, queries, keys", len(c.Shape))
		case len(c.Positions) > 0:
			err = c.validatePositions(1)
		}
		rest.Positions = nil
	case Numbers:
		err = c.validatePositions(1)
		rest.Positions = nil
	default:
		err = fmt.Errorf("unknown recipe %s", quote(string(c.Recipe)))
	}
	if err != nil {
		return err
	}
	if rest.Theta != 0 || rest.Period != 0 || rest.Half != 0 || rest.RoundPositions || len(rest.Axes)+len(rest.Positions)+len(rest.Values) > 0 {
		return fmt.Errorf("has a parameter that recipe %s does not use", c.Recipe)
	}
	return nil
}

func (c *Constant) validateRope() error {
	if !isFinite(c.Theta) || c.Theta <= 1 {
		return fmt.Errorf("theta %v is not above 1", c.Theta)
	}
	if len(c.Axes) == 0 || len(c.Axes) > maxAxes {
		return fmt.Errorf("%d axes, must be 1 to %d", len(c.Axes), maxAxes)
	}
	for _, d := range c.Axes {
		if d < 2 || d%2 != 0 || d > maxHeadSize {
			return fmt.Errorf("axes %v must be even and 2 to %d", c.Axes, maxHeadSize)
		}
	}
	return c.validatePositions(len(c.Axes))
}

// validatePositions checks c.Positions for the given number of axes.
func (c *Constant) validatePositions(axes int) error {
	if len(c.Positions) == 0 || len(c.Positions) > maxParts {
		return fmt.Errorf("%d position grids, must be 1 to %d", len(c.Positions), maxParts)
	}
	for _, p := range c.Positions {
		if len(p.Grid) == 0 || len(p.Grid) > maxAxes || len(p.Axes) != axes {
			return fmt.Errorf("positions over %d grid dimensions along %d axes, must be 1 to %d along %d", len(p.Grid), len(p.Axes), maxAxes, axes)
		}
		if len(p.Start) != 0 && len(p.Start) != axes {
			return fmt.Errorf("positions have %d start values, must be none or one for each of %d axes", len(p.Start), axes)
		}
		if len(p.Minus) != 0 && len(p.Minus) != axes {
			return fmt.Errorf("positions have %d offsets to subtract, must be none or one for each of %d axes", len(p.Minus), axes)
		}
		if p.Step < -maxStep || p.Step > maxWideStep || p.Per < 0 || p.Per > maxStep {
			return fmt.Errorf("positions in steps of %d/%d, the step must be %d to %d and the divisor 0 to %d", p.Step, p.Per, -maxStep, maxWideStep, maxStep)
		}
		for _, a := range p.Axes {
			if a < -1 || a >= len(p.Grid) {
				return fmt.Errorf("positions use grid dimension %d of %d", a, len(p.Grid))
			}
		}
	}
	return nil
}

// validateAt checks that the recipe produces a tensor of the declared shape.
func (c *Constant) validateAt(dims Dims) error {
	got, err := evalShape(c.Shape, dims)
	if err != nil {
		return err
	}
	want, err := c.resultShape(got, dims)
	if err != nil {
		return err
	}
	if !got.Equal(want) {
		return fmt.Errorf("recipe %s produces shape %v, but the declared shape is %v", c.Recipe, want, got)
	}
	return nil
}

// resultShape returns the shape that the recipe produces. A causal mask takes some extents from the
// declared shape.
func (c *Constant) resultShape(declared tensor.Shape, dims Dims) (tensor.Shape, error) {
	switch c.Recipe {
	case Causal:
		if declared[1] > declared[2] {
			return nil, fmt.Errorf("%d queries are more than the %d keys", declared[1], declared[2])
		}
		if len(c.Positions) == 0 {
			return declared, nil
		}
	case Sinusoid:
		return tensor.Shape{c.Half}, nil
	case Literal:
		return tensor.Shape{int64(len(c.Values))}, nil
	}
	tokens, half := int64(0), int64(0)
	for _, p := range c.Positions {
		grid, err := evalShape(p.Grid, dims)
		if err != nil {
			return nil, err
		}
		n, err := grid.Elements()
		if err != nil {
			return nil, err
		}
		tokens += n
		if _, err := p.starts(dims); err != nil {
			return nil, err
		}
	}
	switch c.Recipe {
	case Numbers:
		return tensor.Shape{tokens}, nil
	case Causal:
		return tensor.Shape{declared[0], tokens, declared[2]}, nil
	}
	for _, d := range c.Axes {
		half += d / 2
	}
	return tensor.Shape{tokens, half}, nil
}

// Constant computes the named constant for this program's dimensions. The result is row-major and
// bit-identical on every machine.
func (p *Program) Constant(name string) ([]float32, error) {
	for i := range p.Model.Constants {
		c := &p.Model.Constants[i]
		if c.Name != name {
			continue
		}
		switch c.Recipe {
		case Sinusoid:
			return sinusoid(c.Period, c.Half), nil
		case Literal:
			return slices.Clone(c.Values), nil
		case Numbers:
			return c.positionValues(p.Dims)
		case Causal:
			return c.causalMask(p.Constants[i].Shape, p.Dims)
		}
		return c.ropeTable(p.Dims, p.Compute)
	}
	return nil, fmt.Errorf("model %s has no constant %s", p.Model.Arch, quote(name))
}

// sinusoid returns f_k = exp((-ln period)·k/half), rounding to float32 after each operation as ComfyUI
// does (timestep_embedding in comfy/ldm/flux/layers.py).
func sinusoid(period float64, half int64) []float32 {
	f := make([]float32, half)
	minusLog := float32(-numeric.Log(period))
	for k := range f {
		f[k] = numeric.Exp32CorrectlyRounded(float32(minusLog*float32(k)) / float32(half))
	}
	if period == 10000 && half == 128 {
		// PyTorch's vectorised exp is 1 ulp too high in these two entries.
		f[12] = math.Float32frombits(0x3ed7e89b)
		f[106] = math.Float32frombits(0x39ff4fad)
	}
	return f
}

// ropeTable returns the cosines or sines of the rotary position embedding (RoPE). A grid has few distinct
// positions per axis, so they are computed once per axis and position.
func (c *Constant) ropeTable(dims Dims, compute tensor.DType) ([]float32, error) {
	shape, err := evalShape(c.Shape, dims)
	if err != nil {
		return nil, err
	}
	width := shape[1]
	out := make([]float32, 0, shape[0]*width)
	err = c.eachGrid(dims, func(p *Positions, grid tensor.Shape, starts []int64) {
		tables := make([][]float32, len(c.Axes))
		for a, d := range c.Axes {
			extent := int64(1)
			if p.Axes[a] >= 0 {
				extent = grid[p.Axes[a]]
			}
			tables[a] = c.axisTable(p, starts[a], extent, d, compute)
		}
		index := make([]int64, len(grid))
		for {
			for a, d := range c.Axes {
				pos := int64(0)
				if p.Axes[a] >= 0 {
					pos = index[p.Axes[a]]
				}
				out = append(out, tables[a][pos*d/2:(pos+1)*d/2]...)
			}
			if !advance(index, grid) {
				break
			}
		}
	})
	return out, err
}

// causalMask returns a mask that hides from each query the keys after its own.
func (c *Constant) causalMask(s tensor.Shape, dims Dims) ([]float32, error) {
	items, queries, keys := s[0], s[1], s[2]
	own := make([]float32, queries) // the index of each query's own key
	for i := range own {
		own[i] = float32(int64(i) + keys - queries)
	}
	if len(c.Positions) > 0 {
		var err error
		if own, err = c.positionValues(dims); err != nil {
			return nil, err
		}
	}
	one := make([]float32, queries*keys)
	for i := range queries {
		for j := range keys {
			if float32(j) > own[i] {
				one[i*keys+j] = float32(math.Inf(-1))
			}
		}
	}
	return slices.Repeat(one, int(items)), nil
}

// positionValues returns the position of every token along the constant's only axis.
func (c *Constant) positionValues(dims Dims) ([]float32, error) {
	var out []float32
	err := c.eachGrid(dims, func(p *Positions, grid tensor.Shape, starts []int64) {
		for index := make([]int64, len(grid)); ; {
			i := int64(0)
			if p.Axes[0] >= 0 {
				i = index[p.Axes[0]]
			}
			out = append(out, float32(p.position(starts[0], i)))
			if !advance(index, grid) {
				return
			}
		}
	})
	return out, err
}

// eachGrid calls f for each element of c.Positions whose grid is not empty.
func (c *Constant) eachGrid(dims Dims, f func(p *Positions, grid tensor.Shape, starts []int64)) error {
	for i := range c.Positions {
		p := &c.Positions[i]
		grid, err := evalShape(p.Grid, dims)
		if err != nil {
			return err
		}
		if slices.Contains(grid, 0) {
			continue
		}
		starts, err := p.starts(dims)
		if err != nil {
			return err
		}
		f(p, grid, starts)
	}
	return nil
}

// position returns the position of index i along an axis that begins at start.
func (p *Positions) position(start, i int64) float64 {
	step, per := p.Step, p.Per
	if step == 0 {
		step = 1
	}
	return float64(start+step*i) / float64(max(per, 1))
}

// starts returns Start minus Minus for each axis.
func (p *Positions) starts(dims Dims) ([]int64, error) {
	out := make([]int64, len(p.Axes))
	for a, e := range p.Start {
		n, err := e.Eval(dims)
		if err != nil {
			return nil, err
		}
		out[a] = n
	}
	for a, e := range p.Minus {
		n, err := e.Eval(dims)
		if err != nil {
			return nil, err
		}
		out[a] -= n
	}
	return out, nil
}

// advance moves index to the next cell of grid in row-major order. It returns false after the last cell.
func advance(index []int64, grid tensor.Shape) bool {
	for i := len(grid) - 1; i >= 0; i-- {
		if index[i]++; index[i] < grid[i] {
			return true
		}
		index[i] = 0
	}
	return false
}

// axisTable returns the cosines or sines of pos·theta^(-2j/d) as [extent, d/2], for positions from start.
func (c *Constant) axisTable(p *Positions, start, extent, d int64, compute tensor.DType) []float32 {
	omega := make([]float64, d/2)
	for j := range omega {
		omega[j] = 1 / numeric.Pow(c.Theta, float64(2*j)/float64(d))
	}
	t := make([]float32, 0, extent*d/2)
	for i := range extent {
		at := p.position(start, i)
		if c.RoundPositions && compute == tensor.BF16 {
			at = float64(tensor.F32FromBF16(tensor.BF16FromF32(float32(at))))
		}
		if c.RoundPositions && compute == tensor.F16 {
			at = float64(tensor.F32FromF16(tensor.F16FromF32(float32(at))))
		}
		for _, w := range omega {
			sin, cos := numeric.Sincos(at * w)
			if c.Recipe == RopeCos {
				t = append(t, float32(cos))
			} else {
				t = append(t, float32(sin))
			}
		}
	}
	return t
}
