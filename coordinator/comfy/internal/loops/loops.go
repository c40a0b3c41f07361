// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package loops pairs the Start Loop and End Loop nodes of a prompt by ComfyUI's rules, and finds the nodes
// between them. ComfyUI runs such a loop by copying its body, so the whole loop must be in one worker's prompt.
//
// Only coordinator/comfy/pool and coordinator/comfy/internal/validate import it. It does no I/O.
package loops

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// The classes of a loop's boundaries. /api/object_info does not mark them.
const (
	StartClass = "StartLoop"
	EndClass   = "EndLoop"
)

// MaxBoundaries is the number of boundaries up to which callers should call Find, whose time grows with its square.
const MaxBoundaries = 256

// Node is one node of a prompt.
type Node struct {
	Class   string
	Sources []string // the nodes that its inputs are linked to
	// Accumulate is the source of the input accumulate, or "".
	Accumulate string
}

// Loop is a pair of boundaries.
type Loop struct {
	Start, End string
	Body       map[string]bool // the nodes between them
}

// Error is a structure that ComfyUI refuses, with its type and texts.
type Error struct {
	Type, Message, Details string
	Nodes                  []string // at fault, sorted
	Outputs                []string // that cannot run because of them, sorted
}

type set = map[string]bool

// links maps a node to its neighbours in one direction.
type links map[string][]string

// reach returns the given nodes and all that they lead to. It includes a node of stop, but does not pass it.
func (l links) reach(from []string, stop set) set {
	found := set{}
	for pending := slices.Clone(from); len(pending) > 0; {
		id := pending[len(pending)-1]
		pending = pending[:len(pending)-1]
		if !found[id] && !stop[id] {
			pending = append(pending, l[id]...)
		}
		found[id] = true
	}
	return found
}

// nearest returns the nodes of wanted that id leads to without passing another of them, sorted.
func (l links) nearest(id string, wanted set) []string { return common(l.reach(l[id], wanted), wanted) }

func common(a, b set) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(b)), func(id string) bool { return !a[id] })
}

// graph is the part of a prompt that would run.
type graph struct {
	nodes            map[string]Node
	sources, targets links
	outputs          set
	starts, ends     set // without a partner so far
}

func newGraph(nodes map[string]Node, outputs []string, included set) *graph {
	g := &graph{nodes: nodes, sources: links{}, targets: links{}, outputs: set{}, starts: set{}, ends: set{}}
	for _, id := range outputs {
		g.outputs[id] = true
	}
	for id, n := range nodes {
		if included != nil && !included[id] {
			continue
		}
		switch n.Class {
		case StartClass:
			g.starts[id] = true
		case EndClass:
			g.ends[id] = true
		}
		for _, from := range n.Sources {
			if included == nil || included[from] {
				g.sources[id], g.targets[from] = append(g.sources[id], from), append(g.targets[from], id)
			}
		}
	}
	return g
}

// selectNodes returns the needed nodes, and those that close a loop around an output.
func selectNodes(nodes map[string]Node, outputs, needed []string) set {
	whole, included := newGraph(nodes, outputs, nil), set{}
	for _, id := range needed {
		included[id] = true
	}
	below := whole.targets.reach(outputs, whole.starts)
	maps.DeleteFunc(below, func(id string, _ bool) bool { return whole.starts[id] && !included[id] })
	maps.Copy(included, below)
	maps.Copy(included, whole.sources.reach(common(below, whole.ends), whole.starts))
	return included
}

// Find returns the loops that the outputs run, inner ones first. needed are the outputs and the nodes that they depend on.
func Find(nodes map[string]Node, outputs, needed []string) ([]Loop, *Error) {
	g := newGraph(nodes, outputs, selectNodes(nodes, outputs, needed))
	endsAbove, startsBelow := links{}, links{}
	for id := range g.ends {
		endsAbove[id] = g.sources.nearest(id, g.ends)
	}
	for id := range g.starts {
		startsBelow[id] = g.targets.nearest(id, g.starts)
	}
	var found []Loop
	for len(g.ends) > 0 {
		open := slices.Sorted(maps.Keys(g.ends))
		i := slices.IndexFunc(open, func(id string) bool {
			return !slices.ContainsFunc(endsAbove[id], func(above string) bool { return g.ends[above] })
		})
		if i < 0 { // The ends form a cycle, which is not an error of loops.
			return nil, nil
		}
		loop, err := g.pair(open[i], startsBelow)
		if err != nil {
			return nil, err
		}
		found = append(found, loop)
	}
	if open := slices.Sorted(maps.Keys(g.starts)); len(open) > 0 {
		return nil, g.fail("loop_start_without_end", "Start Loop has no End Loop", open, "Start Loops without End Loops: %s", strings.Join(open, ", "))
	}
	for _, l := range found {
		if from := nodes[l.End].Accumulate; from == l.Start || l.Body[from] {
			return nil, g.fail("loop_accumulate_from_body", "End Loop accumulate depends on its loop body", []string{l.Start, l.End, from},
				"End Loop %s accumulate is driven by loop node %s under Start Loop %s", l.End, from, l.Start)
		}
	}
	return found, nil
}

// pair closes the innermost open loop above end, and checks that all of its body leads to end.
func (g *graph) pair(end string, startsBelow links) (Loop, *Error) {
	candidates := g.sources.nearest(end, g.starts)
	if len(candidates) == 0 {
		return Loop{}, g.fail("loop_end_without_start", "End Loop has no Start Loop", []string{end}, "End Loop %s has no available Start Loop", end)
	}
	innermost := slices.Clone(candidates)
	for _, outer := range candidates {
		nested := startsBelow.reach([]string{outer}, nil)
		innermost = slices.DeleteFunc(innermost, func(id string) bool { return !nested[id] })
	}
	if len(innermost) != 1 {
		return Loop{}, g.fail("ambiguous_loop_nesting", "End Loop has ambiguous Start Loops", append(candidates, end),
			"End Loop %s can close multiple unrelated Start Loops: %s", end, strings.Join(candidates, ", "))
	}
	start, exits := innermost[0], maps.Clone(g.ends)
	for id := range g.outputs {
		if len(g.targets[id]) == 0 {
			exits[id] = true
		}
	}
	if escapes := slices.DeleteFunc(g.targets.nearest(start, exits), func(id string) bool { return id == end }); len(escapes) > 0 {
		return Loop{}, g.fail("loop_escape", "Loop body is not closed", append(escapes, start, end),
			"Start Loop %s reaches %s without passing through End Loop %s", start, strings.Join(escapes, ", "), end)
	}
	delete(g.starts, start)
	delete(g.ends, end)
	body := g.targets.reach(g.targets[start], set{end: true})
	delete(body, end)
	return Loop{start, end, body}, nil
}

func (g *graph) fail(kind, message string, nodes []string, details string, args ...any) *Error {
	return &Error{
		Type: kind, Message: message, Details: fmt.Sprintf(details, args...),
		Nodes: slices.Compact(slices.Sorted(slices.Values(nodes))), Outputs: common(g.targets.reach(nodes, nil), g.outputs),
	}
}
