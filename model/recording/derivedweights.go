// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
)

// steadyValue is a memory that nodes read and that depends on weights alone.
type steadyValue struct {
	memory  int
	sources []int // weights, by their index in the graph
	primary int   // the largest of them; -1 if there is none
	// recipe is set if the value has the layout of its primary weight, so that it can replace it. The
	// recipe's weights are indices in the graph.
	recipe *recipe
}

// recipe computes a value that replaces a weight.
type recipe struct {
	Key   string `json:"key"` // digest of the operations and of the weights' names
	Piece piece  `json:"piece"`
}

// steadyValue returns the description of a steady memory, whose first reader is the given operation.
func (g *Graph) steadyValue(m, reader int, steps *budget) (*steadyValue, error) {
	if s := g.steady[m]; s != nil {
		return s, steps.spend(len(s.sources))
	}
	s := &steadyValue{memory: m, sources: []int{m}, primary: m}
	g.steady[m] = s
	if g.isWeight(m) {
		return s, nil
	}
	b := newPieceBuilder(g, steps, nil)
	if err := b.require([]int{m}); err != nil {
		return nil, err
	}
	p, err := b.build(nil, []slot{{m, 0}})
	if err != nil {
		return nil, err
	}
	s.sources, s.primary = p.Weights, -1
	for _, w := range s.sources {
		if s.primary < 0 || g.values[w].layout.elements > g.values[s.primary].layout.elements {
			s.primary = w
		}
	}
	isFinal := slices.Max(g.writers[m]) < reader // no reader sees it half written
	if s.primary < 0 || !isFinal || !isSameLayout(g.values[m].layout, g.values[s.primary].layout) {
		return s, nil
	}
	s.recipe = &recipe{Piece: *p}
	s.recipe.Key, err = g.recipeKey(*p)
	return s, err
}

func isSameLayout(a, b *layout) bool {
	return a.dtype == b.dtype && slices.Equal(a.shape, b.shape) && slices.Equal(a.strides, b.strides)
}

func (g *Graph) recipeKey(p piece) (string, error) {
	h := sha256.New()
	for _, w := range p.Weights {
		_, _ = fmt.Fprintf(h, "%q %s %v\n", g.weights[w].name, g.weights[w].dtype, g.weights[w].shape) // a hash takes every write
	}
	p.Weights = nil
	text, err := p.encode()
	if err != nil {
		return "", fmt.Errorf("encode a value made of weights: %w", err)
	}
	_, _ = fmt.Fprintf(h, "%s\n", text)
	return hex.EncodeToString(h.Sum(nil)[:16]), nil
}
