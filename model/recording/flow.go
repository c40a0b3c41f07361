// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// flow is the data flow of a graph. A memory is identified by the value that owns it.
//
// A memory is steady if it depends on weights alone. It never crosses a cut: each piece that reads
// it computes it again, unless it has replaced a weight. All other memories are moving.
type flow struct {
	writers [][]int // by memory: the live operations that create it or write into it, in order
	moving  []bool  // by memory
	nodes   []node  // the live operations on moving memories, in order
	steady  map[int]*steadyValue
	// returned are the weights that are outputs of the graph.
	returned []*steadyValue
}

// node is an operation that belongs to exactly one block.
type node struct {
	op      int
	after   []int          // nodes that it must follow
	touches []int          // moving memories that it reads, writes or creates, each once
	steady  []*steadyValue // that it reads
}

func (g *Graph) analyse() error {
	if size := g.totalMemory(); size > maxMemory {
		return invalidf("its values take %v together, and the limit is %v", size, tensor.Bytes(maxMemory))
	}
	live := g.findLive()
	g.writers = make([][]int, len(g.values))
	readers := make([][]int, len(g.values))
	flops := 0.0
	for _, n := range live {
		for _, m := range g.targets(n) {
			g.writers[m] = append(g.writers[m], n)
		}
		for _, m := range g.reads(n) {
			readers[m] = append(readers[m], n)
		}
		w := g.work(n)
		flops += w.linear + w.attention
	}
	if flops > maxFLOPs {
		return invalidf("it takes %.3g FLOPs, and the limit is %.3g", flops, float64(maxFLOPs))
	}
	isNode := g.markMoving(readers)
	return g.linkNodes(slices.DeleteFunc(live, func(n int) bool { return !isNode[n] }))
}

func (g *Graph) totalMemory() (size tensor.Bytes) {
	for v := range g.values {
		if g.values[v].root == v {
			size += g.memory(v)
		}
	}
	return size
}

// findLive returns the operations that an output depends on, without views (dead code elimination).
func (g *Graph) findLive() (live []int) {
	needed := make([]bool, len(g.values))
	for _, m := range g.outputs {
		needed[m] = true
	}
	for n := range slices.Backward(g.ops) {
		if !slices.ContainsFunc(g.targets(n), func(m int) bool { return needed[m] }) {
			continue
		}
		live = append(live, n)
		for _, m := range g.reads(n) {
			needed[m] = true
		}
	}
	slices.Reverse(live)
	return live
}

// markMoving sets g.moving, and returns for each operation whether it is a node. Outputs count as
// moving, because they have to travel to the last block.
func (g *Graph) markMoving(readers [][]int) []bool {
	g.moving = make([]bool, len(g.values))
	isNode := make([]bool, len(g.ops))
	todo := slices.DeleteFunc(slices.Clone(g.outputs), g.isWeight)
	for i := range g.inputs {
		todo = append(todo, len(g.weights)+i)
	}
	for len(todo) > 0 {
		m := todo[len(todo)-1]
		if todo = todo[:len(todo)-1]; g.moving[m] {
			continue
		}
		g.moving[m] = true
		for _, n := range slices.Concat(readers[m], g.writers[m]) {
			if !isNode[n] {
				isNode[n] = true
				todo = append(todo, g.targets(n)...)
			}
		}
	}
	return isNode
}

// linkNodes makes the nodes. A node follows the last write of each memory that it uses, and a write
// also follows the reads before it.
func (g *Graph) linkNodes(ops []int) error {
	steps := maxSteadySteps
	g.steady = map[int]*steadyValue{}
	lastWrite, readSince := map[int]int{}, map[int][]int{}
	for i, n := range ops {
		nd := node{op: n, touches: slices.Clone(g.ops[n].out)}
		for _, m := range g.reads(n) {
			if !g.moving[m] {
				s, err := g.steadyValue(m, n, &steps)
				if err != nil {
					return err
				}
				nd.steady = append(nd.steady, s)
				continue
			}
			if w, ok := lastWrite[m]; ok {
				nd.after = append(nd.after, w)
			}
			nd.touches, readSince[m] = append(nd.touches, m), append(readSince[m], i)
		}
		for _, m := range g.targets(n) {
			nd.after = append(nd.after, slices.DeleteFunc(readSince[m], func(r int) bool { return r == i })...)
			lastWrite[m], readSince[m] = i, nil
		}
		g.nodes = append(g.nodes, nd)
	}
	for _, m := range g.outputs {
		if g.isWeight(m) {
			g.returned = append(g.returned, &steadyValue{memory: m, sources: []int{m}, primary: m})
		}
	}
	return nil
}
