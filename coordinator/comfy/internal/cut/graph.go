// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cut

import (
	"crypto/sha256"
	"fmt"
	"math/big"
	"slices"
)

// workerSet is an immutable set of indices into Problem.Workers.
type workerSet struct{ bits *big.Int }

func (s workerSet) intersect(o workerSet) workerSet {
	return workerSet{new(big.Int).And(s.bits, o.bits)}
}

func (s workerSet) without(index int) workerSet {
	return workerSet{new(big.Int).SetBit(s.bits, index, 0)}
}

func (s workerSet) isEmpty() bool { return s.bits.Sign() == 0 }

// vertex is a node that the outputs need.
type vertex struct {
	Node
	in, out  []*edge
	received []Crossing // links whose values are available already
	isOutput bool
	// isLoader is set for an unassigned node that depends only on such nodes, through live
	// links: a checkpoint loader and its LoRAs, for example. It may run on several workers.
	isLoader bool
	// holdsObject is set if the node's CONDITIONING contains a live object.
	holdsObject bool
	able        workerSet
	signature   Signature
	group       *group
	stage       int
}

// edge is a link between two vertices.
type edge struct {
	Link
	source, target *vertex
	kind           kind
	// isRepeated is set if the target's worker runs the source too.
	isRepeated bool
}

// graph is the working state of one partition.
type graph struct {
	problem  *Problem
	vertices []*vertex // in dependency order
	edges    []*edge   // in the order of their targets
}

// newGraph returns the nodes that the outputs need, restricted to the usable workers.
func newGraph(p *Problem, isUsable func(worker string) bool) (*graph, error) {
	g := &graph{problem: p}
	nodes := make(map[string]Node, len(p.Nodes))
	for _, n := range p.Nodes {
		nodes[n.ID] = n
	}
	visited := map[string]*vertex{}
	var visit func(id string, isOutput bool) *vertex
	outputs := map[string]bool{}
	for _, id := range p.Outputs {
		outputs[id] = true
	}
	visit = func(id string, isOutput bool) *vertex {
		if v := visited[id]; v != nil {
			return v
		}
		v := &vertex{Node: nodes[id], isOutput: isOutput}
		visited[id] = v
		for _, l := range v.Links {
			if p.Available[l.From] {
				v.received = append(v.received, Crossing{To: id, Link: l})
			} else if _, exists := nodes[l.From.Node]; exists {
				g.connect(visit(l.From.Node, outputs[l.From.Node]), v, l)
			}
		}
		g.vertices = append(g.vertices, v)
		return v
	}
	for _, id := range p.Outputs {
		visit(id, true)
	}
	signatures := map[string]Signature{}
	for _, v := range g.vertices {
		v.signature = signNode(v.ID, nodes, signatures)
		g.classify(v)
		g.edges = append(g.edges, v.in...)
		if v.able = g.ableWorkers(v, isUsable); v.able.isEmpty() {
			return nil, &NodeError{Node: v.Node}
		}
	}
	return g, nil
}

func (g *graph) connect(source, target *vertex, l Link) {
	e := &edge{Link: l, source: source, target: target}
	source.out, target.in = append(source.out, e), append(target.in, e)
}

// signNode hashes a node's class and everything above it, without the inputs' literal values.
func signNode(id string, nodes map[string]Node, memo map[string]Signature) Signature {
	if s, ok := memo[id]; ok {
		return s
	}
	memo[id] = Signature{}
	text := []byte(nodes[id].Class)
	for _, l := range nodes[id].Links {
		text = fmt.Appendf(text, "|%s=%x:%d", l.Input, signNode(l.From.Node, nodes, memo), l.From.Slot)
	}
	memo[id] = sha256.Sum256(text)
	return memo[id]
}

func (e *edge) signature() Signature {
	return sha256.Sum256(fmt.Appendf(nil, "%x:%d", e.source.signature, e.From.Slot))
}

// classify sets the kinds of a vertex's inputs and its flags. Its sources are classified already.
func (g *graph) classify(v *vertex) {
	v.isLoader = v.Assigned == "" && !v.isOutput && len(v.received) == 0
	for _, e := range v.in {
		e.kind = kindOfType(e.Type)
		holdsObject := e.Type == conditioning && e.source.holdsObject
		switch {
		case e.kind == live || holdsObject || e.IsInLoop || g.problem.Live[e.From]:
			e.kind = live
		case len(g.problem.Suspected) > 0 && g.problem.Suspected[e.signature()]:
			e.kind = suspected
		case e.kind == unknown && looksLikeModel(e.source, e.Type):
			e.kind = unknownLoad
		}
		v.holdsObject = v.holdsObject || holdsObject || entersConditioning(e.Type)
		v.isLoader = v.isLoader && e.kind == live && e.source.isLoader
	}
	if slices.ContainsFunc(v.out, func(e *edge) bool { return e.IsInLoop }) {
		v.isLoader = false
	}
	// A node that turns a model into data, such as a text encoder, does real work.
	if len(v.in) > 0 && slices.ContainsFunc(v.out, func(e *edge) bool { return kindOfType(e.Type) != live }) {
		v.isLoader = false
	}
}

func (g *graph) ableWorkers(v *vertex, isUsable func(worker string) bool) workerSet {
	bits := new(big.Int)
	for _, w := range v.Able {
		if i, ok := slices.BinarySearch(g.problem.Workers, w); ok && isUsable(w) && (v.Assigned == "" || v.Assigned == w) {
			bits.SetBit(bits, i, 1)
		}
	}
	return workerSet{bits}
}

func (g *graph) names(s workerSet) (out []string) {
	for i, w := range g.problem.Workers {
		if s.bits.Bit(i) == 1 {
			out = append(out, w)
		}
	}
	return out
}
