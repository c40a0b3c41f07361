// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const kindModel, kindLoRA, kindFile, kindToken, kindNode = "model", "LoRA", "file", "client's token", "node"

// resolveModel finds a model or LoRA by its id or by any node's name for its file, with or without
// folders and extension. Among several matches it prefers one that the deployment already has.
// With kindFile it accepts files of every kind.
func resolveModel(st *store.State, kind, ref string, has ...string) (string, error) {
	if ref == "" {
		return "", invalid("the deployment names no %s", kind)
	}
	all := modelfiles.List(st)
	is := func(m naming.Model) bool { return checkKind(st.Models[m.ID].Value, kind) == nil }
	usable := slices.DeleteFunc(slices.Clone(all), func(m naming.Model) bool { return m.ID != ref && !is(m) })
	found := naming.Find(usable, ref)
	if i := slices.IndexFunc(found, func(m naming.Model) bool { return slices.Contains(has, m.ID) }); i >= 0 && len(found) > 1 {
		found = found[i : i+1]
	} else if st.Models[ref].Value == nil {
		found = modelfiles.NewResolver(st).Find(usable, ref, foldersOf(kind)...)
	}
	switch len(found) {
	case 1:
		return found[0].ID, checkKind(st.Models[found[0].ID].Value, kind)
	case 0:
		// For a file without a graph, the nodes' scan explains why no family accepts it.
		if other := naming.Find(all, ref); len(other) > 0 && !is(other[0]) && !modelfiles.HasNoGraph(st.Models[other[0].ID].Value) {
			return "", checkKind(st.Models[other[0].ID].Value, kind)
		}
		return "", unknownModel(all, is, kind, ref)
	}
	return "", ambiguousName(all, found, kind, ref)
}

// foldersOf returns the kinds of ComfyUI's folders in which the name of a model or LoRA is resolved.
func foldersOf(kind string) []string {
	switch kind {
	case kindModel:
		return []string{comfyfolders.DiffusionModels, comfyfolders.Checkpoints}
	case kindLoRA:
		return []string{comfyfolders.LoRAs}
	}
	return nil
}

// recordFileNames writes the histories of file names that are outdated in a state.
func recordFileNames(ctx context.Context, l *store.Leadership, st *store.State) error {
	for kind, history := range modelfiles.ChangedHistories(st) {
		key := store.FileNamesKey(kind)
		_, err := store.Fenced(ctx, l, key, history, store.Unchanged(key, st.FileNames[kind].Revision))
		if err != nil && !errors.Is(err, store.ErrConflict) { // After a conflict, a newer state follows.
			return err
		}
	}
	return nil
}

// unknownModel returns the error for an unknown name, with the names that exist.
func unknownModel(all []naming.Model, is func(naming.Model) bool, kind, ref string) *UnknownError {
	names := naming.Names(all)
	var known, held, also []string // also: further names of files that are held
	namesake := ""                 // a file of this name in another folder
	for _, m := range all {
		if !is(m) {
			continue
		}
		known = append(known, names[m.ID])
		if len(m.Paths) > 0 {
			held = append(held, names[m.ID])
		}
		for _, p := range m.Paths {
			also = append(also, naming.Base(p))
			if naming.Key(p) == naming.Key(ref) {
				parts := strings.Split(naming.Normal(p), "/")
				namesake = max(namesake, strings.Join(parts[max(0, len(parts)-2):], "/"))
			}
		}
	}
	slices.Sort(known)
	slices.Sort(held)
	name := naming.Base(ref)
	return &UnknownError{
		Kind: kind, Name: ref, Nearest: cmp.Or(namesake, nearest(name, held), nearest(name, also), nearest(name, known)), Known: held,
		Advice: "no node has one; put the file into a folder that a node lists in --models",
	}
}

// FindModel finds a model in the result of ListModels, by its id or by any node's name for its
// file. It falls back on a LoRA, or a file without a graph, of that name. The list unused explains
// files that nodes do not use. Its errors are gRPC status errors.
func FindModel(all []*pb.ModelStatus, unused []*pb.UnusedFile, ref string) (string, error) {
	others := map[string]bool{}
	for _, m := range all {
		others[m.GetRecord().GetId()] = checkKind(m.GetRecord(), kindModel) != nil
	}
	known, is := wire.Named(all), func(m naming.Model) bool { return !others[m.ID] }
	found := naming.Find(slices.DeleteFunc(slices.Clone(known), func(m naming.Model) bool { return !is(m) }), ref)
	if len(found) == 0 {
		found = naming.Find(known, ref)
	}
	switch len(found) {
	case 0:
		e := unknownModel(known, is, kindModel, ref)
		e.Unused, e.Unsupported = describeUnused(unused, ref)
		return "", toStatus(e)
	case 1:
		return found[0].ID, nil
	}
	return "", toStatus(ambiguousName(known, found, kindModel, ref))
}

// ambiguousName returns the error for a name that matches several files.
func ambiguousName(all, found []naming.Model, kind, ref string) error {
	return invalid("%s %q is the name of %d different files: %s", kind, ref, len(found), naming.Disambiguate(all, found, ref))
}

// checkKind rejects a LoRA where a model is expected, and the reverse. Only kindFile accepts a file
// without a graph.
func checkKind(r *pb.ModelRecord, kind string) error {
	switch is := r.GetArchitecture() == lora.Architecture; {
	case kind == kindFile:
	case modelfiles.HasNoGraph(r):
		return invalid("%s has no built-in graph, so it runs only through the distorch loader nodes in ComfyUI", r.GetName())
	case is && kind != kindLoRA:
		return invalid("%s is a LoRA, not a model: pass the model with --model and this file with --lora", r.GetName())
	case !is && kind == kindLoRA:
		return invalid("%s is a model (%s), not a LoRA", r.GetName(), r.GetArchitecture())
	}
	return nil
}

// describeUnused explains why the files that best match a name are not used. With unsupported, all
// of them are intact files of unsupported models.
func describeUnused(unused []*pb.UnusedFile, name string) (text string, unsupported bool) {
	best := 0
	for _, f := range unused {
		best = max(best, naming.Match(f.GetPath(), name))
	}
	var out []string
	for _, f := range unused {
		if best == 0 || naming.Match(f.GetPath(), name) < best || len(out) == maxDescribed {
			continue
		}
		text := fmt.Sprintf("%s has %s and does not use it: %s", f.GetNode(), naming.Base(f.GetPath()), f.GetReason())
		if f.GetGrowing() {
			text = fmt.Sprintf("%s has %s: %s", f.GetNode(), naming.Base(f.GetPath()), f.GetReason())
		}
		unsupported = f.GetUnsupported() && (unsupported || len(out) == 0)
		out = append(out, text)
	}
	return strings.Join(out, "; "), unsupported
}

// maxDescribed bounds how many files of one name an error describes.
const maxDescribed = 4
