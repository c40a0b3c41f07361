// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/routes"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// checkpointPrefix begins the names of the diffusion model's tensors in a file that also has other parts.
const checkpointPrefix = "model.diffusion_model."

// ForecastPrompt forecasts a prompt of the calling client on each of its routes. It changes nothing, and reads at most
// the headers of files. Its errors are gRPC status errors.
func (c *Coordinator) ForecastPrompt(ctx context.Context, r routes.Request) (*routes.Forecast, error) {
	if err := r.Validate(); err != nil {
		return nil, toStatus(&InvalidError{err})
	}
	st, ids, err := c.catalog.resolveSamplings(ctx, r)
	if err != nil {
		return nil, err
	}
	snapshot := c.snapshots.snapshot(st)
	p := reconcile.Prompt{Request: r, Machine: clientMachine(st, clientOf(ctx))}
	for _, id := range ids {
		m := reconcile.PromptModel{ID: id}
		hasGraph := slices.ContainsFunc(snapshot.Models, func(m reconcile.Model) bool { return m.ID == id && m.Graph != nil })
		if !hasGraph {
			header, err := c.headers.header(ctx, st, id)
			if err != nil {
				return nil, err
			}
			m = describeRecordedFile(id, st.Models[id].Value.GetName(), header)
		} else if pair := withPair(st, id); len(pair) == 2 {
			m.Partner = pair[1-slices.Index(pair, id)]
		}
		p.Models = append(p.Models, m)
		p.Files = appendPromptFile(p.Files, st, id, false)
	}
	for _, id := range c.catalog.resolveParts(st, r.Parts) {
		p.Files = appendPromptFile(p.Files, st, id, true)
	}
	var forecast *routes.Forecast
	if failure := snapshot.Try("", func() { forecast, err = reconcile.ForecastPrompt(snapshot, p) }); failure != nil {
		return nil, toStatus(failure)
	}
	if err != nil {
		return nil, toStatus(&InvalidError{err})
	}
	return forecast, nil
}

// resolveSamplings returns the id of each sampling's file, and a state that has them. The nodes scan their folders
// only for an unknown name.
func (c *modelCatalog) resolveSamplings(ctx context.Context, r routes.Request) (st *store.State, ids []string, err error) {
	names := slices.Clone(r.Parts)
	for _, s := range r.Samplings {
		names = append(names, s.Name)
	}
	if st, err = c.reader.read(ctx); err != nil {
		return nil, nil, err
	}
	if st, err = c.nodeFiles.listNamed(ctx, st, names...); err != nil {
		return nil, nil, err
	}
	for _, s := range r.Samplings {
		kind, err := folderKind(s.Folder)
		if err != nil {
			return nil, nil, err
		}
		resolve := func(unused []*pb.UnusedFile) (naming.Model, error) {
			index := c.indexer.Index(st)
			return resolveFile(st, index, index.Resolver(), kind, s.Name, unused)
		}
		m, err := resolve(nil)
		if err != nil {
			var unused []*pb.UnusedFile
			if st, unused, err = c.scanAndRead(ctx, s.Name); err == nil {
				m, err = resolve(unused)
			}
		}
		if err != nil {
			return nil, nil, err
		}
		ids = append(ids, m.ID)
	}
	return st, ids, nil
}

// resolveParts returns the ids of the named files that a node has. A client uploads the others itself.
func (c *modelCatalog) resolveParts(st *store.State, names []string) (ids []string) {
	index := c.indexer.Index(st)
	resolver := index.Resolver()
	held := slices.DeleteFunc(modelfiles.List(st), func(m naming.Model) bool { return len(index.Holders[m.ID]) == 0 })
	for _, name := range names {
		if matches := resolver.Find(held, name, comfyfolders.Kinds()...); len(matches) > 0 {
			ids = append(ids, matches[0].ID)
		}
	}
	return ids
}

// appendPromptFile adds a file with the progress of its background copies, unless the list has it.
func appendPromptFile(files []reconcile.PromptFile, st *store.State, id string, isPart bool) []reconcile.PromptFile {
	if slices.ContainsFunc(files, func(f reconcile.PromptFile) bool { return f.ID == id }) {
		return files
	}
	f := reconcile.PromptFile{ID: id, Bytes: st.Models[id].Value.GetFileBytes(), IsPart: isPart, Copied: map[string]uint64{}}
	for of, e := range st.Copies {
		if of.Of == id {
			f.Copied[of.Node] = e.Value.GetCopy().GetCopiedBytes()
		}
	}
	return append(files, f)
}

// describeRecordedFile returns the sizes of a diffusion model without a graph. They are rough unless it is a known U-Net.
func describeRecordedFile(id, name string, h *pb.FileHeaderResponse) reconcile.PromptModel {
	isOfModel := func(t *pb.FileTensor) bool { return strings.HasPrefix(t.GetName(), checkpointPrefix) }
	isCheckpoint := slices.ContainsFunc(h.GetTensors(), isOfModel)
	shapes := map[string]tensor.Shape{}
	byDType := map[string]int64{}
	var parameters int64
	for _, t := range h.GetTensors() {
		elements, err := tensor.Shape(t.GetShape()).Elements()
		if err == nil && (isOfModel(t) || !isCheckpoint) {
			shapes[t.GetName()] = t.GetShape()
			byDType[t.GetDtype()] += elements
			parameters += elements
		}
	}
	stored := ""
	for _, dtype := range slices.Sorted(maps.Keys(byDType)) {
		if byDType[dtype] > byDType[stored] {
			stored = dtype
		}
	}
	m := reconcile.PromptModel{ID: id, Stored: placement.DType(strings.ToLower(stored))}
	if m.Recorded = planner.DetectUNet(path.Base(name), shapes); m.Recorded == nil {
		m.Recorded, m.IsRough = planner.ApproximateModel(parameters), true
	}
	return m
}
