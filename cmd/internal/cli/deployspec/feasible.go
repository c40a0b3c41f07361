// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Existing returns the stored spec of a deployment, with the rebalance setting of again and the current
// ids of its files.
func Existing(ctx context.Context, o *cmdutil.Client, again *pb.DeploymentSpec) (*pb.DeploymentSpec, error) {
	all, err := cmdutil.Call(ctx, o, "", o.Control.Status, &pb.StatusRequest{Name: again.Name})
	if err != nil {
		return nil, err
	}
	if len(all.Deployments) != 1 {
		return nil, cmdutil.NotFoundError(fmt.Errorf("no deployment %q here; `distorch deployments` lists them", again.Name))
	}
	spec := view.SpecForRedeploy(all.Deployments[0])
	spec.Rebalance = cmp.Or(again.Rebalance, spec.Rebalance)
	return spec, nil
}

// CheckFeasible returns an error if the coordinator's plan cannot be carried out as spec asks.
func CheckFeasible(p *pb.PlanResponse, spec *pb.DeploymentSpec) error {
	if err := errors.Join(checkFits(p.Plan), checkOptionsApplied(p.Plan, spec)); err != nil || spec.With == "" {
		return err
	}
	if p.Second == nil {
		return cmdutil.InfeasibleError(errors.New("the coordinator does not know --with; install a newer distorch on it, or deploy both models by themselves"))
	}
	if err := checkFits(p.Second.Plan); err != nil {
		return fmt.Errorf("the second model, %s, beside the first: %w", p.Second.Plan.GetModelName(), err)
	}
	return nil
}

// checkOptionsApplied returns an error if the coordinator ignored --compute, --kv, --state-bits,
// --causal, --precision or --kernels, as earlier releases do.
func checkOptionsApplied(p *pb.Plan, spec *pb.DeploymentSpec) error {
	for _, s := range p.GetStages() {
		if s.GetCompute() != spec.GetCompute() {
			return cmdutil.InfeasibleError(fmt.Errorf("the coordinator does not know --compute %s; install a newer distorch on it", spec.GetCompute()))
		}
	}
	if len(p.GetStages()) > 0 && p.GetKv() != spec.GetKv() {
		return cmdutil.InfeasibleError(fmt.Errorf("the coordinator does not know --kv %s; install a newer distorch on it", spec.GetKv()))
	}
	if len(p.GetStages()) > 0 && p.GetCausal() != spec.GetCausal() {
		return cmdutil.InfeasibleError(errors.New("the coordinator does not know --causal; install a newer distorch on it"))
	}
	return cmp.Or(CheckStateBitsApplied(p, spec), CheckPrecisionApplied(p, spec))
}

// checkFits returns an error for an infeasible plan.
func checkFits(p *pb.Plan) error {
	switch {
	case p.GetInfeasible() != "":
		return cmdutil.InfeasibleError(errors.New(p.Infeasible))
	case len(p.GetStages()) == 0:
		return cmdutil.InfeasibleError(errors.New("the coordinator found no plan"))
	}
	return nil
}
