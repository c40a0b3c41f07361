// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// Stored describes a tensor as its file has it. A quantised tensor has its plain shape.
type Stored struct {
	DType   tensor.DType
	Shape   tensor.Shape
	Product quantised.Product
	// FileBytes is the size of the tensor's file, if a client uploaded it.
	FileBytes tensor.Bytes
	// LooksQuantised is set if the file is marked as plain, and agents of version 1 would dequantise it.
	LooksQuantised bool
}

// isReadableAs reports whether a graph may read the tensor in a dtype. The header of a cluster's file
// does not show the scales that belong to fp8 codes, so only an upload gives the bare codes.
func (s Stored) isReadableAs(d tensor.DType, file string) bool {
	if IsConvertedTo(d) {
		return s.DType.Float()
	}
	return s.DType == d && (strings.HasPrefix(file, BlobPrefix) || d != tensor.F8E4M3 && d != tensor.F8E5M2)
}

// Lookup finds a tensor in a file, which is named as in a graph.
type Lookup func(file, tensorName string) (Stored, bool)

// Options are the choices of NewTable.
type Options struct {
	// Whole makes one block of all weights, for a model that loops over its layers.
	Whole bool
	// Headroom multiplies the memory for inputs and intermediate values, so that somewhat larger
	// graphs need no new plan. Values below 1 mean 1.
	Headroom float64
}

// NewTable returns a table that admits all the graphs. Errors are ErrInvalid.
func NewTable(graphs []*Graph, lookup Lookup, o Options) (*Table, error) {
	b := &tableBuilder{Table: Table{byName: map[string]int{}}, graphs: graphs}
	if err := b.addWeights(lookup); err != nil {
		return nil, err
	}
	b.Version = b.minVersion(lookup)
	b.chooseUses()
	if err := b.placeWeights(o.Whole); err != nil {
		return nil, err
	}
	if err := b.index(); err != nil {
		return nil, fmt.Errorf("build block table: %w", err)
	}
	if err := b.measure(max(o.Headroom, 1)); err != nil {
		return nil, err
	}
	return seal(&b.tableJSON)
}

type tableBuilder struct {
	Table
	graphs []*Graph
}

// steadyValues returns the steady values that a graph's nodes and outputs read, in a fixed order.
func (g *Graph) steadyValues() []*steadyValue {
	values := slices.Clone(g.returned)
	for _, m := range sortedKeys(g.steady) {
		values = append(values, g.steady[m])
	}
	return values
}

// addWeights lists the weights that the graphs read, sorted by name, and their files.
func (b *tableBuilder) addWeights(lookup Lookup) error {
	type use struct {
		*weight
		fileID string
	}
	used, share := map[string]use{}, map[string]tensor.Bytes{}
	for _, g := range b.graphs {
		for _, s := range g.steadyValues() {
			for _, i := range s.sources {
				w := use{&g.weights[i], g.files[g.weights[i].file]}
				first, ok := used[w.name]
				if !ok {
					used[w.name] = w
					share[w.fileID] += g.memory(i)
				} else if first.fileID != w.fileID || first.dtype != w.dtype || !slices.Equal(first.shape, w.shape) {
					return invalidf("it reads the weight %.200q both as %s %v and as %s %v", w.tensor, first.dtype, first.shape, w.dtype, w.shape)
				}
			}
		}
	}
	if len(used) == 0 {
		return invalidf("no output depends on a weight")
	}
	b.Files = sortedKeys(share)
	slices.SortStableFunc(b.Files, func(x, y string) int {
		return cmp.Or(cmp.Compare(strings.Count(x, BlobPrefix), strings.Count(y, BlobPrefix)), cmp.Compare(share[y], share[x]))
	})
	for _, name := range sortedKeys(used) {
		w := used[name]
		stored, ok := lookup(w.fileID, w.tensor)
		switch {
		case !ok:
			return invalidf("file %.21s has no tensor %.200q", w.fileID, w.tensor)
		case !stored.isReadableAs(weightDTypes[w.dtype], w.fileID) || !stored.Shape.ReadAs(w.shape):
			return invalidf("tensor %.200q of file %.21s is %v %v, but the graph reads it as %s %v", w.tensor, w.fileID, stored.DType, stored.Shape, w.dtype, tensor.Shape(w.shape))
		}
		b.byName[name] = len(b.Weights)
		b.Weights = append(b.Weights, tableWeight{
			File: slices.Index(b.Files, w.fileID), Tensor: w.tensor, DType: w.dtype, Shape: w.shape, Stored: stored.DType, Product: stored.Product,
		})
	}
	return nil
}

// The limits of agents that run only tables of version 1.
const (
	version1Files       = 64             // of a graph
	version1UploadBytes = 8 * tensor.GiB // of their cache
)

// minVersion returns the lowest version that agents need for the table's weights.
func (b *tableBuilder) minVersion(lookup Lookup) int {
	for _, g := range b.graphs {
		if len(g.files) > version1Files || slices.ContainsFunc(g.weights, func(w weight) bool { return !IsConvertedTo(weightDTypes[w.dtype]) }) {
			return 2
		}
	}
	var uploaded tensor.Bytes
	isCounted := make([]bool, len(b.Files))
	for _, w := range b.Weights {
		stored, _ := lookup(b.Files[w.File], w.Tensor) // addWeights has found it
		if !isCounted[w.File] {
			uploaded, isCounted[w.File] = uploaded+stored.FileBytes, true
		}
		if stored.LooksQuantised || uploaded > version1UploadBytes {
			return 2
		}
	}
	return 1
}

// chooseUses decides which weights a steady value replaces, and which may stay quantised. Either
// needs all graphs to read the weight in only that way.
func (b *tableBuilder) chooseUses() {
	isShared := make([]bool, len(b.Weights)) // read as it is, or through different recipes
	isDense := make([]bool, len(b.Weights))  // read by something other than a linear layer
	for _, g := range b.graphs {
		for _, s := range g.steadyValues() {
			for _, source := range s.sources {
				i := b.byName[g.weights[source].name]
				if w := &b.Weights[i]; s.recipe == nil || source != s.primary || w.Recipe != nil && w.Recipe.Key != s.recipe.Key {
					isShared[i] = true
				} else {
					w.Recipe = b.renumber(g, s.recipe)
				}
			}
		}
		for source, rows := range g.linearRows() {
			i := b.byName[g.weights[source].name]
			isDense[i] = isDense[i] || rows == 0
			b.Weights[i].Rows = max(b.Weights[i].Rows, rows)
		}
	}
	for i := range b.Weights {
		w := &b.Weights[i]
		if isShared[i] {
			w.Recipe = nil
		}
		if isDense[i] || !IsConvertedTo(weightDTypes[w.DType]) || w.Stored.Bits() >= 16 && !w.Stored.Blocked() || len(w.Shape) != 2 {
			w.Rows = 0
		}
	}
}

// renumber returns a graph's recipe with the table's indices of weights.
func (b *tableBuilder) renumber(g *Graph, r *recipe) *recipe {
	out := *r
	out.Piece.Weights = make([]int, len(r.Piece.Weights))
	for k, w := range r.Piece.Weights {
		out.Piece.Weights[k] = b.byName[g.weights[w].name]
	}
	return &out
}

// linearRows returns the rows that linear layers multiply with each weight that the graph reads. The
// number is 0 for a weight that is also read in any other way.
func (g *Graph) linearRows() map[int]int64 {
	rows, isDense := map[int]int64{}, map[int]bool{}
	for _, s := range g.steadyValues() {
		for _, w := range s.sources {
			rows[w], isDense[w] = 0, isDense[w] || w != s.memory
		}
	}
	for _, s := range g.returned {
		isDense[s.memory] = true
	}
	for _, nd := range g.nodes {
		o := &g.ops[nd.op]
		for k, v := range o.in {
			switch root := g.values[v].root; {
			case !g.isWeight(root):
			case root == v && k == 1 && g.calls[o.call].Op == "linear.default":
				x := g.values[o.in[0]].layout
				rows[v] += x.elements / max(x.size(0), 1)
			default:
				isDense[root] = true
			}
		}
	}
	for w := range rows {
		if isDense[w] {
			rows[w] = 0
		}
	}
	return rows
}

// maxCopies bounds the weights of all parts, as a multiple of the model's weights. A model that
// returns to its blocks would exceed it, and becomes one block.
const maxCopies = 1.5

// placeWeights makes the parts. A weight goes to the part of its module, or to a later part if it
// is read there.
func (b *tableBuilder) placeWeights(whole bool) error {
	groups := newGrouping(b.graphs)
	if of, names := groups.parts(); !whole && of != nil {
		if err := b.assignParts(names, func(name string) int { return of[groups.byWeight[name]] }); err != nil {
			return err
		}
		if len(b.Parts) > 2 && b.copies() <= maxCopies {
			return nil
		}
	}
	if err := b.assignParts([]string{"head", "all", "tail"}, func(string) int { return 1 }); err != nil {
		return err
	}
	if len(b.Parts) == 2 {
		return invalidf("it only returns weights; read them from the file instead")
	}
	return nil
}

func (b *tableBuilder) assignParts(names []string, home func(weight string) int) error {
	held := make([]map[int]bool, len(names))
	for k := range held {
		held[k] = map[int]bool{}
	}
	for _, g := range b.graphs {
		hold := func(values []*steadyValue, part int) {
			for _, s := range values {
				for _, w := range s.sources {
					held[part][b.byName[g.weights[w].name]] = true
				}
			}
		}
		_, err := g.earliestParts(func(values []*steadyValue, part int) (int, error) {
			for _, s := range values {
				if s.primary >= 0 {
					part = max(part, home(g.weights[s.primary].name))
				}
			}
			hold(values, part)
			return part, nil
		})
		if err != nil {
			return err
		}
		hold(g.returned, len(names)-1)
	}
	b.Parts = nil
	taken := map[string]int{}
	for k, name := range names {
		if len(held[k]) == 0 && k > 0 && k < len(names)-1 {
			continue
		}
		if taken[name]++; taken[name] > 1 { // a ControlNet's blocks are named like the model's
			name = fmt.Sprintf("%s#%d", name, taken[name])
		}
		b.Parts = append(b.Parts, tablePart{Name: name, Weights: sortedKeys(held[k])})
	}
	return nil
}

// copies returns the elements of the weights of all parts, divided by those of the model.
func (b *tableBuilder) copies() float64 {
	elements := func(w int) float64 {
		n, _ := b.Weights[w].Shape.Elements() // Parse has bounded it
		return float64(n)
	}
	var placed, distinct float64
	for w := range b.Weights {
		distinct += elements(w)
	}
	for _, p := range b.Parts {
		for _, w := range p.Weights {
			placed += elements(w)
		}
	}
	return placed / distinct
}

// measure sets the limits, and the work of each part, to the largest of any graph.
func (b *tableBuilder) measure(headroom float64) error {
	for _, g := range b.graphs {
		c, err := b.cutGraph(g, nil)
		if err != nil {
			return err
		}
		b.Limits = b.Limits.cover(c.needs)
		for k, piece := range c.pieces {
			p, cost := &b.Parts[k], piece.work.cost()
			p.Linear, p.Attention, p.Moved = max(p.Linear, cost.LinearFLOPs), max(p.Attention, cost.AttentionFLOPs), max(p.Moved, cost.MovedBytes)
			p.Operations, p.Boundary = max(p.Operations, len(piece.Ops)), max(p.Boundary, c.leaving[k])
		}
		b.Activation = max(b.Activation, g.activation())
	}
	grow := func(n tensor.Bytes) tensor.Bytes {
		return graph.Aligned(tensor.Bytes(float64(max(n, 1)) * headroom))
	}
	l := b.Limits
	b.Limits = limits{grow(l.Inputs), grow(l.State), grow(l.Arena), grow(l.Output)}
	for i := range b.Weights {
		if r := b.Weights[i].Recipe; r != nil {
			b.Limits.Arena = max(b.Limits.Arena, graph.Aligned(r.Piece.Peak))
		}
	}
	return nil
}

// activation returns the elements of the smaller side of the product with the most FLOPs.
func (g *Graph) activation() (elements int64) {
	maximum := 0.0
	for _, nd := range g.nodes {
		if o, flops := &g.ops[nd.op], g.work(nd.op).linear; flops > maximum && len(o.out) > 0 {
			maximum, elements = flops, min(g.values[o.in[0]].layout.elements, g.values[o.out[0]].layout.elements)
		}
	}
	return elements
}
