// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arithmetic_test

import (
	"testing"

	"github.com/distorch/distorch/model/arch"
	fluxarch "github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/arithmetic"
)

func TestTableCountsKernelTemporaries(t *testing.T) {
	m := fluxarch.Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 64, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}.Build(arch.Options{})
	file := linear.File{Stored: map[string]tensor.DType{}}
	for name := range m.Weights() {
		file.Stored[name] = tensor.F8E4M3
	}
	p, err := graph.Specialise(m, graph.Dims{"B": 1, "h": 16, "w": 16, "S_txt": 36}, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	var table placement.Model
	for _, r := range p.Runs {
		table.Runs = append(table.Runs, placement.Run{Block: placement.Cost{Linear: float64(r.Block.Cost.LinearFLOPs)}})
	}
	const result = 100 * 448 * 2 // of the single block's first layer
	got := arithmetic.Setup{Work: arithmetic.WorkOf(p, file), InCodes: true}.Table(table).Runs[1].Block.Scratch
	if got < result || got > 2*result || table.Runs[1].Block.Scratch != 0 {
		t.Errorf("the kernels add %d bytes to a copy of the table, want one to two times %d", got, result)
	}
}
