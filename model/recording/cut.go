// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"cmp"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }

// cutter assigns the nodes of a graph to the parts of a table: the head, the blocks and the tail.
//
// A node that reads weights belongs to the first part that has them and follows the node's
// dependencies. So the order of recording does not matter: a ControlNet that ran first is
// interleaved with the model, and two conditions pass through the blocks together. Other nodes go
// to the side of each cut where fewer bytes cross it.
type cutter struct {
	g         *Graph
	steps     *budget
	latest    []int // by node: the last possible part
	remaining []int // by memory: unassigned nodes that touch it, and one more for an output
}

// cut returns the nodes of each part, and the memories that leave each part but the last.
// earliest is the first possible part of each node. It is final for those that read weights.
func (g *Graph) cut(earliest []int, parts int, steps *budget) (nodes, crossing [][]int, err error) {
	c := newCutter(g, earliest, parts, steps)
	arriving := make([][]int, parts)
	for i, part := range earliest {
		arriving[part] = append(arriving[part], i)
	}
	var waiting, live []int
	for i := range g.inputs {
		live = append(live, len(g.weights)+i)
	}
	for part := range parts {
		waiting = append(waiting, arriving[part]...)
		slices.Sort(waiting)
		var chosen []int
		if chosen, waiting, err = c.choose(waiting, part); err != nil {
			return nil, nil, err
		}
		for _, i := range chosen {
			live = append(live, g.ops[g.nodes[i].op].out...)
		}
		live = slices.DeleteFunc(live, func(m int) bool { return c.remaining[m] == 0 })
		nodes, crossing = append(nodes, chosen), append(crossing, slices.Clone(live))
		if err := steps.spend(len(live)); err != nil {
			return nil, nil, err
		}
	}
	return nodes, crossing[:parts-1], nil
}

func newCutter(g *Graph, earliest []int, parts int, steps *budget) *cutter {
	c := &cutter{g: g, steps: steps, latest: make([]int, len(g.nodes)), remaining: make([]int, len(g.values))}
	for i := range c.latest {
		c.latest[i] = parts - 1
	}
	for i, nd := range slices.Backward(g.nodes) {
		if slices.ContainsFunc(nd.steady, func(s *steadyValue) bool { return s.primary >= 0 }) {
			c.latest[i] = earliest[i]
		}
		for _, before := range nd.after {
			c.latest[before] = min(c.latest[before], c.latest[i])
		}
		for _, m := range nd.touches {
			c.remaining[m]++
		}
	}
	for _, m := range g.outputs {
		c.remaining[m]++
	}
	return c
}

// choose splits the waiting nodes into those of a part and those that wait longer. Of each chain of
// optional nodes it takes the prefix after which the fewest bytes are live.
func (c *cutter) choose(waiting []int, part int) (chosen, rest []int, err error) {
	var optional []int
	for _, i := range waiting {
		if err := c.steps.spend(1 + len(c.g.nodes[i].touches) + len(c.g.nodes[i].after)); err != nil {
			return nil, nil, err
		}
		if c.latest[i] > part {
			optional = append(optional, i)
			continue
		}
		c.assign(i)
		chosen = append(chosen, i)
	}
	for _, chain := range c.chains(optional) {
		best := 0
		var growth, minimum tensor.Bytes
		for k, i := range chain {
			if growth += c.assign(i); growth < minimum {
				best, minimum = k+1, growth
			}
		}
		for _, i := range chain[best:] {
			for _, m := range c.g.nodes[i].touches {
				c.remaining[m]++
			}
		}
		chosen, rest = append(chosen, chain[:best]...), append(rest, chain[best:]...)
	}
	slices.Sort(chosen)
	return chosen, rest, nil
}

// assign counts a node as executed, and returns by how many bytes the live memories grow.
func (c *cutter) assign(i int) (growth tensor.Bytes) {
	nd := &c.g.nodes[i]
	for _, m := range nd.touches {
		if c.g.values[m].maker == nd.op {
			growth += c.g.memory(m)
		}
		if c.remaining[m]--; c.remaining[m] == 0 {
			growth -= c.g.memory(m)
		}
	}
	return growth
}

// chains groups nodes that depend on each other (union-find). Each group keeps the nodes' order.
func (c *cutter) chains(nodes []int) [][]int {
	parent := make(map[int]int, len(nodes))
	find := func(i int) int {
		for parent[i] != i {
			parent[i] = parent[parent[i]]
			i = parent[i]
		}
		return i
	}
	for _, i := range nodes {
		parent[i] = i
		for _, before := range c.g.nodes[i].after {
			if _, ok := parent[before]; ok {
				parent[find(i)] = find(before)
			}
		}
	}
	var chains [][]int
	index := map[int]int{}
	for _, i := range nodes {
		k, ok := index[find(i)]
		if !ok {
			k, chains = len(chains), append(chains, nil)
			index[find(i)] = k
		}
		chains[k] = append(chains[k], i)
	}
	return chains
}

// earliestParts returns the first possible part of each node. place gives the part of a node's
// steady values, which is at least from.
func (g *Graph) earliestParts(place func(values []*steadyValue, from int) (int, error)) ([]int, error) {
	earliest := make([]int, len(g.nodes))
	for i, nd := range g.nodes {
		from := 0
		for _, before := range nd.after {
			from = max(from, earliest[before])
		}
		var err error
		if earliest[i], err = place(nd.steady, from); err != nil {
			return nil, err
		}
	}
	return earliest, nil
}
