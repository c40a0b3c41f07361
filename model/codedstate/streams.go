// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// The axes of a stream [B,S,D].
const (
	batchAxis = iota
	tokenAxis
	channelAxis
	streamRank
)

// extraTextBits are added for text, which has few tokens and influences all the others.
const extraTextBits = 2

// part is a range of a stream's tokens that has its own copy. Its tiles begin at its first token.
type part struct {
	stateCopy graph.Value
	tiled     []graph.Expr // the shape in which it is encoded
	isText    bool
	bits      int
}

// streams maps the name of each stream in a run's state to its parts, in the order of its tokens.
type streams map[string][]*part

// isStream reports whether a value of the state has a variable number of tokens of a fixed width.
func isStream(v graph.Value) bool {
	return len(v.Shape) == streamRank && v.Shape[tokenAxis].Kind != graph.ExprInt && v.Shape[channelAxis].Kind == graph.ExprInt
}

// findStreams divides the streams that the head outputs into parts. It also returns all parts in order.
func findStreams(m *graph.Model, bits int) (streams, []*part) {
	head, state := &m.Head, m.Runs[0].State
	fromPrompt := findDependents(head, func(v graph.Value) bool { return v.Name == "context" })
	fromLatent := findDependents(head, func(v graph.Value) bool { return v.Name == "x" })
	found := streams{}
	var all []*part
	for k, v := range state {
		if !isStream(v) {
			continue
		}
		var rows []graph.Expr
		var parts []*part
		pieces := findConcatenated(head, head.Outputs[k])
		if slices.ContainsFunc(pieces, func(id graph.ValueID) bool { return findProducer(head, id).Op == graph.OpSplit }) {
			pieces = head.Outputs[k : k+1] // a split's output may grow in a smaller request, which a copy must not
		}
		for _, id := range pieces {
			n, isText := head.Values[id].Shape[tokenAxis], fromPrompt[id] && !fromLatent[id]
			if last := len(parts) - 1; last >= 0 && parts[last].isText == isText {
				rows[last] = graph.Sum(rows[last], n)
			} else {
				rows, parts = append(rows, n), append(parts, &part{isText: isText, bits: bits})
			}
		}
		if len(parts) == 1 {
			rows[0] = v.Shape[tokenAxis]
		}
		for i, p := range parts {
			shape := withExtent(v, tokenAxis, rows[i]).Shape
			p.stateCopy = graph.Value{Name: fmt.Sprintf("%s%s.%d", graph.StateCopyPrefix, v.Name, i), Shape: shape, Kind: graph.F32}
			p.tiled = tiledShape(shape, state[:k])
			if p.isText {
				p.bits += extraTextBits
			}
		}
		found[v.Name], all = parts, append(all, parts...)
	}
	return found, all
}

// findConcatenated returns the values whose concatenation along the token axis is id, or else id itself.
func findConcatenated(g *graph.Graph, id graph.ValueID) []graph.ValueID {
	n := findProducer(g, id)
	isJoin := n.Op == graph.OpConcat && n.Attrs.Axis == tokenAxis
	isRename := (n.Op == graph.OpReshape || n.Op == graph.OpCast) && isSameShape(g.Values[n.In[0]].Shape, g.Values[id].Shape)
	if !isJoin && !isRename {
		return []graph.ValueID{id}
	}
	var out []graph.ValueID
	for _, in := range n.In {
		out = append(out, findConcatenated(g, in)...)
	}
	return out
}

// tiledShape returns [B·N,S,D] for a stream [B,N·S,D] that repeats the S tokens of an earlier stream, as
// control videos do. A member owns the same tokens of every repetition, so each must begin a tile. Other
// shapes are returned unchanged.
func tiledShape(shape []graph.Expr, earlier []graph.Value) []graph.Expr {
	tokens := shape[tokenAxis]
	if tokens.Kind != graph.ExprProduct || len(tokens.Args) != 2 {
		return shape
	}
	for _, v := range earlier {
		if isStream(v) && v.Shape[tokenAxis].String() == tokens.Args[1].String() {
			return []graph.Expr{graph.Product(shape[batchAxis], tokens.Args[0]), tokens.Args[1], shape[channelAxis]}
		}
	}
	return shape
}

// afterEntry returns the streams of the state that an entry outputs. It omits a stream that is not a
// concatenation of whole earlier streams.
func (s streams) afterEntry(entry *graph.Graph, state []graph.Value) streams {
	next := streams{}
	for k, v := range state {
		for _, id := range findConcatenated(entry, entry.Outputs[k]) {
			parts := s[entry.Values[id].Name]
			if len(parts) == 0 || !slices.Contains(entry.Inputs, id) {
				delete(next, v.Name)
				break
			}
			next[v.Name] = append(next[v.Name], parts...)
		}
	}
	return next
}

// splitParts returns the rows of stream x that belong to each of its parts.
func (e *editor) splitParts(x graph.ValueID, parts []*part) []graph.ValueID {
	return e.split(x, tokenAxis, rowsOf(parts))
}

// rowsOf returns the number of tokens in each part.
func rowsOf(parts []*part) []graph.Expr {
	rows := make([]graph.Expr, len(parts))
	for i, p := range parts {
		rows[i] = p.stateCopy.Shape[tokenAxis]
	}
	return rows
}
