// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rowtest

import (
	"testing"

	"github.com/distorch/distorch/model/graph"
)

// With a coded state, one device has a linear for each range of a fused weight, and an attention for
// the queries of each stream.
func TestMatchFindsTheProductsOfACodedState(t *testing.T) {
	all := []product{
		{op: graph.OpAttention, result: "text", rows: 512, keys: 1536},
		{op: graph.OpAttention, result: "image", rows: 1024, keys: 1536},
		{op: graph.OpLinear, name: "qkv.weight[64+64]", rows: 1024, out: 64},
	}
	for _, part := range all[1:] {
		part.rows = 256
		if p, differs := match(all, part); !differs || p.whole.rows != 1024 || p.first != 0 {
			t.Errorf("%+v: got %v, %t", part, p, differs)
		}
	}
}
