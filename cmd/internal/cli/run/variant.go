// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxCopySlowdown is how much slower than in the original's place a variant may be beside it.
const maxCopySlowdown = 1.02

// variants runs a deployment with other settings for a while.
type variants struct {
	client   *cmdutil.Client
	progress *output.Progress
	original *pb.DeploymentSpec // with the LoRAs of both models of a pair
	isCached bool               // the coordinator evicts the original when a copy needs its memory
}

// use loads a changed copy of the original spec, calls work with it, and undoes the change, also after
// an error or an interrupt. The variant replaces the original only if it would be slower beside it.
func (v *variants) use(ctx context.Context, variant *pb.DeploymentSpec, work func(*pb.DeploymentSpec) error) (err error) {
	spec := v.original
	if !proto.Equal(variant, v.original) {
		undo := v.restore
		if beside := asCopy(variant); v.isCached || v.isAsFast(ctx, beside, variant) {
			variant, undo = beside, func(ctx context.Context) error { return v.remove(ctx, beside.Name) }
		}
		// An interrupt must not leave it unknown whether the coordinator has stored the spec.
		if spec, _, err = deploy.Submit(context.WithoutCancel(ctx), v.client, &pb.DeployRequest{Spec: variant}); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, undo(context.WithoutCancel(ctx))) }()
		if spec.Name == v.original.Name {
			v.progress.Line("compare: a second copy does not fit, so deployment %s changes for all its clients until this image is done", spec.Name)
			v.progress.Line("compare: if this command is killed, restore it with: %s", output.Clean(v.restoreCommand()))
		}
	}
	d, err := deploy.WaitReady(ctx, v.client, spec, v.progress)
	if err == nil && d.GetSecond() != nil {
		_, err = deploy.WaitReady(ctx, v.client, d.Second.GetSpec(), v.progress)
	}
	if err != nil {
		return err
	}
	return work(spec)
}

// asCopy returns a spec under a temporary name, without the LoRAs that clients have added.
func asCopy(spec *pb.DeploymentSpec) *pb.DeploymentSpec {
	spec = proto.CloneOf(spec)
	spec.Name, spec.Id, spec.Generation, spec.Second, spec.Owner = checkName(spec.Name), "", 0, "", ""
	spec.Client, spec.PrefersReplicas = "", false
	spec.Loras = slices.DeleteFunc(spec.Loras, (*pb.LoRA).GetBrought)
	return spec
}

// isAsFast reports whether a spec fits beside the original, and is forecast to be as fast as in its place.
func (v *variants) isAsFast(ctx context.Context, beside, instead *pb.DeploymentSpec) bool {
	forecast := func(spec *pb.DeploymentSpec) (seconds float64, fits bool) {
		p, err := cmdutil.Call(ctx, v.client, "", v.client.Control.Plan, &pb.PlanRequest{Spec: spec})
		for _, f := range []*pb.Forecast{p.GetPlan().GetForecast(), p.GetSecond().GetPlan().GetForecast()} {
			seconds += f.GetStepSeconds() + f.GetSwitchSeconds()
		}
		return seconds, err == nil && deployspec.CheckFeasible(p, spec) == nil
	}
	besideSeconds, fitsBeside := forecast(beside)
	insteadSeconds, fitsInstead := forecast(instead)
	return fitsBeside && (!fitsInstead || besideSeconds <= maxCopySlowdown*insteadSeconds)
}

func (v *variants) remove(ctx context.Context, name string) error {
	if _, err := cmdutil.Call(ctx, v.client, "", v.client.Control.Undeploy, &pb.UndeployRequest{Name: name}); err != nil {
		return fmt.Errorf("cannot remove the temporary deployment: %w; run: distorch undeploy %s", err, name)
	}
	return nil
}

// restoreCommand returns the command line that does what restore does.
func (v *variants) restoreCommand() string {
	command := deployCommand(v.original, "")
	if v.original.With != "" {
		command += " --with " + v.original.With
	}
	if v.original.Rebalance != "" {
		command += " --rebalance " + v.original.Rebalance
	}
	return command
}

// restore stores the original spec again, even if it does not fit at the moment.
func (v *variants) restore(ctx context.Context) error {
	answer, err := cmdutil.Call(ctx, v.client, "", v.client.Control.Deploy, &pb.DeployRequest{Spec: v.original})
	if err != nil {
		return fmt.Errorf("cannot restore deployment %s: %w; run: %s", v.original.Name, err, v.restoreCommand())
	}
	v.original.Id, v.original.Generation = answer.GetSpec().GetId(), answer.GetSpec().GetGeneration()
	return nil
}
