// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonobject"
	"github.com/distorch/distorch/coordinator/comfy/internal/loops"
)

// node is one node of a prompt in ComfyUI's API form.
type node struct {
	class    string
	inputs   *object
	original *object // the node's original JSON
}

// graph is a parsed prompt. ids keeps the order of its nodes.
type graph struct {
	ids   []string
	nodes map[string]node
}

// parseGraph reads a prompt that was validated: every node has a class.
func parseGraph(raw []byte) (graph, error) {
	all, err := parseObject(raw)
	if err != nil {
		return graph{}, fmt.Errorf("prompt: %w", err)
	}
	g := graph{nodes: make(map[string]node, len(all.Members()))}
	for _, m := range all.Members() {
		rest, ok := asObject(m.Value)
		if !ok {
			return graph{}, fmt.Errorf("prompt: node %.40q: %w", m.Name, jsonobject.ErrNotObject)
		}
		n := node{class: rest.Text("class_type"), original: rest}
		if raw, ok := rest.Get("inputs"); ok {
			n.inputs, _ = asObject(raw)
		}
		g.ids = append(g.ids, m.Name)
		g.nodes[m.Name] = n
	}
	return g, nil
}

// encode returns the graph as JSON. Unchanged values keep their original bytes.
func (g graph) encode() json.RawMessage {
	var out object
	for _, id := range g.ids {
		n := g.nodes[id]
		o := n.original.With("class_type", quote(n.class)).With("inputs", n.inputs.JSON())
		out.Set(id, o.JSON())
	}
	return out.JSON()
}

// clone returns a copy whose nodes and inputs can be changed independently.
func (g graph) clone() graph {
	out := graph{ids: append([]string{}, g.ids...), nodes: make(map[string]node, len(g.nodes))}
	for id, n := range g.nodes {
		n.inputs = n.inputs.Clone()
		out.nodes[id] = n
	}
	return out
}

// parseLink parses an input that is connected to another node's output.
func parseLink(raw json.RawMessage) (from string, slot int, ok bool) {
	l, isList := asList(raw)
	if !isList || len(l) != 2 {
		return "", 0, false
	}
	from, ok = asText(l[0])
	return from, slot, ok && json.Unmarshal(l[1], &slot) == nil
}

// findLoopNodes returns the nodes whose values exist only within a loop: the starts and the bodies. If it cannot pair the
// boundaries, it returns all nodes, so that a worker gets the prompt whole.
func (g graph) findLoopNodes(outputs []string) map[string]bool {
	nodes, boundaries := make(map[string]loops.Node, len(g.nodes)), 0
	for id, n := range g.nodes {
		described := loops.Node{Class: n.class}
		for _, m := range n.inputs.Members() {
			if from, _, ok := parseLink(m.Value); ok {
				described.Sources = append(described.Sources, from)
			}
		}
		if nodes[id] = described; n.class == loops.StartClass || n.class == loops.EndClass {
			boundaries++
		}
	}
	if boundaries == 0 {
		return nil
	}
	needed := g.upstream(outputs)
	if boundaries > loops.MaxBoundaries {
		return needed
	}
	found, err := loops.Find(nodes, outputs, slices.Collect(maps.Keys(needed)))
	if err != nil {
		return needed
	}
	inside := map[string]bool{}
	for _, l := range found {
		inside[l.Start] = true
		maps.Copy(inside, l.Body)
	}
	return inside
}
