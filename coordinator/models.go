// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/taehv"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ModelFile is a model of the cluster, with the name of its file and the operator's deployment that
// runs it, if there is one. Deployments of clients are not listed.
type ModelFile struct {
	File, Deployment string
	ID               string
	Paths            []string // of the file, on the nodes that have it
	Bytes            int64
	// Names are the file's whole paths below its model folders, sorted.
	Names []string
	// MayHaveNamesake is true while a node has unlisted files. Any name but Names may then mean one of those.
	MayHaveNamesake bool
}

// modelCatalog lists and finds the model files of all nodes.
type modelCatalog struct {
	reader    *stateReader
	nodeFiles *nodeFiles
	graphs    *convert.ModelCache
	indexer   *modelfiles.Indexer
}

// modelFiles implements [Coordinator.ModelFiles].
func (c *modelCatalog) modelFiles() []ModelFile {
	st := c.reader.latest()
	if st == nil {
		return nil
	}
	var out []ModelFile
	originals, hasUnlisted := c.indexer.Index(st).Originals, len(partlyListedNodes(st)) > 0
	for id, e := range st.Models {
		if checkKind(e.Value, kindModel) != nil || e.Value.GetArchitecture() == taehv.Name || originals.Successor(id, e.Value.GetName()) != "" {
			continue
		}
		m := ModelFile{File: e.Value.GetName(), ID: id, Bytes: int64(e.Value.GetFileBytes()), MayHaveNamesake: hasUnlisted}
		for of, holder := range st.Holders {
			if of.Of == id && holder.Value.GetPath() != "" {
				m.Paths = append(m.Paths, holder.Value.GetPaths()...)
				for _, n := range holder.Value.GetNames() {
					m.Names = append(m.Names, n.GetName())
				}
			}
		}
		slices.Sort(m.Paths)
		slices.Sort(m.Names)
		for name, spec := range st.Specs {
			if _, planned := st.Plans[name]; planned && spec.Value.GetModel() == id && spec.Value.GetClient() == "" && spec.Value.GetRecorded() == nil && (m.Deployment == "" || name < m.Deployment) {
				m.Deployment = name
			}
		}
		out = append(out, m)
	}
	slices.SortFunc(out, func(a, b ModelFile) int {
		return cmp.Or(cmp.Compare(a.File, b.File), -cmp.Compare(a.Deployment, b.Deployment))
	})
	return out
}

// listModels implements [Coordinator.ListModels].
func (c *modelCatalog) listModels(ctx context.Context, req *pb.ListModelsRequest) (*pb.ListModelsResponse, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	out := &pb.ListModelsResponse{}
	if req.GetLook() {
		out.Unused = c.nodeFiles.scanFolders(ctx, st, []string{req.GetLookFor()})
		if st, err = c.reader.read(ctx); err != nil {
			return nil, err
		}
	} else if st, err = c.nodeFiles.listNamed(ctx, st, req.GetLookFor()); err != nil {
		return nil, err
	}
	for _, e := range partlyListedNodes(st) {
		out.PartlyListed = append(out.PartlyListed, e.Value.GetName())
	}
	slices.Sort(out.PartlyListed)
	compared, names := c.indexer.Index(st), modelfiles.Names(st)
	made := map[string]*reconcile.Model{}
	all := c.graphs.Models(st.Models)
	for i := range all {
		made[all[i].ID] = &all[i]
	}
	for _, id := range slices.Sorted(maps.Keys(st.Models)) {
		if modelfiles.HasNoGraph(st.Models[id].Value) && (!req.GetAllFiles() || len(compared.Holders[id]) == 0) {
			continue
		}
		if st.Models[id].Value.GetIsOpaque() || id != req.GetGraphOf() && modelfiles.IsOverwritten(st, compared, id) {
			continue
		}
		r := cloneModelRecord(st.Models[id].Value, id == req.GetGraphOf())
		r.Name = names[id]
		m := &pb.ModelStatus{Record: r, Copies: compared.Copies(id), Folders: compared.Folders(id)}
		m.Difference = modelfiles.Difference(r.GetName(), m.Copies)
		for _, copy := range m.Copies {
			if !slices.Contains(m.Holders, copy.Node) {
				m.Holders = append(m.Holders, copy.Node)
			}
		}
		switch is := made[id]; {
		case is.Graph != nil:
			m.Blocks = uint32(is.Graph.Blocks())
		case r.GetArchitecture() != lora.Architecture || is.LoRA == nil:
			m.Problem = is.Problem
		}
		out.Models = append(out.Models, m)
	}
	slices.SortStableFunc(out.Models, compareModels)
	return out, nil
}

// cloneModelRecord returns a copy of a record. Without withGraph it leaves out the graph and the
// lists of weights, which take far longer to copy than the rest.
func cloneModelRecord(r *pb.ModelRecord, withGraph bool) *pb.ModelRecord {
	shallow := &pb.ModelRecord{}
	r.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		shallow.ProtoReflect().Set(field, v)
		return true
	})
	if !withGraph {
		shallow.Graph, shallow.Weights, shallow.PackedWeights, shallow.PackedPatches = nil, nil, nil, nil
	}
	return proto.CloneOf(shallow)
}

// compareModels orders models by name, with the built-in demos last. Clients take the first
// model as their default, which must be one of the user's own.
func compareModels(a, b *pb.ModelStatus) int {
	rank := func(m *pb.ModelStatus) int {
		if name := m.Record.Name; name == naming.BuiltInDemo || name == streamdemo.ModelFile || name == streamdemo.DecoderFile {
			return 1
		}
		return 0
	}
	heldFirst := cmp.Compare(min(len(b.Holders), 1), min(len(a.Holders), 1)) // a replaced file follows its successor
	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Record.Name, b.Record.Name), heldFirst)
}
