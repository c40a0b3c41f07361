// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate

import (
	"fmt"

	"github.com/distorch/distorch/model/graph"
)

// blockRewriter moves the K and V of a block's attentions from the streams to their copies.
type blockRewriter struct {
	*editor
	*dataflow
	original *graph.Graph
	streams  streams
	largest  graph.Dims                      // for comparing extents
	copies   map[*part]graph.ValueID         // the latest copy of each part
	coded    map[graph.ValueID]graph.ValueID // caches fromCopy
}

// rewriteBlock returns a run's block with the copies of all parts as further inputs and outputs.
func rewriteBlock(run *graph.Run, current streams, parts []*part, largest graph.Dims) (graph.Graph, error) {
	flow, err := analyse(&run.Block, run.State)
	if err != nil {
		return graph.Graph{}, err
	}
	g := unfuse(&run.Block, flow)
	if flow, err = analyse(&g, run.State); err != nil {
		return graph.Graph{}, err
	}
	for id, isRead := range flow.toKeys {
		if name := flow.residuals[graph.ValueID(id)]; isRead && name != "" && len(current[name]) == 0 {
			return graph.Graph{}, fmt.Errorf("%s is not a concatenation of the head's streams", name)
		}
	}
	r := &blockRewriter{
		editor: newEditor(&g), dataflow: flow, original: &g, streams: current, largest: largest,
		copies: map[*part]graph.ValueID{}, coded: map[graph.ValueID]graph.ValueID{},
	}
	r.Nodes = nil
	for _, p := range parts {
		r.copies[p] = r.addInput(p.stateCopy)
	}
	for _, n := range g.Nodes {
		if n.Op != graph.OpAttention {
			r.keepNode(n)
			continue
		}
		r.replaceOperands(keysAndValues(&n))
		r.keepNode(n)
		r.separateTextQueries()
	}
	for _, p := range parts {
		r.addOutput(r.copies[p])
	}
	return r.prune(), nil
}

// replaceOperands makes all later nodes read K and V as computed from the copies. This includes the pieces
// of a concatenated operand, so that a second reader of V does not need a second projection.
func (r *blockRewriter) replaceOperands(ids []graph.ValueID) {
	for _, id := range ids {
		r.replaced[id] = r.fromCopy(id)
		if n := findProducer(r.original, id); n.Op == graph.OpConcat {
			r.replaceOperands(n.In)
		}
	}
}

// fromCopy returns the counterpart of a value that is computed from the copies instead of the streams. It
// duplicates the nodes that are needed, which share their weights and side inputs with the originals.
func (r *blockRewriter) fromCopy(id graph.ValueID) graph.ValueID {
	if !r.fromStream[id] {
		return id
	}
	if known, ok := r.coded[id]; ok {
		return known
	}
	if name := r.residuals[id]; name != "" {
		r.coded[id] = r.codeStream(id, r.streams[name])
		return r.coded[id]
	}
	n := findProducer(r.original, id)
	n.In = mapIDs(n.In, r.fromCopy)
	n.Out = mapIDs(n.Out, func(out graph.ValueID) graph.ValueID {
		r.coded[out] = r.addValue(r.counterpart(out))
		return r.coded[out]
	})
	r.Nodes = append(r.Nodes, n)
	return r.coded[id]
}

// counterpart declares a value with the kind and shape of id.
func (r *blockRewriter) counterpart(id graph.ValueID) graph.Value {
	v := r.Values[id]
	v.Name += ".coded"
	return v
}

// codeStream updates the copies of stream x, and returns their concatenation in the kind of x.
func (r *blockRewriter) codeStream(x graph.ValueID, parts []*part) graph.ValueID {
	var decoded []graph.ValueID
	for i, rows := range r.splitParts(x, parts) {
		r.updateCopy(parts[i], rows)
		decoded = append(decoded, r.apply(graph.OpCast, graph.Attrs{}, r.counterpart(rows), r.copies[parts[i]]))
	}
	return r.concat(r.counterpart(x), tokenAxis, decoded)
}

// updateCopy adds the quantised difference between x and a part's copy to that copy.
func (r *blockRewriter) updateCopy(p *part, x graph.ValueID) {
	name, attrs := r.Values[x].Name, graph.Attrs{Bits: p.bits}
	tiles := graph.CeilDiv(p.tiled[tokenAxis], graph.Int(graph.StateTileRows))
	words := graph.Int(graph.StateTileWords(p.tiled[channelAxis].Value, p.bits))
	codesType := graph.Value{Name: name + ".codes", Kind: graph.F32, Shape: []graph.Expr{p.tiled[batchAxis], tiles, words}}
	before := r.reshape(r.copies[p], p.tiled)
	codes := r.apply(graph.OpStateEncode, attrs, codesType, r.reshape(x, p.tiled), before)
	after := r.apply(graph.OpStateDecode, attrs, graph.Value{Name: name + ".decoded", Kind: graph.F32, Shape: p.tiled}, codes, before)
	r.copies[p] = r.reshape(after, p.stateCopy.Shape)
}
