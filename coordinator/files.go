// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// File is a model file of any family that a node offers for one kind of ComfyUI's folders.
type File struct {
	ID           string
	Name         string // with enough folders to distinguish it from the other files of the kind
	Folder       string // the kind, such as vae
	Architecture string // empty for a file of no known family
	Bytes        uint64
	Paths        []string // on the nodes that have it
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
	st := c.state.Latest()
	if st == nil {
		return nil, nil
	}
	var out []File
	index := c.indexer.Index(st)
	for _, kind := range kinds {
		// Outside ComfyUI's folders, a LoRA is recognised by its content and is offered only as a LoRA.
		out = append(out, slices.DeleteFunc(describeFiles(st, index.InFolder(kind), kind), func(f File) bool {
			return f.Architecture == lora.Architecture && kind != comfyfolders.LoRAs && len(index.Folders(f.ID)) == 0
		})...)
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
	st, err := c.reader.read(ctx)
	if err != nil {
		return File{}, err
	}
	unused := c.nodeFiles.scanFolders(ctx, st, []string{name})
	if st, err = c.reader.read(ctx); err != nil {
		return File{}, err
	}
	index := c.indexer.Index(st)
	all := index.InFolder(kind)
	switch found := naming.Find(all, name); len(found) {
	case 0:
		return File{}, missingFile(st, index, kind, name, unused)
	case 1:
		files := describeFiles(st, all, kind)
		return files[slices.IndexFunc(files, func(f File) bool { return f.ID == found[0].ID })], nil
	default:
		return File{}, toStatus(ambiguousName(all, found, kindFile, name))
	}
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

func describeFiles(st *store.State, all []naming.Model, kind string) (out []File) {
	names := naming.Names(all)
	for _, m := range all {
		r := st.Models[m.ID].Value
		out = append(out, File{ID: m.ID, Name: names[m.ID], Folder: kind, Architecture: r.GetArchitecture(), Bytes: r.GetFileBytes(), Paths: m.Paths})
	}
	return out
}

// missingFile returns the error for a name that matches no file of a kind.
func missingFile(st *store.State, index *modelfiles.Index, kind, name string, unused []*pb.UnusedFile) error {
	e := unknownModel(index.InFolder(kind), func(naming.Model) bool { return true }, kindFile, name)
	e.Advice = "put it into ComfyUI's folder models/" + kind + " on a node, or into a folder that a node lists in --models"
	others := naming.Find(modelfiles.List(st), name)
	if len(others) > 0 && len(others[0].Paths) > 0 {
		e.Unused = others[0].Paths[0] + " is in a folder for " + strings.Join(index.Folders(others[0].ID), " and ") + "; move it to one for " + kind
	} else {
		e.Unused, e.Unsupported = describeUnused(unused, name)
	}
	if len(others) > 0 && e.Unused == "" {
		e.Unused = "no running node has it any more"
	}
	return toStatus(mentionAbsent(st, nil, e))
}
