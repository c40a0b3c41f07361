// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"cmp"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// maxHistoryBytes bounds the history of one kind of folder to about 4,000 names.
const maxHistoryBytes = 512 << 10

// ChangedHistories returns the new value of each history of names that is outdated in a state, by kind.
func ChangedHistories(st *store.State) map[string]*pb.FileNameHistory {
	r, changed := NewResolver(st), map[string]*pb.FileNameHistory{}
	for _, kind := range append(comfyfolders.Kinds(), anyKind) {
		if uses, isChanged := r.updateUses(kind); isChanged {
			if next := newHistory(uses); !proto.Equal(next, st.FileNames[kind].Value) {
				changed[kind] = next
			}
		}
	}
	return changed
}

type nameUse struct{ name, model string }

// useState is the state of a nameUse. A full history evicts the highest states first.
type useState int

const (
	useCurrent useState = iota
	useGone
	useReplaced
)

// updateUses returns the recorded and the current uses of names in a kind of folder.
func (r Resolver) updateUses(kind string) (uses map[nameUse]useState, isChanged bool) {
	uses = map[nameUse]useState{}
	for _, use := range r.st.FileNames[kind].Value.GetUses() {
		state := useGone
		switch ids := r.takers(kind, use.GetName()); {
		case slices.Contains(ids, use.GetModel()):
			state = useCurrent
		case len(ids) > 0 || use.GetReplaced():
			state = useReplaced
		}
		uses[nameUse{use.GetName(), use.GetModel()}] = state
		isChanged = isChanged || use.GetReplaced() != (state == useReplaced)
	}
	recorded := len(uses)
	for name, files := range r.byName {
		for _, f := range files {
			if f.kind == kind {
				uses[nameUse{name, f.model}] = useCurrent
			}
		}
	}
	return uses, isChanged || len(uses) > recorded
}

// takers returns the ids of all files that have a name in a kind of folder, hidden ones included.
func (r Resolver) takers(kind, name string) (ids []string) {
	for _, f := range r.byName[name] {
		if f.kind == kind || f.kind == anyKind || kind == anyKind {
			ids = append(ids, f.model)
		}
	}
	return ids
}

func newHistory(uses map[nameUse]useState) *pb.FileNameHistory {
	h, size := &pb.FileNameHistory{}, 0
	for _, u := range slices.SortedFunc(maps.Keys(uses), func(a, b nameUse) int {
		return cmp.Or(cmp.Compare(uses[a], uses[b]), cmp.Compare(a.name, b.name), cmp.Compare(a.model, b.model))
	}) {
		use := &pb.FileNameUse{Name: u.name, Model: u.model, Replaced: uses[u] == useReplaced}
		if size += proto.Size(use); size > maxHistoryBytes {
			break
		}
		h.Uses = append(h.Uses, use)
	}
	return h
}

// mayReplace reports whether the model next has a name that the model id had for a file name. It is
// also true if the names of either are not known, as for a hidden file.
func (o Originals) mayReplace(next, id, file string) bool {
	isKnown := false
	for kind, e := range o.histories {
		for _, use := range e.Value.GetUses() {
			if use.GetModel() != id || naming.Base(use.GetName()) != naming.Normal(file) {
				continue
			}
			isKnown = true
			isSame := func(n *pb.FileName) bool {
				return n.GetName() == use.GetName() && (n.GetFolder() == kind || n.GetFolder() == "" || kind == anyKind)
			}
			for _, h := range o.ByModel[next] {
				if len(h.GetNames()) == 0 || slices.ContainsFunc(h.GetNames(), isSame) {
					return true
				}
			}
		}
	}
	return !isKnown
}
