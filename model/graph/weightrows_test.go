// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

func TestRowsOfRows(t *testing.T) {
	w := graph.Weight{Name: "qkv", Shape: tensor.Shape{96, 8}}.Rows(32, 64).Rows(0, 64).Rows(16, 4)
	if whole, first, n, isPart := graph.RowsOf(w.Name); whole != "qkv" || first != 48 || n != 4 || !isPart || !w.Shape.Equal(tensor.Shape{4, 8}) {
		t.Errorf("%v is %d rows of %s from row %d, want 4 rows of qkv from row 48", w, n, whole, first)
	}
	for _, name := range []string{"qkv", "qkv[3]", "qkv[-1+2]", "qkv[:0+2]", "qkv[0+2,4+2]"} {
		if got := graph.WholeWeight(name); got != name {
			t.Errorf("%s was read as rows of %s", name, got)
		}
	}
}
