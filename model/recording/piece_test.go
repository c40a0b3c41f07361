// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"errors"
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

func TestConvolutionsReserveTheirTemporaries(t *testing.T) {
	const image, kernel = 4 * 16 * 64 * 64, 4 * 16 * 16 * 3 * 3
	graphOf := func(op string) *Graph {
		b := &builder{}
		x := b.input(1, 16, 64, 64)
		return must(Parse(b.json(b.op(op, x.shape, x, b.weight(modelFile, "weight", 16, 16, 3, 3)))))(t)
	}
	g := graphOf("conv2d.default")
	if got := tableOf(t, g).Limits.Arena; got < 3*image+kernel {
		t.Errorf("%v does not hold the result and a copy of each tensor", got)
	}
	released := tableOf(t, graphOf("mul.Tensor")) // has the arena that earlier releases gave a convolution
	if _, err := released.Bind(g, nil, tensor.F32); !errors.Is(err, ErrUnplaced) {
		t.Errorf("a coordinator keeps the smaller table: %v", err)
	}
	for _, p := range must(released.BindAccepted(g, nil, tensor.F32))(t).cut.pieces {
		if p.Peak > released.Limits.Arena {
			t.Errorf("a piece takes %v of an arena of %v", p.Peak, released.Limits.Arena)
		}
	}
}
