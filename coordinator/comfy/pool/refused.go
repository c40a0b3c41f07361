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

// refusedNodes are the classes that the node pack refuses for a MODEL of the cluster,
// with what they do; * stands for any end. What is not in it is found out by running.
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

// refusalOf returns what a class does that a cluster without recorded models cannot, or "".
func refusalOf(class string) string {
	return cmp.Or(findClass(refusals().Always, class), findClass(refusals().Unrecorded, class))
}

// refuses reports whether the worker's node pack refuses a class on this cluster.
func (v *view) refuses(class string) bool {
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

// carries tells the types of outputs by which a change of a model reaches its sampler.
func carries(kind string) bool {
	return slices.Contains([]string{"MODEL", "GUIDER", "CONDITIONING", "CLIP", "HOOKS", "*", ""}, kind)
}

// output is the type of a class's output, "" where it is not known.
func (w *worker) output(class string, slot int) string {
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
	node string // at the other
	kind string // of the output
	slot int
}

// view is a prompt as one worker would run it, its links read once.
type view struct {
	worker       *worker
	graph        graph
	ours         *ourLoader
	runsRecorded bool // the worker and the cluster run recorded models
	how          replacing
	to           map[string][]edge // who takes a node's outputs
	from         map[string][]edge // whose outputs a node takes
	fed          map[string]string // by node: the class that is refused at it or above it
	meets        map[string]string // by node: the same of all that get its MODEL
}

func (p *Pool) view(w *worker, g graph) *view {
	v := &view{worker: w, graph: g, ours: p.ourLoader(w), runsRecorded: p.canRecord(w), to: map[string][]edge{}, from: map[string][]edge{}, fed: map[string]string{}, meets: map[string]string{}}
	for _, id := range g.ids {
		for _, m := range g.nodes[id].inputs.Members() {
			if from, slot, ok := link(m.Value); ok {
				kind := w.output(g.nodes[from].class, slot)
				v.to[from] = append(v.to[from], edge{id, kind, slot})
				v.from[id] = append(v.from[id], edge{from, kind, slot})
			}
		}
	}
	return v
}

// slots are the outputs of a node that others use.
func (v *view) slots(id string) (out []int) {
	for _, e := range v.to[id] {
		out = append(out, e.slot)
	}
	return out
}

// usesParts reports whether a loader's CLIP or VAE is connected.
func (v *view) usesParts(id string) bool {
	return slices.ContainsFunc(v.to[id], func(e edge) bool { return e.slot != 0 })
}

// refused is the class of a node that keeps the model of a loader from running on the
// cluster, or "": one that gets the MODEL, or that changes what those get beside it.
func (v *view) refused(id string) string { return v.below(id, 0) }

// maxLinkDepth is how long a chain of links may be; longer ones have no output that is run.
const maxLinkDepth = 10_000

func (v *view) below(id string, depth int) string {
	if class, ok := v.meets[id]; ok || depth > maxLinkDepth {
		return class
	}
	v.meets[id] = "" // of a cycle
	for _, e := range v.to[id] {
		if e.kind != "MODEL" && e.kind != "GUIDER" && e.kind != "*" && e.kind != "" {
			continue
		}
		if class := cmp.Or(v.above(e.node, 0), v.below(e.node, depth+1)); class != "" {
			v.meets[id] = class
			break
		}
	}
	return v.meets[id]
}

func (v *view) above(id string, depth int) string {
	if class, ok := v.fed[id]; ok || depth > maxLinkDepth {
		return class
	}
	v.fed[id] = "" // of a cycle
	if class := v.graph.nodes[id].class; v.refuses(class) {
		v.fed[id] = class
		return class
	}
	for _, e := range v.from[id] {
		if !carries(e.kind) {
			continue
		}
		if class := v.above(e.node, depth+1); class != "" {
			v.fed[id] = class
			break
		}
	}
	return v.fed[id]
}
