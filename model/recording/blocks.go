// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// maxBlocks bounds a table. Neighbours are merged if a model has more.
const maxBlocks = 256

// numberedPrefix matches a name up to its first number, or up to that of a nested transformer block.
// A second number directly after the first belongs to it, as in a list of lists of layers.
var numberedPrefix = regexp.MustCompile(`^(.*\.transformer_blocks\.\d+|.*?[./]\d+(?:\.\d+)?)\.`)

// groupOf returns the module that a weight belongs to, and whether that is a numbered one.
func groupOf(name string) (group string, isNumbered bool) {
	if found := numberedPrefix.FindStringSubmatch(name); found != nil {
		return found[1], true
	}
	return name[:max(strings.LastIndexByte(name, '.'), fileTagBytes)], false
}

// group is the weights of one module.
type group struct {
	name       string
	isNumbered bool
	bytes      tensor.Bytes
}

// grouping is the modules of several graphs, in the order in which they are executed.
type grouping struct {
	order    []*group
	byWeight map[string]*group
}

// newGrouping merges the orders of graphs. The graph with the most weights comes first, and each
// further module is inserted after the one before it in its own graph.
func newGrouping(graphs []*Graph) *grouping {
	graphs = slices.Clone(graphs)
	slices.SortStableFunc(graphs, func(a, b *Graph) int { return cmp.Compare(len(b.steady), len(a.steady)) })
	out := &grouping{byWeight: map[string]*group{}}
	byName := map[string]*group{}
	for _, g := range graphs {
		var pending []*group
		var previous *group
		inserted, before := map[*group][]*group{}, map[*group][]*group{}
		isNew := map[*group]bool{}
		for _, w := range g.weightOrder() {
			name, isNumbered := groupOf(g.weights[w].name)
			m := byName[name]
			switch {
			case m == nil:
				m = &group{name: name, isNumbered: isNumbered}
				byName[name], isNew[m] = m, true
				if previous == nil {
					pending = append(pending, m)
				} else {
					inserted[previous] = append(inserted[previous], m)
				}
			case !isNew[m]:
				before[m], pending, previous = append(before[m], pending...), nil, m
			}
			if out.byWeight[g.weights[w].name] == nil {
				out.byWeight[g.weights[w].name] = m
				m.bytes += g.memory(w)
			}
		}
		var merged []*group
		for _, m := range out.order {
			merged = append(append(append(merged, before[m]...), m), inserted[m]...)
		}
		out.order = slices.Concat(merged, pending)
	}
	return out
}

// weightOrder returns the primary weights in the order in which lazy evaluation needs them. It
// follows the longest chain of dependencies first, so that a side branch such as a ControlNet
// advances only as far as the model reads it.
func (g *Graph) weightOrder() (order []int) {
	depth := make([]int, len(g.nodes))
	all := make([]int, len(g.nodes))
	for i, nd := range g.nodes {
		all[i] = i
		for _, before := range nd.after {
			depth[i] = max(depth[i], depth[before]+1)
		}
	}
	visited := make([]bool, len(g.nodes))
	var visit func(nodes []int)
	visit = func(nodes []int) {
		nodes = slices.Clone(nodes)
		slices.SortStableFunc(nodes, func(a, b int) int { return cmp.Compare(depth[b], depth[a]) })
		for _, i := range nodes {
			if visited[i] {
				continue
			}
			visited[i] = true
			visit(g.nodes[i].after)
			for _, s := range g.nodes[i].steady {
				if s.primary >= 0 {
					order = append(order, s.primary)
				}
			}
		}
	}
	visit(all)
	return order
}

// smallFraction divides the typical block's size. Smaller modules join the block before them.
const smallFraction = 8

// parts returns the part of each module, and the names of the head, the blocks and the tail.
// Numbered modules that are not small begin a block. Modules before the first of them are the head,
// and those after the last are the tail. It returns nil if there is no such module.
func (x *grouping) parts() (of map[*group]int, names []string) {
	minimum := x.typicalBytes() / smallFraction
	isBlock := func(m *group) bool { return m.isNumbered && m.bytes >= minimum }
	count := 0
	for _, m := range x.order {
		if isBlock(m) {
			count++
		}
	}
	if count == 0 {
		return nil, nil
	}
	merge, seen := (count+maxBlocks-1)/maxBlocks, 0
	of, names = map[*group]int{}, []string{"head"}
	for _, m := range x.order {
		if isBlock(m) {
			if seen%merge == 0 {
				names = append(names, m.name[fileTagBytes+1:])
			}
			seen++
		}
		if of[m] = len(names) - 1; seen == count && !isBlock(m) {
			of[m] = len(names)
		}
	}
	return of, append(names, "tail")
}

// typicalBytes returns the median size of the numbered modules, weighted by their sizes.
func (x *grouping) typicalBytes() tensor.Bytes {
	var sizes []tensor.Bytes
	var total, sum tensor.Bytes
	for _, m := range x.order {
		if m.isNumbered {
			sizes, total = append(sizes, m.bytes), total+m.bytes
		}
	}
	slices.Sort(sizes)
	for _, n := range sizes {
		if sum += n; 2*sum >= total {
			return n
		}
	}
	return 0
}
