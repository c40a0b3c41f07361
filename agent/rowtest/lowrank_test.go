// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rowtest

import (
	"testing"

	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Both halves of a low-rank change are compared, also where a member has a part of the columns.
func TestLowRank(t *testing.T) {
	e, err := native.New(native.Config{ISA: isa.Supported()[0], Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	s, err := e.Open(t.Context(), native.CPU)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close() }()
	down := product{op: graph.OpLowRank, name: "down", rows: 64, in: 48, out: 8}
	up := product{op: graph.OpLowRankAdd, name: "up", rows: 64, in: 8, out: 96}
	of := New(s)
	for name, p := range map[string]pair{
		"down": {whole: down, part: product{op: down.op, name: "down", rows: 21, in: 48, out: 8}, firstRow: 43, dtype: tensor.BF16},
		"up":   {whole: up, part: product{op: up.op, name: "up", rows: 21, in: 8, out: 32}, first: 32, firstRow: 43, dtype: tensor.F32},
	} {
		if err := of.try(t.Context(), p, 0); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}
