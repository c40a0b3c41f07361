// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// IsHeld reports whether any node has a file of a model.
func IsHeld(st *store.State, id string) bool {
	for of := range st.Holders {
		if of.Of == id {
			return true
		}
	}
	return false
}

// IsOverwritten reports whether a model's file now holds another model, as during a copy, and no
// deployment uses the model.
func IsOverwritten(st *store.State, c *Index, id string) bool {
	if len(c.Holders[id]) > 0 {
		return false
	}
	for _, e := range st.Specs {
		if e.Value.GetModel() == id || slices.ContainsFunc(e.Value.GetLoras(), func(l *pb.LoRA) bool { return l.GetId() == id }) {
			return false
		}
	}
	name := st.Models[id].Value.GetName()
	for other, e := range st.Models {
		if e.Value.GetName() == name && len(c.Holders[other]) > 0 {
			return true
		}
	}
	return false
}

// List returns the cluster's models with the paths of their files.
func List(st *store.State) []naming.Model {
	held, originals := map[string][]string{}, indexOriginals(st)
	for of, e := range st.Holders {
		if !originals.isRenamed(e.Value) {
			held[of.Of] = append(held[of.Of], Paths(st, e.Value)...)
		}
	}
	out := make([]naming.Model, 0, len(st.Models))
	for id, e := range st.Models {
		out = append(out, naming.Model{ID: id, Name: e.Value.GetName(), Paths: held[id]})
	}
	return out
}

// Paths returns the paths of a node's files of a model. An older node reports only one.
func Paths(st *store.State, h *pb.HolderRecord) []string {
	if len(h.GetPaths()) > 0 {
		return h.GetPaths()
	}
	return []string{cmp.Or(h.GetPath(), st.Models[h.GetModel()].Value.GetName())}
}

// Names returns the display names of the models, by id.
func Names(st *store.State) map[string]string {
	names := naming.Names(List(st))
	for id, name := range names {
		if name == "" {
			names[id] = id
		}
	}
	return names
}
