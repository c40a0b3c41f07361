// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/taehv"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// File is a model file of any family that a node offers for one kind of ComfyUI's folders.
type File struct {
	ID           string
	Name         string // the path below ComfyUI's folder of the kind
	Folder       string // the kind, such as vae
	Architecture string // empty for a file of no known family
	Bytes        uint64
	Paths        []string // on the nodes that have it
	Holders      []string // the nodes that have it under this name, without cached copies. Only Files sets it.
}

// files implements [Coordinator.Files].
func (c *modelCatalog) files(folder string) ([]File, error) {
	kinds := comfyfolders.Kinds()
	if folder != "" {
		kind, err := folderKind(folder)
		if err != nil {
			return nil, err
		}
		kinds = []string{kind}
	}
	st := c.reader.latest()
	if st == nil {
		return nil, nil
	}
	var out []File
	index := c.indexer.Index(st)
	resolver := index.Resolver()
	for _, kind := range kinds {
		// Outside ComfyUI's folders, a LoRA is recognised by its content and is offered only as a LoRA.
		// A decoder is never offered as a diffusion model.
		out = append(out, slices.DeleteFunc(describeFiles(st, resolver, index.InFolder(kind), kind), func(f File) bool {
			if f.Architecture == taehv.Name {
				return slices.Contains(foldersOf(kindModel), kind)
			}
			return f.Architecture == lora.Architecture && kind != comfyfolders.LoRAs && len(index.Folders(f.ID)) == 0
		})...)
	}
	for i, f := range out {
		out[i].Holders = index.ListOriginalHolders(f.ID, f.Name)
	}
	slices.SortStableFunc(out, func(a, b File) int { return cmp.Compare(a.Name, b.Name) })
	return out, nil
}

// findFile implements [Coordinator.FindFile].
func (c *modelCatalog) findFile(ctx context.Context, folder, name string) (File, error) {
	kind, err := folderKind(folder)
	if err != nil {
		return File{}, err
	}
	st, unused, err := c.scanAndRead(ctx, name)
	if err != nil {
		return File{}, err
	}
	index := c.indexer.Index(st)
	resolver := index.Resolver()
	m, err := resolveFile(st, index, resolver, kind, name, unused)
	if err != nil {
		return File{}, err
	}
	names := resolver.Names(index.InFolder(kind), kind)[m.ID]
	return describeFile(st, m, kind, names[max(0, slices.Index(names, naming.Normal(name)))]), nil
}

// scanAndRead has all nodes check their files of a name. It returns the state afterwards, and the unused
// files of that name. It runs for each loader before each prompt, so it asks for a full scan only if no file has exactly this name.
func (c *modelCatalog) scanAndRead(ctx context.Context, name string) (*store.State, []*pb.UnusedFile, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, nil, toStatus(err)
	}
	scanned := cmp.Or(c.reader.latest(), &store.State{})
	req := &pb.LookRequest{Names: []string{name}, NamedOnly: checkpoint.IsCheckpointName(name)}
	unused, failed := c.nodeFiles.scanNodes(ctx, scanned, scanned.Nodes, req)
	st, err := c.reader.read(ctx)
	isSame := func(a, b store.Entry[*pb.NodeRecord]) bool { return a.Value.GetAddress() == b.Value.GetAddress() }
	if err == nil && (!maps.EqualFunc(scanned.Nodes, st.Nodes, isSame) || req.NamedOnly && !c.indexer.Index(st).HasFileName(name)) {
		nodes := maps.Clone(st.Nodes)
		for _, id := range failed {
			if isSame(scanned.Nodes[id], nodes[id]) {
				delete(nodes, id) // A second timeout would double the wait.
			}
		}
		failed = slices.DeleteFunc(failed, func(id string) bool { return nodes[id].Value != nil })
		var more []string
		unused, more = c.nodeFiles.scanNodes(ctx, st, nodes, &pb.LookRequest{Names: req.Names})
		failed = append(failed, more...)
		st, err = c.reader.read(ctx)
	}
	if err == nil {
		err = refuseSimilarFiles(st, failed, name)
	}
	return st, unused, err
}

// resolveFile returns the file that a name or id means in a kind of folder. Its errors are gRPC status errors.
func resolveFile(st *store.State, index *modelfiles.Index, resolver modelfiles.Resolver, kind, name string, unused []*pb.UnusedFile) (naming.Model, error) {
	all := index.InFolder(kind)
	switch found := resolver.Find(all, name, kind); {
	case len(found) > 1:
		return naming.Model{}, toStatus(ambiguousName(all, found, kindFile, name))
	case len(found) == 0 || len(resolver.Exact(name, kind)) == 0 && mayMeanUnusable(unused, found[0], name):
		return naming.Model{}, missingFile(st, index, kind, name, unused)
	default:
		return found[0], nil
	}
}

// mayMeanUnusable reports whether a name, which is only the end of a model's path, also fits a file
// that is damaged or still being written, in a folder above that model.
func mayMeanUnusable(unused []*pb.UnusedFile, m naming.Model, name string) bool {
	return slices.ContainsFunc(unused, func(f *pb.UnusedFile) bool {
		folder, fits := strings.CutSuffix(naming.Normal(f.GetPath()), "/"+naming.Normal(name))
		isBelow := func(path string) bool { return strings.HasPrefix(naming.Normal(path), folder+"/") }
		return fits && !slices.Contains(m.Paths, f.GetPath()) && slices.ContainsFunc(m.Paths, isBelow)
	})
}

// fileByID implements [Coordinator.FileByID].
func (c *modelCatalog) fileByID(ctx context.Context, id string) (File, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return File{}, err
	}
	r := st.Models[id].Value
	if r == nil {
		return File{}, unknownFileID(id)
	}
	return File{ID: id, Name: modelfiles.Names(st)[id], Architecture: r.GetArchitecture(), Bytes: r.GetFileBytes()}, nil
}

// folderKind returns the kind of a folder name, which may be a legacy name.
func folderKind(folder string) (string, error) {
	if kind := comfyfolders.KindOf(folder); kind != "" {
		return kind, nil
	}
	return "", status.Errorf(codes.InvalidArgument, "folder %.80q is not known; use one of %s", folder, strings.Join(comfyfolders.Kinds(), ", "))
}

// describeFiles returns one File for each name of each model.
func describeFiles(st *store.State, resolver modelfiles.Resolver, all []naming.Model, kind string) (out []File) {
	names := resolver.Names(all, kind)
	for _, m := range all {
		for _, name := range names[m.ID] {
			out = append(out, describeFile(st, m, kind, name))
		}
	}
	return out
}

func describeFile(st *store.State, m naming.Model, kind, name string) File {
	r := st.Models[m.ID].Value
	return File{ID: m.ID, Name: name, Folder: kind, Architecture: r.GetArchitecture(), Bytes: r.GetFileBytes(), Paths: m.Paths}
}

// missingFile returns the error for a name that matches no file of a kind.
func missingFile(st *store.State, index *modelfiles.Index, kind, name string, unused []*pb.UnusedFile) error {
	e := unknownModel(index.InFolder(kind), func(naming.Model) bool { return true }, kindFile, name)
	e.Advice = "put it into ComfyUI's folder models/" + kind + " on a node, or into a folder that a node lists in --models"
	all := modelfiles.List(st)
	elsewhere := slices.DeleteFunc(naming.Find(all, name), func(m naming.Model) bool {
		return len(index.Folders(m.ID)) == 0 || slices.Contains(index.Folders(m.ID), kind)
	})
	switch e.Unused, e.Unsupported = describeUnused(withoutListed(unused, all), name); {
	case e.Unused != "":
	case len(index.Resolver().Exact(name, kind)) > 0:
		e.Unused = fileGone
	case len(elsewhere) > 0:
		e.Unused = elsewhere[0].Paths[0] + " is in a folder for " + strings.Join(index.Folders(elsewhere[0].ID), " and ") + "; move it to one for " + kind
	case slices.ContainsFunc(naming.Find(all, name), func(m naming.Model) bool { return len(index.Holders[m.ID]) == 0 }):
		e.Unused = fileGone // A stored model may have no recorded name.
	}
	return toStatus(mentionAbsent(st, nil, e))
}

const fileGone = "no running node has it any more; put it back, start the node that has it, or choose another file"

// withoutListed returns the unused files that no loader can use. Agents also report files that only lack a graph.
func withoutListed(unused []*pb.UnusedFile, all []naming.Model) []*pb.UnusedFile {
	return slices.DeleteFunc(slices.Clone(unused), func(f *pb.UnusedFile) bool {
		return slices.ContainsFunc(all, func(m naming.Model) bool { return slices.Contains(m.Paths, f.GetPath()) })
	})
}
