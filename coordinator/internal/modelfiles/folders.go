// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// HasNoGraph reports whether a record describes a file of no known family. Such a file runs only
// as a recorded model.
func HasNoGraph(r *pb.ModelRecord) bool {
	return r != nil && r.GetArchitecture() == "" && r.GetGraph() == nil
}

// isOpaque reports whether the agents cannot interpret a file. No name means such a file, and no menu lists it.
func isOpaque(st *store.State, id string) bool { return st.Models[id].Value.GetIsOpaque() }

// Folders returns ComfyUI's kinds of the folders that hold a model, sorted. It returns nil if a
// node offers the file for every kind, or if only cached copies exist.
func (c *Index) Folders(id string) []string {
	kinds := map[string]bool{}
	for _, h := range c.Originals.ByModel[id] {
		if len(h.GetFolders()) == 0 {
			return nil
		}
		for _, kind := range h.GetFolders() {
			kinds[kind] = true
		}
	}
	return slices.Sorted(maps.Keys(kinds))
}

// ListOriginalHolders returns the sorted names of the nodes that have a file in their model folders
// under a name. If no node uses that name, as with a hidden file, it returns all nodes with the file.
func (c *Index) ListOriginalHolders(id, name string) []string {
	var all, named []string
	for _, h := range c.Originals.ByModel[id] {
		node := clusterstate.NodeName(c.st, h.GetNode())
		all = append(all, node)
		if slices.ContainsFunc(h.GetNames(), func(n *pb.FileName) bool { return n.GetName() == name }) {
			named = append(named, node)
		}
	}
	if len(named) == 0 {
		named = all
	}
	slices.Sort(named)
	return named
}

// IsInFolder reports whether a node offers a file for one of the kinds of folder.
func (c *Index) IsInFolder(id string, kinds ...string) bool {
	own := c.Folders(id)
	isOwn := func(kind string) bool { return slices.Contains(own, kind) }
	isUsable := c.st.Models[id].Value != nil && !isOpaque(c.st, id)
	return isUsable && len(c.Holders[id]) > 0 && (len(own) == 0 || slices.ContainsFunc(kinds, isOwn))
}

// InFolder returns the files that nodes offer for a kind of folder, sorted by id.
func (c *Index) InFolder(kind string) (out []naming.Model) {
	for _, id := range slices.Sorted(maps.Keys(c.Holders)) {
		r := c.st.Models[id].Value
		if !c.IsInFolder(id, kind) {
			continue
		}
		m := naming.Model{ID: id, Name: r.GetName()}
		for _, node := range c.Holders[id] {
			m.Paths = append(m.Paths, c.st.Holders[store.NodeOf{Of: id, Node: node}].Value.GetPaths()...)
		}
		slices.Sort(m.Paths)
		// The record keeps the name under which the file was first seen, also after it was renamed.
		if len(m.Paths) > 0 && !slices.ContainsFunc(m.Paths, func(path string) bool { return naming.Base(path) == m.Name }) {
			m.Name = naming.Base(m.Paths[0])
		}
		out = append(out, m)
	}
	return out
}
