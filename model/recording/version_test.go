// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"errors"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

func TestTableHasTheLowestVersionThatItsWeightsNeed(t *testing.T) {
	const refused = 0
	for _, c := range []struct {
		file, dtype string
		stored      Stored
		want        int
	}{
		{loraFile, "float32", Stored{DType: tensor.F16, FileBytes: 8 * tensor.GiB}, 1},
		{loraFile, "float32", Stored{DType: tensor.F16, FileBytes: 8*tensor.GiB + 1}, 2},
		{loraFile, "float32", Stored{DType: tensor.F16, LooksQuantised: true}, 2},
		{loraFile + strings.Repeat(`","`+netFile, 64), "float32", Stored{DType: tensor.F16}, 2},
		{loraFile, "float8_e4m3fn", Stored{DType: tensor.F8E4M3}, 2},
		{modelFile, "uint8", Stored{DType: tensor.U8}, 2},
		{modelFile, "float8_e4m3fn", Stored{DType: tensor.F8E4M3}, refused},
		{loraFile, "uint8", Stored{DType: tensor.I8}, refused},
		{loraFile, "float64", Stored{DType: tensor.F32}, refused},
		{loraFile, "float32", Stored{DType: tensor.I32}, refused},
	} {
		text := strings.NewReplacer("aaaaaaaaaaaaaaaa", c.file, `"float32",[4,4]`, `"`+c.dtype+`",[4,4]`).Replace(smallGraph)
		c.stored.Shape = tensor.Shape{4, 4}
		table, err := NewTable([]*Graph{must(Parse([]byte(text)))(t)}, func(_, _ string) (Stored, bool) { return c.stored, true }, Options{})
		if errors.Is(err, ErrInvalid) != (c.want == refused) || err == nil && table.Version != c.want {
			t.Errorf("%+v of %.9s as %s: error %v, want version %d", c.stored, c.file, c.dtype, err, c.want)
		}
	}
}
