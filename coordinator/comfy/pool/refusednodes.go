// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	_ "embed"
	"encoding/json"
	"slices"
	"strings"
	"sync"
)

// refusedNodes lists the classes that the node pack refuses for a MODEL of the cluster, each with its reason. A
// trailing * matches any suffix. Other unsupported classes are detected when the prompt runs.
//
//go:embed refused.json
var refusedNodes []byte

// refusalLists is the content of refused.json.
type refusalLists struct {
	Always     map[string]string `json:"always"`
	Unrecorded map[string]string `json:"unless_recorded"`
}

// refusals reads refused.json once.
var refusals = sync.OnceValue(func() (out refusalLists) {
	if err := json.Unmarshal(refusedNodes, &out); err != nil {
		panic("refused.json: " + err.Error()) // a test reads it
	}
	return out
})

// refusalOf returns why a cluster without recorded models cannot run a class, or "".
func refusalOf(class string) string {
	return cmp.Or(findClass(refusals().Always, class), findClass(refusals().Unrecorded, class))
}

// refuses reports whether the worker's node pack refuses a class on this cluster.
func (v *promptView) refuses(class string) bool {
	if v.runsRecorded {
		return findClass(refusals().Always, class) != ""
	}
	return refusalOf(class) != ""
}

func findClass(all map[string]string, class string) string {
	if what, ok := all[class]; ok {
		return what
	}
	for name, what := range all {
		if begin, ok := strings.CutSuffix(name, "*"); ok && strings.HasPrefix(class, begin) {
			return what
		}
	}
	return ""
}

// carriesPatches reports whether an output of this type can carry a model patch to a sampler.
func carriesPatches(kind string) bool {
	return slices.Contains([]string{"MODEL", "GUIDER", "CONDITIONING", "CLIP", "HOOKS", "*", ""}, kind)
}

// outputType returns the type of a class's output, or "" if it is unknown.
func (w *worker) outputType(class string, slot int) string {
	types := w.classes[class].outputs
	if _, ok := loaderOf(class); ok {
		types = []string{"MODEL", "CLIP", "VAE"}
	}
	if slot < 0 || slot >= len(types) {
		return ""
	}
	return types[slot]
}

// edge is a link, seen from one of its ends.
type edge struct {
	node string // at the other end
	kind string // of the output
	slot int
}

// promptView is a prompt as one worker would run it, with an index of its links.
type promptView struct {
	worker       *worker
	graph        graph
	packLoader   *packLoader
	runsRecorded bool // the worker and the cluster run recorded models
	mode         replaceMode
	outgoing     map[string][]edge // by node: the links from its outputs
	incoming     map[string][]edge // by node: the links to its inputs
	upstream     map[string]string // cache of refusedUpstream: a refused class at or before the node
	downstream   map[string]string // cache of refusedDownstream: the same for all nodes that receive its MODEL
}

func (p *Pool) newPromptView(w *worker, g graph) *promptView {
	v := &promptView{worker: w, graph: g, packLoader: p.packLoaderOf(w), runsRecorded: p.canRecord(w), outgoing: map[string][]edge{}, incoming: map[string][]edge{}, upstream: map[string]string{}, downstream: map[string]string{}}
	for _, id := range g.ids {
		for _, m := range g.nodes[id].inputs.Members() {
			if from, slot, ok := parseLink(m.Value); ok {
				kind := w.outputType(g.nodes[from].class, slot)
				v.outgoing[from] = append(v.outgoing[from], edge{id, kind, slot})
				v.incoming[id] = append(v.incoming[id], edge{from, kind, slot})
			}
		}
	}
	return v
}

// usedSlots returns the connected outputs of a node.
func (v *promptView) usedSlots(id string) (out []int) {
	for _, e := range v.outgoing[id] {
		out = append(out, e.slot)
	}
	return out
}

// usesParts reports whether a loader's CLIP or VAE is connected.
func (v *promptView) usesParts(id string) bool {
	return slices.ContainsFunc(v.outgoing[id], func(e edge) bool { return e.slot != 0 })
}

// refusedClass returns the class of a node that keeps a loader's model from running on the cluster, or "". Such a node
// receives the MODEL, or changes another input of a node that does.
func (v *promptView) refusedClass(id string) string { return v.refusedDownstream(id, 0) }

// maxLinkDepth limits the search along links. The output of a longer chain never runs.
const maxLinkDepth = 10_000

func (v *promptView) refusedDownstream(id string, depth int) string {
	if class, ok := v.downstream[id]; ok || depth > maxLinkDepth {
		return class
	}
	v.downstream[id] = "" // ends the recursion in a cycle
	for _, e := range v.outgoing[id] {
		if e.kind != "MODEL" && e.kind != "GUIDER" && e.kind != "*" && e.kind != "" {
			continue
		}
		if class := cmp.Or(v.refusedUpstream(e.node, 0), v.refusedDownstream(e.node, depth+1)); class != "" {
			v.downstream[id] = class
			break
		}
	}
	return v.downstream[id]
}

func (v *promptView) refusedUpstream(id string, depth int) string {
	if class, ok := v.upstream[id]; ok || depth > maxLinkDepth {
		return class
	}
	v.upstream[id] = "" // ends the recursion in a cycle
	if class := v.graph.nodes[id].class; v.refuses(class) {
		v.upstream[id] = class
		return class
	}
	for _, e := range v.incoming[id] {
		if !carriesPatches(e.kind) {
			continue
		}
		if class := v.refusedUpstream(e.node, depth+1); class != "" {
			v.upstream[id] = class
			break
		}
	}
	return v.upstream[id]
}
