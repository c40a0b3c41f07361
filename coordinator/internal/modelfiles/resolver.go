// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"cmp"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/store"
)

// anyKind is the kind of the names of files that are offered to every loader.
const anyKind = "any"

// namedFile is one name of a file in one node's model folders.
type namedFile struct {
	kind, model, node string
	rank              int32
}

// Resolver resolves names as ComfyUI does: a name is a path below a kind of folder.
type Resolver struct {
	st     *store.State
	byName map[string][]namedFile
}

// NewResolver indexes the names of the files in a state.
func NewResolver(st *store.State) Resolver {
	r := Resolver{st, make(map[string][]namedFile, len(st.Holders))}
	for of, e := range st.Holders {
		if isOpaque(st, of.Of) {
			continue
		}
		for _, n := range e.Value.GetNames() {
			r.byName[n.GetName()] = append(r.byName[n.GetName()], namedFile{cmp.Or(n.GetFolder(), anyKind), of.Of, of.Node, n.GetRank()})
		}
	}
	return r
}

// Find returns the files among all that an id or a name means in the kinds of folder. Several results
// mean that the name is ambiguous. The first of these rules that applies decides:
//
//  1. The file that has exactly this name.
//  2. The file that had it last, because a copy of it may remain.
//  3. The file whose path ends with the name, unless another file's path did so too. Saved workflows
//     contain such short names, and people type them.
func (r Resolver) Find(all []naming.Model, ref string, kinds ...string) []naming.Model {
	name := naming.Normal(ref)
	if ids := r.Exact(name, kinds...); len(ids) > 0 {
		return selectModels(all, ids)
	}
	found := naming.Find(all, ref)
	if strings.Contains(name, "/") { // A record without a path cannot confirm a folder.
		found = slices.DeleteFunc(found, func(m naming.Model) bool { return len(m.Paths) == 0 })
	}
	others := r.lastUsers(kinds, func(used string) bool { return strings.HasSuffix(used, "/"+name) })
	if len(found) == 1 && slices.ContainsFunc(others, func(id string) bool { return id != found[0].ID }) {
		return nil
	}
	return found
}

// Exact returns the ids of the files that have exactly this name, or else of those that had it last.
// Earlier kinds hide later ones, whose files are then named KIND/NAME.
func (r Resolver) Exact(ref string, kinds ...string) []string {
	name := naming.Normal(ref)
	for _, kind := range kinds {
		if ids := r.currentUsers(kind, name); len(ids) > 0 {
			return ids
		}
	}
	ids := r.lastUsers(kinds, func(used string) bool { return used == name })
	if kind, rest, _ := strings.Cut(name, "/"); len(ids) == 0 && slices.Index(kinds, kind) > 0 {
		return r.Exact(rest, kind)
	}
	return ids
}

// currentUsers returns the sorted ids of the files that come first under a name on their nodes.
func (r Resolver) currentUsers(kind, name string) (ids []string) {
	files := slices.DeleteFunc(slices.Clone(r.byName[name]), func(f namedFile) bool { return !r.isOffered(f.model, f.kind, kind) })
	for _, f := range files {
		if !slices.ContainsFunc(files, func(other namedFile) bool { return other.node == f.node && other.rank < f.rank }) {
			ids = append(ids, f.model)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// lastUsers returns the ids of the files that were the last to have the matching names.
func (r Resolver) lastUsers(kinds []string, matches func(name string) bool) (ids []string) {
	for _, kind := range kinds {
		for _, folder := range []string{kind, anyKind} {
			for _, use := range r.st.FileNames[folder].Value.GetUses() {
				if !use.GetReplaced() && matches(use.GetName()) && r.isOffered(use.GetModel(), folder, kind) {
					ids = append(ids, use.GetModel())
				}
			}
		}
	}
	return ids
}

// isOffered reports whether a file in one kind of folder is offered for a kind. Outside ComfyUI's
// folders, a LoRA is recognised by its content and is offered only as a LoRA.
func (r Resolver) isOffered(id, folder, kind string) bool {
	isLoRA := r.st.Models[id].Value.GetArchitecture() == lora.Architecture
	return folder == kind || folder == anyKind && (!isLoRA || kind == comfyfolders.LoRAs)
}

// Names returns the sorted names under which a kind's menu lists files, by id. A file that has no
// name of its own, such as a hidden one, gets the end of its path.
func (r Resolver) Names(all []naming.Model, kind string) map[string][]string {
	names := map[string][]string{}
	for name := range r.byName {
		if ids := r.currentUsers(kind, name); len(ids) == 1 {
			names[ids[0]] = append(names[ids[0]], name)
		}
	}
	last := map[string]string{} // by id, for files of which only cached copies remain
	for _, use := range slices.Concat(r.st.FileNames[anyKind].Value.GetUses(), r.st.FileNames[kind].Value.GetUses()) {
		if !use.GetReplaced() && len(r.currentUsers(kind, use.GetName())) == 0 {
			last[use.GetModel()] = use.GetName()
		}
	}
	short := naming.Names(all)
	for _, m := range all {
		if len(names[m.ID]) == 0 {
			names[m.ID] = []string{cmp.Or(last[m.ID], short[m.ID])}
		}
		slices.Sort(names[m.ID])
	}
	return names
}

// selectModels returns the models with the given ids, sorted by id.
func selectModels(all []naming.Model, ids []string) (found []naming.Model) {
	for _, m := range all {
		if slices.Contains(ids, m.ID) {
			found = append(found, m)
		}
	}
	slices.SortFunc(found, func(a, b naming.Model) int { return cmp.Compare(a.ID, b.ID) })
	return found
}
