// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/distorch/distorch/coordinator/internal/lru"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// correctedGraph returns the graph that this version builds from a record's hyper-parameters, if it
// differs from the stored graph. If that graph cannot be used, it returns a note for the user. A
// record with an architecture or hyper-parameters that this version does not know keeps its graph.
func correctedGraph(r *pb.ModelRecord, digest string) (_ *graph.Model, note string) {
	params, err := families.Params(r.GetArchitecture(), r.GetHyperParameters())
	if err != nil {
		return nil, ""
	}
	known, err := arch.HyperParameters(params)
	if err != nil {
		return nil, ""
	}
	for name, v := range r.GetHyperParameters() {
		if known[name] != v {
			return nil, ""
		}
	}
	g := params.Build(arch.Options{})
	if own, err := wire.Digest(g); err != nil || own == digest {
		return nil, ""
	}
	shapes := g.Weights()
	for _, w := range r.GetWeights() {
		if s, ok := shapes[w.GetName()]; ok && s.Equal(w.GetShape()) {
			delete(shapes, w.GetName())
		}
	}
	if len(shapes) > 0 {
		weight := slices.Sorted(maps.Keys(shapes))[0]
		return nil, fmt.Sprintf("it is computed as another version of distorch did: this one reads %s too, which the cluster's record of the model does not list; a new --data-dir has it", weight)
	}
	return g, ""
}

// loraFromProto reads the tensors of a LoRA's record.
func loraFromProto(m reconcile.Model, r *pb.ModelRecord) reconcile.Model {
	m.Problem = "it is a LoRA, which goes on top of a model (deploy --lora)"
	f, err := wire.LoRAFile(r)
	if err != nil {
		m.Problem = err.Error()
		return m
	}
	m.LoRA = f
	return m
}

// ModelCache caches converted model records, which rarely change. It is safe for concurrent use,
// and its zero value is ready.
type ModelCache struct {
	mu   sync.Mutex
	byID map[string]cachedModel // by id

	coded *lru.Cache[string, *graph.Model] // results of CodedGraph; nil before the first
}

type cachedModel struct {
	reconcile.Model
	revision int64 // of the record
}

// Models returns the converted records, sorted by id, and evicts those that are gone.
func (g *ModelCache) Models(records map[string]store.Entry[*pb.ModelRecord]) []reconcile.Model {
	g.mu.Lock()
	defer g.mu.Unlock()
	next := make(map[string]cachedModel, len(records))
	out := make([]reconcile.Model, 0, len(records))
	for _, id := range slices.Sorted(maps.Keys(records)) {
		m, ok := g.byID[id]
		if r := records[id]; !ok || m.revision != r.Revision {
			m = cachedModel{ModelFromProto(id, r.Value), r.Revision}
		}
		next[id] = m
		out = append(out, m.Model)
	}
	g.byID = next
	return out
}

// ModelFromProto converts a model record. The result has a Problem if the model cannot be used.
func ModelFromProto(id string, r *pb.ModelRecord) reconcile.Model {
	m := reconcile.Model{
		ID: id, Name: r.GetName(), DefaultDType: r.GetDefaultDtype(), Stored: map[string]tensor.DType{},
		Arch: r.GetArchitecture(), Params: r.GetHyperParameters(), PrefersInt8Attention: r.GetPrefersInt8Attention(),
	}
	if r.GetArchitecture() == lora.Architecture {
		return loraFromProto(m, r)
	}
	g, err := wire.FromProto(r.GetGraph())
	if err == nil {
		m.Digest, err = wire.Digest(g)
	}
	m.Corrected, m.Note = correctedGraph(r, m.Digest)
	if err == nil && g.OpSet > graph.OpSet {
		m.Problem = "it takes a newer operation set than this coordinator has; install a newer distorch"
		return m
	}
	for _, w := range r.GetWeights() {
		if err != nil {
			break
		}
		m.Stored[w.GetName()], err = tensor.ParseDType(w.GetDtype())
		if p := w.GetProduct(); p != "" {
			if m.Products == nil {
				m.Products = map[string]quantised.Product{}
			}
			m.Products[w.GetName()] = quantised.Product(p)
		}
	}
	if err != nil {
		m.Problem = err.Error()
		return m
	}
	m.Graph = g
	if m.Causal, err = causalVariant(r); err != nil {
		m.Causal = reconcile.Variant{Problem: err.Error()}
	}
	return m
}

// causalVariant builds the graph that the option causal selects for a record.
func causalVariant(r *pb.ModelRecord) (v reconcile.Variant, err error) {
	params, err := families.Params(r.GetArchitecture(), r.GetHyperParameters())
	if err == nil {
		params, err = families.Causal(params)
	}
	if err != nil {
		return v, err
	}
	if v.Params, err = arch.HyperParameters(params); err != nil {
		return v, err
	}
	v.Graph = params.Build(arch.Options{})
	v.Digest, err = wire.Digest(v.Graph)
	return v, err
}
