// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// InferRequest is the inverse of Request: it infers the request parameters from the shapes of the named inputs.
//
// A parameter is inferred from an extent that is a single dimension or a constant multiple of one. For
// example, x [B,16,h,w] gives batch, height and width. An input that is named like a parameter, such as
// attention_mask, sets it to 1. Parameters that no shape determines are omitted. It returns an error for
// an input that is unknown, has the wrong rank or contradicts another.
func (m *Model) InferRequest(shapes map[string]tensor.Shape) (map[string]int64, error) {
	free := map[string]Dim{}
	words := map[string]int64{}
	for _, d := range m.Dims {
		if d.Derived == nil && d.Request != "" {
			free[d.Name] = d
			if _, given := shapes[d.Request]; given {
				words[d.Request] = 1
			}
		}
	}
	from := map[string]string{}
	for _, name := range sortedNames(shapes) {
		shape := shapes[name]
		i := slices.IndexFunc(m.Inputs, func(v Value) bool { return v.Name == name })
		switch {
		case i < 0:
			return nil, fmt.Errorf("tensor %s is not an input of this model; it takes %v", quote(name), m.inputNames())
		case len(shape) != len(m.Inputs[i].Shape):
			return nil, fmt.Errorf("tensor %s has %d dimensions, want %d", quote(name), len(shape), len(m.Inputs[i].Shape))
		}
		for axis, e := range m.Inputs[i].Shape {
			times, e := e.splitFactor()
			d, ok := free[e.Name]
			if e.Kind != ExprDim || !ok {
				continue
			}
			n := satMul(shape[axis], d.Unit) / times
			if shape[axis]%times != 0 {
				return nil, fmt.Errorf("tensor %s implies %s %d: must be a multiple of %d", quote(name), d.Request, n, d.Unit)
			}
			if before, ok := words[d.Request]; ok && before != n {
				return nil, fmt.Errorf("tensor %s implies %s %d, but tensor %s implies %d", from[d.Request], d.Request, before, quote(name), n)
			}
			words[d.Request], from[d.Request] = n, quote(name)
		}
	}
	return words, nil
}

func (m *Model) inputNames() []string {
	var out []string
	for _, v := range m.Inputs {
		out = append(out, v.Name)
	}
	return out
}
