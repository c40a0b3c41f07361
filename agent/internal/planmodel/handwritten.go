// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// openHandWritten fills m with a model of a known family and its LoRAs.
func (o *Opener) openHandWritten(ctx context.Context, p *pb.Plan, compute tensor.DType, m *Model) error {
	model, err := o.loadGraph(ctx, p)
	if err != nil {
		return err
	}
	s, err := o.openSource(ctx, modelfiles.Ref{ID: p.Model, Name: p.ModelName, Content: p.Content}, m)
	if err != nil {
		return err
	}
	known, err := catalog.Recognise(s.File)
	if err != nil {
		return fmt.Errorf("%s: %w", s.File.Path(), err)
	}
	if p.Causal {
		if known.Params, err = families.Causal(known.Params); err != nil {
			return fmt.Errorf("%s: %w", s.File.Path(), err)
		}
	}
	base := o.Tensors.WrapLocal(s.File, s.Stamp, p.Model, identifySource(s), mergesLoRAs(p))
	model, weights, done, err := o.applyLoRAs(ctx, p, model, base, known)
	if err != nil {
		return err
	}
	weights.Stamp, weights.Ahead = append(s.Stamp, weights.Stamp...), s.Prefetcher(known.Source)
	m.Checkpoint, m.closers = weights, append(m.closers, done)
	o.Files.InUse.Opened(p, s, weights.Stamp)
	dims, err := model.Request(p.Workload.GetDims())
	if err != nil {
		return err
	}
	if compute == tensor.F16 {
		model = families.WithF16Clamps(model)
	}
	if model, err = codedstate.Rewrite(model, int(p.StateBits)); err != nil {
		return fmt.Errorf("graph of %s: %w", p.ModelName, err)
	}
	m.Program, err = graph.Specialise(model, dims, compute)
	return err
}

// cachedGraph is a parsed graph. It is immutable.
type cachedGraph struct {
	digest string
	model  *graph.Model
}

// loadGraph returns the graph of the plan's model, without LoRAs. It caches the last graph,
// because simultaneous deployments usually share a model.
func (o *Opener) loadGraph(ctx context.Context, p *pb.Plan) (*graph.Model, error) {
	if last := o.graph.Load(); last != nil && p.Graph != "" && last.digest == p.Graph {
		return last.model, nil
	}
	e, err := store.Get(ctx, o.Store, store.ModelKey(p.Model))
	if err != nil {
		return nil, fmt.Errorf("graph of %s: %w", p.ModelName, err)
	}
	m, err := wire.FromProto(e.Value.Graph)
	if err == nil && p.Causal && !m.HasCaches() {
		m, err = buildCausalGraph(e.Value)
	}
	if err != nil {
		return nil, fmt.Errorf("graph of %s: %w", p.ModelName, err)
	}
	if m.OpSet > graph.OpSet {
		return nil, fmt.Errorf("graph of %s needs op set %d, this agent has %d; update it", p.ModelName, m.OpSet, graph.OpSet)
	}
	if err := checkGraph(p, m); err != nil {
		return nil, err
	}
	o.graph.Store(&cachedGraph{p.Graph, m})
	return m, nil
}

// buildCausalGraph returns the graph of a model's causal variant, which its record does not contain.
func buildCausalGraph(r *pb.ModelRecord) (*graph.Model, error) {
	params, err := families.Params(r.Architecture, r.HyperParameters)
	if err == nil {
		params, err = families.Causal(params)
	}
	if err != nil {
		return nil, err
	}
	return params.Build(arch.Options{}), nil
}

// checkGraph rejects a graph that differs from the plan's. Its stages would not match those of
// other nodes.
func checkGraph(p *pb.Plan, m *graph.Model) error {
	digest, err := wire.Digest(m)
	if err != nil || p.Graph == "" || p.Graph == digest {
		return err
	}
	const shown = 12
	return fmt.Errorf("the graph of %s is %.*s here and %.*s in the plan; the deployment is placed again, and if that does not help, install the same distorch on this node and the coordinator",
		p.ModelName, shown, digest, shown, p.Graph)
}
