// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// ModelCheck is the result of CheckModel.
type ModelCheck struct {
	ID      string // of the model that the name means now
	Version string // of its files, and of those of the other model of a pair
	Changed bool   // the weights differ from those of the version that was given
	Warning string // names copies of the file that differ, or the file that a shortened name means; may be empty
}

// CheckFile is [Coordinator.CheckModel] for a name in one kind of ComfyUI's folders.
func (c *Coordinator) CheckFile(ctx context.Context, folder, name, since string) (ModelCheck, error) {
	kind, err := folderKind(folder)
	if err != nil {
		return ModelCheck{}, err
	}
	return c.catalog.checkFile(ctx, kind, name, since)
}

// checkModel implements [Coordinator.CheckModel].
func (c *modelCatalog) checkModel(ctx context.Context, name, since string) (ModelCheck, error) {
	return c.checkFile(ctx, "", name, since)
}

// checkFile returns the weights that a name means in a kind of folder. The empty kind prefers diffusion models.
func (c *modelCatalog) checkFile(ctx context.Context, kind, name, since string) (ModelCheck, error) {
	before, err := fileversion.Parse(since)
	if err != nil {
		return ModelCheck{}, toStatus(&InvalidError{err})
	}
	st, unused, err := c.scanAndRead(ctx, name)
	if err != nil {
		return ModelCheck{}, err
	}
	index := c.indexer.Index(st)
	resolver, kinds := index.Resolver(), []string{kind}
	if kind == "" {
		kinds = foldersOf(kindModel)
	}
	var m naming.Model
	exact := resolver.Exact(name, kinds...)
	switch {
	case len(exact) == 1 && index.IsInFolder(exact[0], kinds...): // The usual case needs no list of all files.
		m.ID = exact[0]
	case kind == "":
		m, err = resolveAnyFile(st, index, resolver, name, unused)
	default:
		m, err = resolveFile(st, index, resolver, kind, name, unused)
	}
	if err != nil {
		return ModelCheck{}, err
	}
	isOverwritten := len(index.Originals.ByModel[m.ID]) == 0
	if why, _ := describeUnused(unused, name); why != "" && (isOverwritten || len(exact) == 0 && mayMeanUnusable(unused, m, name)) {
		return ModelCheck{}, status.Errorf(codes.FailedPrecondition, "model %s cannot be used: %s", name, why)
	}
	if len(index.Holders[m.ID]) == 0 && !isModelLoaded(st, m.ID) {
		return ModelCheck{}, toStatus(mentionAbsent(st, nil, &UnknownError{Kind: kindModel, Name: name, Unused: fileGone}))
	}
	warning := modelfiles.Difference(name, index.Copies(m.ID))
	hasNames := slices.ContainsFunc(index.Originals.ByModel[m.ID], func(h *pb.HolderRecord) bool { return len(h.GetNames()) > 0 })
	if len(exact) == 0 && checkpoint.IsCheckpointName(name) && hasNames && index.IsInFolder(m.ID, kinds...) {
		warning = cmp.Or(warning, fmt.Sprintf("no file has exactly the name %s, so %s is used; choose the file in the loader again", name, slices.Min(m.Paths)))
	}
	now := index.Originals.Version(withPair(st, m.ID)...)
	return ModelCheck{ID: m.ID, Version: now.String(), Changed: before.Differs(now), Warning: warning}, nil
}

// isModelLoaded reports whether a plan keeps a model on devices or in RAM.
func isModelLoaded(st *store.State, id string) bool {
	for _, e := range st.Plans {
		if p := e.Value; p.GetModel() == id && (len(p.GetStages()) > 0 || p.GetEviction().GetInRam() != nil) {
			return true
		}
	}
	return false
}

// resolveAnyFile returns the diffusion model that a name or id means, or else a file of another kind.
// A model with a graph needs no file, because it may still be loaded. The errors are gRPC status errors.
func resolveAnyFile(st *store.State, index *modelfiles.Index, resolver modelfiles.Resolver, name string, unused []*pb.UnusedFile) (naming.Model, error) {
	all := slices.DeleteFunc(modelfiles.List(st), func(m naming.Model) bool {
		return len(index.Holders[m.ID]) == 0 && (modelfiles.HasNoGraph(st.Models[m.ID].Value) || modelfiles.IsOverwritten(st, index, m.ID))
	})
	isModel := func(m naming.Model) bool { return checkKind(st.Models[m.ID].Value, kindModel) == nil }
	kinds := foldersOf(kindModel)
	found := resolver.Find(slices.DeleteFunc(slices.Clone(all), func(m naming.Model) bool { return !isModel(m) }), name, kinds...)
	if len(found) == 0 {
		found = resolver.Find(all, name, kinds...)
	}
	switch len(found) {
	case 0:
		e := unknownModel(all, isModel, kindModel, name)
		if e.Unused, e.Unsupported = describeUnused(withoutListed(unused, all), name); e.Unused == "" && len(resolver.Exact(name, kinds...)) > 0 {
			e.Unused = fileGone
		}
		return naming.Model{}, toStatus(e)
	case 1:
		return found[0], nil
	}
	return naming.Model{}, toStatus(ambiguousName(all, found, kindModel, name))
}

// withPair returns the ids of the pair that a model belongs to by its file name, or only its own id.
func withPair(st *store.State, id string) []string {
	record := func(id string) *pb.ModelRecord { return st.Models[id].Value }
	if specs.Experts(record(id)) != nil {
		names, all := modelfiles.Names(st), modelfiles.List(st)
		for i := range all {
			all[i].Name = names[all[i].ID]
		}
		// The order is that of ListModels, from which clients learn the pair.
		slices.SortFunc(all, func(a, b naming.Model) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID)) })
		if first, second := specs.PairByFileName(all, record, id); first != "" {
			return []string{first, second}
		}
	}
	return []string{id}
}
