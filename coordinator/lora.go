// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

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

// deployedGraph returns the graph that a deployment's stages run.
func deployedGraph(graphs *convert.ModelCache, st *store.State, p *pb.Plan, model string) (*graph.Model, error) {
	all := graphs.Models(st.Models)
	find := func(id string) *reconcile.Model {
		for i := range all {
			if all[i].ID == id {
				return &all[i]
			}
		}
		return nil
	}
	m := find(model)
	if m == nil || m.Graph == nil {
		return nil, nil
	}
	if p.GetCausal() {
		if m = m.AsCausal(); m.Graph == nil {
			return nil, fmt.Errorf("model %s cannot be used: %s", m.Name, m.Problem)
		}
	}
	with, _, _, err := reconcile.WithLoRAs(m, find, convert.LoRAsFromProto(p.GetLoras()), p.GetDtype())
	if err != nil {
		return nil, fmt.Errorf("deployment %s: %w", p.GetDeployment(), err)
	}
	return graphs.CodedGraph(with, p)
}

// clientLoRAs adds the LoRAs that clients upload to deployments, and removes them.
type clientLoRAs struct {
	proposer *proposer
	store    *store.Store
	log      *slog.Logger
}

// set implements [Coordinator.Bring].
func (c *clientLoRAs) set(ctx context.Context, deployment string, digests []string, revision int64) (int64, error) {
	st, err := c.store.ReadState(ctx)
	if err != nil {
		return 0, toStatus(err)
	}
	e, ok := st.Specs[deployment]
	switch {
	case !ok:
		return 0, toStatus(unknownDeployment(st, deployment))
	case e.Revision != revision:
		return 0, toStatus(fmt.Errorf("LoRAs of deployment %s: %w", deployment, store.ErrConflict))
	}
	spec, p, err := c.proposer.propose(st, withClientLoRAs(e.Value, digests))
	switch {
	case err != nil:
		return 0, toStatus(err)
	case p.Err != nil:
		return 0, toStatus(invalid("with these LoRAs: %w", p.Err))
	}
	// The same id: agents keep what they have loaded of the deployment.
	spec.Generation++
	at, err := store.Update(ctx, c.store, store.SpecKey(deployment), spec, e.Revision)
	if err != nil {
		return 0, toStatus(fmt.Errorf("LoRAs of deployment %s: %w", deployment, err))
	}
	c.log.Info("client LoRAs changed", "deployment", deployment, "generation", spec.Generation, "loras", len(digests))
	return at, nil
}

// withClientLoRAs returns a copy of a spec with exactly these LoRAs of clients. They are sorted,
// because their order is the order of a sum: the output must not depend on what was evicted.
func withClientLoRAs(spec *pb.DeploymentSpec, digests []string) *pb.DeploymentSpec {
	out := proto.CloneOf(spec)
	out.Loras = slices.DeleteFunc(out.Loras, (*pb.LoRA).GetBrought)
	for _, d := range slices.Sorted(slices.Values(digests)) {
		out.Loras = append(out.Loras, &pb.LoRA{Id: d, Mode: string(lora.Add), Brought: true})
	}
	return out
}

// forecast implements [Coordinator.ForecastLoRAs].
func (c *clientLoRAs) forecast(ctx context.Context, deployment string, digests []string) (float64, error) {
	st, err := c.store.ReadState(ctx)
	if err != nil {
		return 0, toStatus(err)
	}
	e, ok := st.Specs[deployment]
	if !ok {
		return 0, toStatus(unknownDeployment(st, deployment))
	}
	_, p, err := c.proposer.propose(st, withClientLoRAs(e.Value, digests))
	switch {
	case err != nil:
		return 0, toStatus(err)
	case p.Err != nil:
		return math.Inf(1), nil
	}
	return p.Plan.Forecast.Step, nil
}

// register implements [Coordinator.Announce].
func (c *clientLoRAs) register(ctx context.Context, r *pb.ModelRecord) error {
	_, err := store.Create(ctx, c.store, store.ModelKey(r.GetId()), r)
	if errors.Is(err, store.ErrExists) {
		return nil
	}
	return toStatus(err)
}

// unregister implements [Coordinator.Forget].
func (c *clientLoRAs) unregister(ctx context.Context, id string, revision int64) error {
	err := store.Delete(ctx, c.store, store.ModelKey(id), revision)
	if errors.Is(err, store.ErrConflict) {
		return nil
	}
	return toStatus(err)
}

// operatorSpec returns a copy of a spec without clients' LoRAs. Those of a spec that was read and
// sent back return with their clients' next forwards.
func operatorSpec(st *store.State, in *pb.DeploymentSpec) *pb.DeploymentSpec {
	if in == nil {
		return nil
	}
	out := proto.CloneOf(in)
	out.First, out.Second = "", ""
	before := st.Specs[in.GetName()].Value.GetLoras()
	out.Loras = slices.DeleteFunc(out.Loras, func(l *pb.LoRA) bool {
		l.Brought = false
		return slices.ContainsFunc(before, func(b *pb.LoRA) bool { return b.GetBrought() && b.GetId() == l.GetId() }) && !modelfiles.IsHeld(st, l.GetId())
	})
	return out
}
