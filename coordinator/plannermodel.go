// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement/planner/header"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// PlannerModel returns a registered checkpoint as a model for the planner. The record must include its graph.
func PlannerModel(r *pb.ModelRecord) (m *header.Model, err error) {
	m = &header.Model{Path: r.GetName(), Compute: tensor.BF16, Tables: reconcile.Tables, GPUTables: reconcile.GPUTables, PrefersInt8Attention: r.GetPrefersInt8Attention()}
	if m.Graph, err = wire.FromProto(r.GetGraph()); err != nil {
		return nil, fmt.Errorf("model %s: its graph cannot be used here: %w", r.GetName(), err)
	}
	if p, err := specs.Params(r); err == nil {
		m.Params = p
	}
	if d, err := tensor.ParseDType(strings.ToUpper(r.GetDefaultDtype())); err == nil {
		m.Compute = d
	}
	m.Stored, m.Products = map[string]tensor.DType{}, map[string]quantised.Product{}
	for _, w := range r.GetWeights() {
		if m.Stored[w.GetName()], err = tensor.ParseDType(w.GetDtype()); err != nil {
			return nil, fmt.Errorf("model %s: %w", r.GetName(), err)
		}
		m.Products[w.GetName()] = quantised.Product(w.GetProduct())
	}
	return m, nil
}
