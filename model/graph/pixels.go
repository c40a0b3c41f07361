// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "github.com/distorch/distorch/model/tensor"

func checkConv3x3(_ Attrs, in, out []typedValue, w []Weight) error {
	x, y, kernel := in[0], out[0], typedValue{w[0].Name, w[0].Shape, Compute}
	if err := firstError(checkRank(x, 4), checkRank(y, 4), checkKind(x, Compute), checkKind(y, Compute)); err != nil {
		return err
	}
	if scale := findScale(x.shape, y.shape); scale != 1 && scale != 2 {
		return mismatch(x, y)
	}
	if !kernel.shape.Equal(tensor.Shape{y.shape[3], x.shape[3], 3, 3}) {
		return mismatch(kernel, y)
	}
	return checkVector(w[1:], y.shape[3])
}

func checkPackRGB(_ Attrs, in, out []typedValue, _ []Weight) error {
	x, y := in[0], out[0]
	if err := firstError(checkRank(x, 4), checkRank(y, 3), checkKind(y, F32)); err != nil {
		return err
	}
	if p := findScale(x.shape, y.shape); p == 0 || x.shape[3] != 3*p*p {
		return mismatch(x, y)
	}
	return nil
}

// findScale returns the factor s from 1 to 4 for which [F,h,w,...] becomes [F,s·h,s·w,...], or 0.
func findScale(from, to tensor.Shape) int64 {
	for s := int64(1); s <= 4; s++ {
		if to[0] == from[0] && to[1] == s*from[1] && to[2] == s*from[2] {
			return s
		}
	}
	return 0
}

func (s *Segment) countConv3x3(st *Step, c *Cost) error {
	n, err := product(2, s.Values[st.Out[0]].Shape, s.Weights[st.Weights[0]].Shape[1:])
	if err != nil {
		return err
	}
	return addTo(&c.LinearFLOPs, n)
}
