// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"fmt"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// completeLoRAs checks the LoRAs of a spec and finds their files. A name keeps the
// suffix that assigns it to a model of a pair, for forModel.
func completeLoRAs(st *store.State, spec *pb.DeploymentSpec) error {
	if n := len(spec.GetLoras()); n > lora.MaxUses {
		return invalid("%d LoRAs: at most %d", n, lora.MaxUses)
	}
	seen := map[string]bool{}
	names := modelfiles.Names(st)
	var has []string
	for _, l := range st.Specs[spec.GetName()].Value.GetLoras() {
		has = append(has, l.GetId())
	}
	for _, l := range spec.GetLoras() {
		name, expert := arch.CutExpert(l.GetName())
		id, err := resolveModel(st, kindLoRA, cmp.Or(l.GetId(), name), has...)
		if err != nil {
			return err
		}
		mode, err := lora.ParseMode(l.GetMode())
		if err != nil {
			return invalid("%w", err)
		}
		l.Id, l.Name, l.Mode = id, names[id], string(mode)
		if err := lora.CheckStrength(float64(l.GetStrength())); err != nil {
			return invalid("LoRA %s: %w", l.Name, err)
		}
		if seen[id+expert] {
			return invalid("LoRA %s is named twice", l.Name)
		}
		if expert != "" && spec.GetWith() == "" {
			return invalid("LoRA %s%s: %[2]s chooses a model of a pair; add --with, or leave %[2]s out", l.Name, expert)
		}
		seen[id+expert] = true
		l.Name += expert
	}
	return nil
}

// deployedGraph is the graph that a deployment's stages run.
func (c *Coordinator) deployedGraph(st *store.State, p *pb.Plan, model string) (*graph.Model, error) {
	all := c.graphs.Models(st.Models)
	find := func(id string) *reconcile.Model {
		for i := range all {
			if all[i].ID == id {
				return &all[i]
			}
		}
		return nil
	}
	m := find(model)
	if m == nil || m.Graph == nil || len(p.GetLoras()) == 0 {
		if m == nil {
			return nil, nil
		}
		return m.Graph, nil
	}
	with, _, _, err := reconcile.WithLoRAs(m, find, convert.LoRAsFromProto(p.GetLoras()), p.GetDtype())
	if err != nil {
		return nil, fmt.Errorf("deployment %s: %w", p.GetDeployment(), err)
	}
	return with.Graph, nil
}
