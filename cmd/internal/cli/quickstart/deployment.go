// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func deploymentName(agents int) string { return fmt.Sprintf("demo-%d", agents) }

// newSpec returns a deployment of the demo model whose weights stay in the agents' memory. It is
// split only by blocks, and moves only after a failure. The coordinator chooses the split unless
// there are pinned agents.
func (s *localCluster) newSpec(name string, pinned []agentSpec) (*pb.DeploymentSpec, error) {
	load, err := deployspec.Workload(demoWorkload)
	spec := &pb.DeploymentSpec{
		Name: name, Model: s.record.Id, Workload: load, Objective: "latency",
		Fit: string(placement.FitStrict), Split: string(placement.SplitLayers), Rebalance: "never",
	}
	at := 0
	for _, g := range pinned {
		spec.Pins = append(spec.Pins, &pb.Pin{Node: g.name, FirstBlock: uint32(at), Blocks: uint32(g.blocks)})
		at += g.blocks
	}
	return spec, err
}

// planWithout asks the coordinator for a plan that avoids the excluded agents, and loads nothing.
// If the model does not fit, the plan's field Infeasible has the reason.
func (s *localCluster) planWithout(ctx context.Context, name string, excluded ...string) (*pb.Plan, error) {
	spec, err := s.newSpec(name, nil)
	if err != nil {
		return nil, err
	}
	spec.Excludes = excluded
	answer, err := cmdutil.Call(ctx, s.client, "plan the demo model", s.client.Control.Plan, &pb.PlanRequest{Spec: spec})
	if err != nil {
		return nil, err
	}
	if answer.Plan.GetPlannerFailed() {
		return nil, errors.New(answer.Plan.Infeasible)
	}
	return answer.Plan, nil
}

// deploy loads the demo model and returns its plan.
func (s *localCluster) deploy(ctx context.Context, name string, pinned []agentSpec) (*pb.Plan, error) {
	spec, err := s.newSpec(name, pinned)
	if err != nil {
		return nil, err
	}
	if spec, _, err = deploy.Submit(ctx, s.client, &pb.DeployRequest{Spec: spec}); err != nil {
		return nil, err
	}
	status, err := deploy.WaitReady(ctx, s.client, spec, s.progress)
	return status.GetPlan(), err
}

// retire removes a deployment and stops all agents.
func (s *localCluster) retire(ctx context.Context, name string) error {
	if _, err := cmdutil.Call(ctx, s.client, "", s.client.Control.Undeploy, &pb.UndeployRequest{Name: name}); err != nil {
		return err
	}
	return s.stopAgents()
}
