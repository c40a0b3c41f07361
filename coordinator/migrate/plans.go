// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"cmp"
	"context"
	"errors"

	"github.com/distorch/distorch/coordinator/internal/convert"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// addPlanGraphs gives each plan without a graph's digest that of its model's record. Otherwise the plan would
// count as outdated, and its deployment would be placed again.
func addPlanGraphs(ctx context.Context, s *store.Store) error {
	for {
		plans, err := store.List(ctx, s, store.Plans())
		for i := 0; err == nil && i < len(plans.Entries); i++ {
			err = addPlanGraph(ctx, s, plans.Entries[i])
		}
		if !errors.Is(err, store.ErrConflict) { // A leader may have written a plan meanwhile.
			return err
		}
	}
}

// addPlanGraph converts one plan. It leaves a plan that is older than its model's record, because that plan may
// have been made for another graph.
func addPlanGraph(ctx context.Context, s *store.Store, plan store.Entry[*pb.Plan]) error {
	key, id := store.PlanKey(plan.Part(1)), plan.Value.GetModel()
	isNext := plan.Key != key.String() // The leader discards an outdated next plan, and the current one keeps serving.
	if isNext || plan.Value.GetGraph() != "" || plan.Value.GetRecorded() != nil || id == "" {
		return nil
	}
	model, err := store.Get(ctx, s, store.ModelKey(id))
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil || plan.Revision < model.Revision {
		return err
	}
	if plan.Value.Graph = convert.ModelFromProto(id, model.Value).Digest; plan.Value.Graph == "" {
		return nil
	}
	if f := plan.Value.GetForecast(); f != nil { // 0.1.0 stored only the time of a step.
		f.ForwardSeconds = cmp.Or(f.ForwardSeconds, f.StepSeconds)
	}
	_, err = store.Update(ctx, s, key, plan.Value, plan.Revision)
	return err
}
