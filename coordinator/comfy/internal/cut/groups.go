// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cut

import "slices"

// group is a set of vertices that run on one worker. Groups form a union-find forest.
type group struct {
	parent   *group
	workers  workerSet
	assigned *vertex // one of its assigned vertices, or nil
}

// root returns the group that a vertex is in.
func (v *vertex) root() *group {
	for v.group.parent != nil {
		if above := v.group.parent.parent; above != nil {
			v.group.parent = above
		}
		v.group = v.group.parent
	}
	return v.group
}

// restrict narrows a group to some workers. It reports false and changes nothing if none remains.
func (a *group) restrict(workers workerSet) bool {
	common := a.workers.intersect(workers)
	if common.isEmpty() {
		return false
	}
	a.workers = common
	return true
}

// merge joins two groups. It reports false and changes nothing if they have no worker in common.
func (a *group) merge(b *group) bool {
	if a == b {
		return true
	}
	if !a.restrict(b.workers) {
		return false
	}
	b.parent = a
	if a.assigned == nil {
		a.assigned = b.assigned
	}
	return true
}

// formGroups merges vertices greedily along their links, the least transferable kind first.
func (g *graph) formGroups() error {
	for _, v := range g.vertices {
		v.group = &group{workers: v.able}
		if v.Assigned != "" {
			v.group.assigned = v
		}
	}
	for _, e := range g.edges {
		if e.kind == live && !e.keepLocal() {
			return g.linkError(e)
		}
	}
	for _, k := range []kind{suspected, unknownLoad, unknown} {
		for _, e := range g.edges {
			if e.kind == k {
				e.keepLocal()
			}
		}
	}
	g.avoidAssignedWorker()
	for _, e := range g.edges {
		if e.isRepeated { // loading a model once is better than loading it twice
			e.source.root().merge(e.target.root())
		}
	}
	for _, k := range []kind{largeData, smallData} {
		for _, e := range g.edges {
			if e.kind == k {
				e.source.root().merge(e.target.root())
			}
		}
	}
	byWorkers := map[string]*vertex{}
	for _, v := range g.vertices {
		key := string(v.root().workers.bits.Bytes())
		if first := byWorkers[key]; first != nil {
			first.root().merge(v.root())
		}
		byWorkers[key] = v
	}
	return nil
}

// keepLocal makes the link's value available on its target's worker without a transfer.
// It reports false if no worker can run both ends.
func (e *edge) keepLocal() bool {
	if !e.source.isLoader {
		return e.source.root().merge(e.target.root())
	}
	// Live links come first and in dependency order. So the loader's group holds only the
	// loader, and its workers can run the loaders above it too.
	e.isRepeated = e.target.root().restrict(e.source.root().workers)
	return e.isRepeated
}

// avoidAssignedWorker moves the unassigned models elsewhere if the prompt names only one worker.
// Otherwise the whole prompt would follow the assigned nodes, and nothing would be offloaded.
func (g *graph) avoidAssignedWorker() {
	var named []string
	for _, v := range g.vertices {
		if v.Assigned != "" && !slices.Contains(named, v.Assigned) {
			named = append(named, v.Assigned)
		}
	}
	if len(named) != 1 {
		return
	}
	index := slices.Index(g.problem.Workers, named[0])
	for _, v := range g.vertices {
		if !v.isLoader && v.usesModel() {
			v.root().restrict(v.root().workers.without(index))
		}
	}
}

// usesModel reports whether a vertex has an input that is, or looks like, a live object.
func (v *vertex) usesModel() bool {
	return slices.ContainsFunc(v.in, func(e *edge) bool { return e.kind <= unknownLoad })
}

func (g *graph) linkError(e *edge) error {
	source, target := e.source.root(), e.target.root()
	err := &LinkError{
		From: e.source.Node, To: e.target.Node, Link: e.Link,
		FromWorkers: g.names(source.workers), ToWorkers: g.names(target.workers),
	}
	for _, v := range []*vertex{source.assigned, target.assigned} {
		if v != nil {
			err.Assigned = append(err.Assigned, v.Node)
		}
	}
	return err
}
