// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/dynamic"
	"github.com/distorch/distorch/coordinator/comfy/internal/needs"
)

// This file routes prompts around the differences between workers that ComfyUI does not report as errors.
// A worker ignores an input that its class does not declare, and an embedding that it lacks.

// unevenness summarises how the workers differ, so that a farm of equal workers parses no graph for it.
type unevenness struct {
	offer      chan struct{}   // Pool.stale when it was computed
	peers      []*worker       // see Pool.peers
	classes    map[string]bool // whose inputs differ
	embeddings bool            // the lists of embeddings differ

	models map[string][]string   // see findDifferingModels
	state  map[string]classState // see findStatefulClasses
	packs  map[workerPack]bool
	names  packNames
}

// peers returns the workers that have described their classes, by name. It includes disconnected and remembered ones.
// Otherwise a prompt would run without an input or an embedding whenever the worker that has it is away.
// The lock is held.
func (p *Pool) peers() (out []*worker) {
	all := maps.Clone(p.absent.workers)
	for name, w := range p.workers {
		if w.classes != nil {
			all[name] = w
		}
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		out = append(out, all[name])
	}
	return out
}

// unevenness returns the cached summary. The lock is held.
func (p *Pool) unevenness() *unevenness {
	if p.uneven.offer == p.stale {
		return &p.uneven
	}
	u := unevenness{offer: p.stale, peers: p.peers(), classes: map[string]bool{}}
	u.models = findDifferingModels(p.liveWorkersLocked())
	u.names = p.unifyPackNames(u.peers)
	u.state, u.packs = findStatefulClasses(u.peers, u.names), listPacks(u.peers, u.names)
	first := map[string]class{}
	for _, w := range u.peers {
		u.embeddings = u.embeddings || !maps.Equal(w.inventory.spellings, u.peers[0].inventory.spellings)
		for name, c := range w.classes {
			if other, ok := first[name]; !ok {
				first[name] = c
			} else if !maps.EqualFunc(c.inputs, other.inputs, func(a, b input) bool { return a.isRequired == b.isRequired }) || !maps.Equal(c.parts, other.parts) {
				u.classes[name] = true
			}
		}
	}
	p.uneven = u
	return &p.uneven
}

// undeclared returns the names of the node's values that the class ignores. A name INPUT.PART counts as declared
// with its INPUT, unless the class describes the parts of that input.
func (c class) undeclared(n node) map[string]bool {
	inputs, names := c.inputsOf(n), map[string]bool{}
	for _, m := range n.inputs.Members() {
		parent, _, _ := strings.Cut(m.Name, ".")
		_, hasName := inputs[m.Name]
		_, hasParent := c.inputs[parent]
		isDescribed := slices.ContainsFunc(c.tree, func(in dynamic.Input[input]) bool { return in.Name == parent && in.IsDynamic() })
		if !hasName && (!hasParent || isDescribed) {
			names[m.Name] = true
		}
	}
	return names
}

// sets reports whether the node has a value for an input or for one of its parts.
func (n node) sets(name string) bool {
	return slices.ContainsFunc(n.inputs.Members(), func(m member) bool { return m.Name == name || strings.HasPrefix(m.Name, name+".") })
}

// firstName returns the name of the first worker that matches, or "".
func firstName(workers []*worker, matches func(*worker) bool) string {
	if i := slices.IndexFunc(workers, matches); i >= 0 {
		return workers[i].registration.Name
	}
	return ""
}

// lackedByNodes returns the inputs and embeddings of a demand that w lacks and another worker has. The lock is held.
func (p *Pool) lackedByNodes(w *worker, d *demand) (out []string) {
	u := p.unevenness()
	if !u.embeddings && !slices.ContainsFunc(d.Classes, func(name string) bool { return u.classes[name] }) {
		return nil
	}
	g, ids := d.parsed(), []string{d.node}
	if d.node == "" {
		ids = g.ids
	}
	for _, id := range ids {
		n := g.nodes[id]
		if _, ok := w.classes[n.class]; ok && u.classes[n.class] {
			out = append(out, lackedInputs(w, n, u.peers)...)
		}
		for _, name := range n.embeddings() {
			if other := firstName(u.peers, func(o *worker) bool { return o.inventory.hasEmbedding(name) }); other != "" && w != p.cachedWorker && !w.inventory.hasEmbedding(name) {
				out = append(out, fmt.Sprintf("embedding:%s (worker %s has it)", name, other))
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// lackedInputs returns why w's class does not fit a node's inputs, where a peer's class does.
func lackedInputs(w *worker, n node, peers []*worker) (out []string) {
	c := w.classes[n.class]
	if undeclared := c.undeclared(n); len(undeclared) > 0 {
		for _, o := range peers {
			theirs := o.classes[n.class].undeclared(n)
			for name := range undeclared {
				if !theirs[name] {
					out = append(out, fmt.Sprintf("%s with the input %s (worker %s has it)", n.class, name, o.registration.Name))
					delete(undeclared, name)
				}
			}
		}
	}
	for name, in := range c.inputsOf(n) {
		if !in.isRequired || n.sets(name) {
			continue
		}
		isOptional := func(o *worker) bool {
			theirs, ok := o.classes[n.class]
			return ok && !theirs.inputsOf(n)[name].isRequired
		}
		if other := firstName(peers, isOptional); other != "" {
			out = append(out, fmt.Sprintf("%s without the required input %s (worker %s has it)", n.class, name, other))
		}
	}
	return out
}

// embeddings returns the embeddings that the node's texts name.
func (n node) embeddings() (names []string) {
	for _, m := range n.inputs.Members() {
		if text, ok := asText(m.Value); ok {
			names = append(names, needs.Embeddings(text)...)
		}
	}
	return names
}

// isConnecting reports whether a worker that is not autoscaled is in its first attempt to connect. The lock is held.
func (p *Pool) isConnecting() bool {
	for _, w := range p.workers {
		if w.session == 0 && w.problem == "" && !w.registration.Scaled {
			return true
		}
	}
	return false
}

// awaitsPeer reports whether w would ignore a part of a prompt while another worker is still in its first attempt
// to connect. After a restart of the coordinator, the first worker to connect would otherwise take that prompt.
// The lock is held.
func (p *Pool) awaitsPeer(w *worker, d *demand) bool {
	if p.absent.isLoaded && !p.isConnecting() {
		return false
	}
	for _, n := range d.parsed().nodes {
		c, ok := w.classes[n.class]
		if ok && len(c.undeclared(n)) > 0 ||
			slices.ContainsFunc(n.embeddings(), func(name string) bool { return !w.inventory.hasEmbedding(name) }) {
			return true
		}
	}
	return false
}
