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
	"github.com/distorch/distorch/internal/base/protocol"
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

// CheckProtocol returns an error if a plan is from a coordinator of another protocol, which may ignore settings.
func CheckProtocol(p *pb.PlanResponse) error {
	if m := protocol.Compare("the coordinator", p.GetProtocol(), "this machine"); m != nil {
		return cmdutil.InfeasibleError(m)
	}
	return nil
}

// CheckFeasible returns an error if the coordinator's plan cannot be carried out as spec asks.
func CheckFeasible(p *pb.PlanResponse, spec *pb.DeploymentSpec) error {
	if err := cmp.Or(CheckProtocol(p), checkFits(p.Plan)); err != nil || spec.With == "" {
		return err
	}
	if err := checkFits(p.Second.GetPlan()); err != nil {
		return fmt.Errorf("the second model, %s, beside the first: %w", p.Second.GetPlan().GetModelName(), err)
	}
	return nil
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
