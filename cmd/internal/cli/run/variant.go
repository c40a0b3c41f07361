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

	mayChangeOutput bool // of the original, which other clients may use
}

// use loads a changed copy of the original spec, calls work with it, and undoes the change, also after
// an error or an interrupt.
func (v *variants) use(ctx context.Context, variant *pb.DeploymentSpec, work func(*pb.DeploymentSpec) error) (err error) {
	spec := v.original
	if !proto.Equal(variant, v.original) {
		undo := v.restore
		beside := asCopy(variant)
		if useCopy, choiceErr := v.chooseCopy(ctx, beside, variant); choiceErr != nil {
			return choiceErr
		} else if useCopy {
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

// chooseCopy reports whether to deploy a variant beside the original. It replaces the original only if
// that is faster, and changes the output of other clients only with permission.
func (v *variants) chooseCopy(ctx context.Context, beside, instead *pb.DeploymentSpec) (bool, error) {
	if v.isCached {
		return true, nil
	}
	forecast := func(spec *pb.DeploymentSpec) (seconds float64, fits bool) {
		p, err := cmdutil.Call(ctx, v.client, "", v.client.Control.Plan, &pb.PlanRequest{Spec: spec})
		for _, f := range []*pb.Forecast{p.GetPlan().GetForecast(), p.GetSecond().GetPlan().GetForecast()} {
			seconds += f.GetStepSeconds() + f.GetSwitchSeconds()
		}
		return seconds, err == nil && deployspec.CheckFeasible(p, spec) == nil
	}
	besideSeconds, fitsBeside := forecast(beside)
	insteadSeconds, fitsInstead := forecast(instead)
	switch {
	case !fitsInstead, fitsBeside && besideSeconds <= maxCopySlowdown*insteadSeconds:
		return true, nil // if neither fits, the copy's refusal gives the reason
	case v.mayChangeOutput, instead.StateBits == v.original.StateBits && instead.Kv == v.original.Kv:
		return false, nil
	case fitsBeside:
		v.progress.Line("compare: this rendering is slower beside deployment %s; add --in-place for fair times", v.original.Name)
		return true, nil
	}
	return false, cmdutil.InfeasibleError(fmt.Errorf("--compare: a second copy of deployment %s does not fit; add --in-place, which changes the output of all its clients for one image", v.original.Name))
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
