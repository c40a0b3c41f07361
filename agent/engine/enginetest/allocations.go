// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package enginetest

import (
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// CheckRowAllocations fails if an operation that needs one kernel call per row allocates for each row.
func CheckRowAllocations(t *testing.T, s engine.Session) {
	const rows, width = 4096, 16
	var k sketch
	x, factors := k.in("x", graph.F32, 1, rows, width), k.in("factors", graph.F32, 1, rows, 1)
	k.Outputs = append(k.Outputs, k.node(graph.OpMul, graph.Attrs{}, k.value("y", graph.F32, 1, rows, width), x, factors))
	segment := k.segment(t, tensor.F32)
	operands := Draw(segment, false)
	if got := testing.AllocsPerRun(1, func() { Execute(t, s, segment, operands) }); got >= rows {
		t.Errorf("%v allocations for %d rows", got, rows)
	}
}
