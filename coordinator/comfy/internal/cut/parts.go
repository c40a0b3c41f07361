// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cut

import (
	"cmp"
	"slices"
)

// crossesGroups reports whether a link's value is sent from one group to another.
func (e *edge) crossesGroups() bool { return !e.isRepeated && e.source.root() != e.target.root() }

// assignStages numbers the vertices so that every link between groups leads to a later stage.
// The vertices of one group and stage form a part, so the parts have no cycle.
func (g *graph) assignStages() {
	for _, v := range g.vertices {
		for _, e := range v.in {
			if e.crossesGroups() {
				v.stage = max(v.stage, e.source.stage+1)
			} else {
				v.stage = max(v.stage, e.source.stage)
			}
		}
	}
	// Light nodes wait for their first consumer, so that they do not form a part of their own.
	for _, v := range slices.Backward(g.vertices) {
		if len(v.out) == 0 || v.isHeavy() || slices.ContainsFunc(v.out, (*edge).crossesGroups) {
			continue
		}
		v.stage = slices.MinFunc(v.out, func(a, b *edge) int { return cmp.Compare(a.target.stage, b.target.stage) }).target.stage
	}
}

// isHeavy reports whether a vertex is worth starting early, in parallel with other workers.
func (v *vertex) isHeavy() bool {
	return slices.ContainsFunc(v.out, func(e *edge) bool {
		return e.kind.isData() && (v.Assigned != "" || v.usesModel() && e.Type != conditioning)
	})
}

// place identifies a part.
type place struct {
	group *group
	stage int
}

func (v *vertex) place() place { return place{v.root(), v.stage} }

// parts builds the parts from the last stage to the first, because a part's inputs decide
// which values the earlier parts send.
func (g *graph) parts() []Part {
	members := map[place][]*vertex{}
	var places []place
	for _, v := range g.vertices {
		if members[v.place()] == nil {
			places = append(places, v.place())
		}
		members[v.place()] = append(members[v.place()], v)
	}
	slices.SortStableFunc(places, func(a, b place) int { return cmp.Compare(a.stage, b.stage) })
	sends := map[*vertex][]Value{}
	var parts []Part
	for _, at := range slices.Backward(places) {
		b := partBuilder{at: at, sends: sends, included: map[*vertex]bool{}}
		for _, v := range members[at] {
			if v.isOutput {
				b.part.Outputs = append(b.part.Outputs, v.ID)
			}
			if v.isOutput || len(sends[v]) > 0 {
				b.part.Sends = append(b.part.Sends, sends[v]...)
				b.include(v)
			}
		}
		if len(b.part.Nodes) > 0 {
			b.part.Workers, b.part.Resident = g.names(at.group.workers), g.resident(at.group, b.included)
			parts = append(parts, b.part)
		}
	}
	slices.Reverse(parts)
	return parts
}

// partBuilder collects the nodes that the targets of one part need.
type partBuilder struct {
	part     Part
	at       place
	sends    map[*vertex][]Value // shared by all parts
	included map[*vertex]bool
}

// include adds a vertex and its sources. Data from another part is received. A live object
// from an earlier part of the same group is computed again, usually from ComfyUI's cache.
func (b *partBuilder) include(v *vertex) {
	if b.included[v] {
		return
	}
	b.included[v] = true
	b.part.Receives = append(b.part.Receives, v.received...)
	for _, e := range v.in {
		if !e.crossesGroups() && (!e.kind.isData() || e.source.place() == b.at) {
			b.include(e.source)
			continue
		}
		b.part.Receives = append(b.part.Receives, Crossing{To: v.ID, Link: e.Link, Signature: e.signature()})
		if !slices.Contains(b.sends[e.source], e.From) {
			b.sends[e.source] = append(b.sends[e.source], e.From)
		}
	}
	b.part.Nodes = append(b.part.Nodes, v.ID)
}

// resident returns the group's model loaders that a part does not include.
func (g *graph) resident(of *group, included map[*vertex]bool) (ids []string) {
	isClosed := map[*vertex]bool{} // a loader whose sources are all such loaders
	for _, v := range g.vertices {
		isClosed[v] = v.root() == of && !v.isOutput && len(v.received) == 0 &&
			slices.ContainsFunc(v.out, func(e *edge) bool { return !e.kind.isData() }) &&
			!slices.ContainsFunc(v.in, func(e *edge) bool { return !isClosed[e.source] })
		if isClosed[v] && !included[v] {
			ids = append(ids, v.ID)
		}
	}
	return ids
}
