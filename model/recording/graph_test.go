// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

const smallGraph = `{"version":1,"files":["aaaaaaaaaaaaaaaa"],
"calls":[{"op":"linear.default","args":[],"results":[[["float32",[2,4],[4,1],0],null]],"writes":[]},
{"op":"slice.Tensor","args":[],"results":[[["float32",[1,4],[4,1],4],0]],"writes":[]},
{"op":"mul_.Scalar","args":[],"results":[[["float32",[1,4],[4,1],4],0]],"writes":[0]},
{"op":"einsum.default","args":["...ik,jk->...ij"],"results":[[["float32",[2,4],[4,1],0],null]],"writes":[]}],
"weights":[[0,"blocks.0.weight","float32",[4,4]]],"inputs":[["float32",[2,4],[4,1],0]],
"ops":[[0,1,0],[1,2],[2,3],[3,2,0]],"outputs":[4]}`

func TestParseRejectsFaultyGraphs(t *testing.T) {
	for _, c := range []struct{ old, replacement, want string }{
		{`"version":1`, `"version":2`, "update distorch"},
		{`"version":1`, `"version":1,"code":""`, "unknown field"},
		{`"outputs":[4]}`, `"outputs":[4]} 1`, "text follows"},
		{`aaaaaaaaaaaaaaaa`, `../../etc/passwd`, "neither a model's id"},
		{`[0,"blocks.0`, `[1,"blocks.0`, "lists 1 files"},
		{`blocks.0.weight`, `blocks.{i}.weight`, "cannot be the name"},
		{`"float32",[4,4]`, `"complex128",[4,4]`, "one of the dtypes"},
		{`[1,4],[4,1],4],0]],"writes":[]`, `[1,4],[4,1],5],0]],"writes":[]`, "outside its memory"},
		{`[1,4],[4,1],4],0]],"writes":[]`, `[1,4],[4,-1],4],0]],"writes":[]`, "negative"},
		{`"inputs":[["float32",[2,4]`, `"inputs":[["float32",[4611686018427387904,4]`, "more than"},
		{`"inputs":[["float32"`, `"inputs":[["object"`, "unknown dtype"},
		{`[0,1,0]`, `[0,2,0]`, "no earlier operation made"},
		{`[0,1,0]`, `[9,1,0]`, "names no call"},
		{`[1,2]`, `[1,0]`, "writes into the weight"},
		{`[2,3]`, `[2]`, "writes into"},
		{`4],0]],"writes":[0]`, `4],0],[["int8",[],[],0],0]],"writes":[0]`, "writes into 2 of its 1"},
		{`linear.default`, strings.Repeat("x", maxNameBytes+1), "has a name of more than"},
		{`"inputs":[`, `"inputs":[` + strings.Repeat(`["complex128",[68719476736],[1],0],`, 1025), "together"},
		{`"outputs":[4]`, `"outputs":[3]`, "is a view"},
		{`"ops":[`, `"ops":[` + strings.Repeat(`[0,1,0],`, maxOperations), "the limit is 65536"},
		{`"ops":[`, `"ops":[` + strings.Repeat(" ", MaxBytes), "the limit is 8388608"},
	} {
		_, err := Parse([]byte(strings.Replace(smallGraph, c.old, c.replacement, 1)))
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("with %.60s: got %v, want %q", c.replacement, err, c.want)
		}
	}
}

func TestEinsumCountsAsProduct(t *testing.T) {
	g := must(Parse([]byte(smallGraph)))(t)
	if got := g.work(3).linear; got != 2*2*4*4 {
		t.Errorf("einsum takes %g FLOPs", got)
	}
}

// Any number of operations may share a call, so its size must not add to the cost of each.
func TestLongEquationIsNotDecoded(t *testing.T) {
	g := must(Parse([]byte(strings.Replace(smallGraph, "...ik,", strings.Repeat("i", 1<<16), 1))))(t)
	if n := testing.AllocsPerRun(1, func() { einsumFLOPs(&g.calls[3], nil) }); n > 1 {
		t.Errorf("it took %g allocations", n)
	}
}

func TestQuadraticWorkIsRefused(t *testing.T) {
	b := &builder{}
	x, w := b.input(4), b.weight(modelFile, "w", 4)
	for range 5000 { // each link is read, so each would be derived from the start
		w = b.op("neg.default", w.shape, w)
		x = b.op("add.Tensor", x.shape, x, w)
	}
	if _, err := Parse(b.json(x)); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "smaller graph") {
		t.Errorf("got %v", err)
	}
}

func TestDamagedTableIsNamed(t *testing.T) {
	encoded := tableOf(t, must(Parse([]byte(smallGraph)))(t)).Encode()
	if _, err := DecodeTable(encoded[:len(encoded)/2]); err == nil || !strings.Contains(err.Error(), "damaged") {
		t.Errorf("got %v", err)
	}
}

// FuzzGraph holds that a graph is either invalid, or admitted by the table that is made of it.
func FuzzGraph(f *testing.F) {
	f.Add([]byte(smallGraph))
	f.Add(transformer{tokens: 2, control: true}.json(f))
	f.Add(transformer{tokens: 2, lora: "mul.Scalar"}.json(f))
	f.Fuzz(func(t *testing.T, data []byte) {
		g, err := Parse(data)
		var table *Table
		if err == nil {
			table, err = NewTable([]*Graph{g}, lookupIn(tensor.F8E4M3, g), Options{})
		}
		if err == nil {
			_, err = table.Bind(g, nil, tensor.BF16)
		}
		if err != nil && !errors.Is(err, ErrInvalid) {
			t.Fatal(err)
		}
	})
}

func FuzzDecodeTable(f *testing.F) {
	f.Add(tableOf(f, transformer{tokens: 2, lora: "mul.Scalar"}.graph(f)).Encode())
	f.Fuzz(func(t *testing.T, data []byte) {
		if table, err := DecodeTable(data); err == nil && !bytes.Equal(table.Encode(), data) {
			t.Fatal("a decoded table encodes differently")
		}
	})
}
