// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"maps"
	"slices"
)

// A worker names a node pack after its folder, which depends on the installer. Two folders therefore count as one pack
// if they share most of their classes. Unrelated packs may have a few classes in common.

// packNames has the farm's name of a pack, by each name that a worker gives it.
type packNames map[string]string

// unifyPackNames returns the names of the workers' packs. A name that has a home stays the farm's name, so that the
// state does not move when workers join or leave. The lock is held.
func (p *Pool) unifyPackNames(workers []*worker) packNames {
	classes := p.listPackClasses(workers)
	rank := func(name string) int {
		h, hasHome := p.homes[name]
		return oneIf(!hasHome) + oneIf(p.workers[h.Worker] == nil)
	}
	names, byClass := packNames{}, map[string]string{}
	for _, name := range slices.SortedFunc(maps.Keys(classes), func(a, b string) int { return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a, b)) }) {
		names[name] = name
		shared := map[string]int{} // the number of classes, by earlier pack
		for class := range classes[name] {
			other := byClass[class]
			if shared[other]++; other != "" && 2*shared[other] > max(len(classes[name]), len(classes[other])) {
				names[name] = other
			}
		}
		for class := range classes[name] {
			byClass[class] = cmp.Or(byClass[class], names[name])
		}
	}
	return names
}

// listPackClasses returns the classes of the packs, by each name that a worker or a home has. The lock is held.
func (p *Pool) listPackClasses(workers []*worker) map[string]map[string]bool {
	classes := map[string]map[string]bool{}
	for _, w := range workers {
		for class := range w.classes {
			name := w.packOf(class)
			if classes[name] == nil {
				classes[name] = map[string]bool{}
			}
			classes[name][class] = true
		}
	}
	delete(classes, "")
	for name, h := range p.homes {
		for _, w := range workers {
			if classes[name] == nil {
				classes[name] = classes[w.packOf(h.Class)]
			}
		}
	}
	return classes
}

// translate returns the farm's name for a worker's name of a pack.
func (n packNames) translate(name string) string { return cmp.Or(n[name], name) }

// expand returns all names that the workers give to the packs, sorted.
func (n packNames) expand(packs []string) []string {
	all := slices.Clone(packs)
	for _, pack := range packs {
		for name := range n {
			if n[name] == n.translate(pack) {
				all = append(all, name)
			}
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}
