// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// demoSize are the pixels that the demo model was trained for.
const demoSize = 128

// loadCached returns a deployment. If it is a cache entry, it first has it loaded and waits for that.
func loadCached(cmd *cobra.Command, o *cmdutil.Client, d *pb.DeploymentStatus) (*pb.DeploymentStatus, error) {
	if d.GetCache() == nil {
		return d, nil
	}
	return deploy.Wait(cmd.Context(), o, d.GetSpec(), output.NewProgress(cmd.ErrOrStderr()), func(d *pb.DeploymentStatus) bool {
		return d.GetSecond() == nil || d.GetSecond().GetReady() || d.GetSecond().GetPlan().GetInfeasible() != ""
	})
}

// findOrDeploy returns the named deployment. If there is none, it deploys the model of that name.
func (f *runFlags) findOrDeploy(cmd *cobra.Command, o *cmdutil.Client, name string) (*pb.DeploymentStatus, error) {
	status := func(name string) (*pb.DeploymentStatus, error) {
		answer, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Status, &pb.StatusRequest{Name: name})
		if err != nil {
			return nil, err
		}
		if len(answer.Deployments) != 1 {
			return nil, cmdutil.NotFoundError(fmt.Errorf("no deployment %q here (`distorch deployments` lists them)", name))
		}
		if answer.Deployments[0].GetSpec().GetRecorded() != nil {
			return nil, cmdutil.UsageError(fmt.Errorf("deployment %s is a recorded model, which only ComfyUI can run; use a distorch loader node in a workflow", name))
		}
		d := answer.Deployments[0]
		spec := view.WholeSpec(d)
		if err := cmp.Or(f.checkPrecision(spec), f.checkStateBits(spec)); err != nil {
			return nil, err
		}
		if f.stateBits == "" && spec.GetStateBits() > 0 {
			fmt.Fprintf(cmd.ErrOrStderr(), "distorch: deployment %s has %d state bits, so the output differs from the exact one; to turn them off, run: %s\n",
				spec.GetName(), spec.GetStateBits(), deployCommandWithBits(spec, 0))
		}
		return loadCached(cmd, o, d)
	}
	d, missing := status(name)
	if cmdutil.ExitCode(missing) != cmdutil.ExitNotFound {
		return d, missing
	}
	spec, plan, err := f.specForModel(cmd, o, name)
	if cmdutil.ExitCode(err) == cmdutil.ExitNotFound {
		return nil, cmdutil.NotFoundError(fmt.Errorf("%w; %w", missing, err)) // nor a model
	}
	if err != nil {
		return nil, err
	}
	there, err := status(spec.Name)
	switch {
	case err == nil && there.GetSpec().GetModel() == spec.Model:
		return there, nil
	case err == nil:
		return nil, cmdutil.UsageError(fmt.Errorf("deployment %s has another model, %s; deploy this one under a name of its own: `distorch deploy NAME --model %s`", spec.Name, there.GetSpec().GetModelName(), name))
	case cmdutil.ExitCode(err) != cmdutil.ExitNotFound:
		return nil, err
	}
	if err := f.sizeForRequest(cmd, o, spec, plan); err != nil {
		return nil, err
	}
	spec, _, err = deploy.Submit(cmd.Context(), o, &pb.DeployRequest{Spec: spec})
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "distorch: there is no deployment %s, so the model of that name is deployed as %s; `distorch undeploy %[2]s` frees its memory\n", name, spec.Name)
	d, err = deploy.WaitUsable(cmd.Context(), o, spec, output.NewProgress(cmd.ErrOrStderr()))
	if cmdutil.IsInterrupt(err) {
		return nil, fmt.Errorf("%w; deployment %s continues to load", err, spec.Name)
	}
	return d, err
}

// specForModel returns a spec and a plan for the model that ref names.
func (f *runFlags) specForModel(cmd *cobra.Command, o *cmdutil.Client, ref string) (*pb.DeploymentSpec, *pb.Plan, error) {
	const usual = 1024
	load, err := deployspec.Workload(fmt.Sprintf("%dx%d", cmp.Or(f.width, usual), cmp.Or(f.height, usual)))
	if err != nil {
		return nil, nil, err
	}
	spec := &pb.DeploymentSpec{Name: deployspec.DeploymentName(ref), Model: ref, Workload: load}
	if spec.Precision, err = deployspec.Precision(f.precision); err != nil {
		return nil, nil, err
	}
	if spec.StateBits, err = deployspec.StateBits(f.stateBits); err != nil {
		return nil, nil, cmdutil.UsageError(err)
	}
	if f.cfg != 1 || f.parallelSteps { // two forwards are in flight, whatever the model is
		spec.Objective = string(placement.ObjectivePair)
	}
	if f.frames > 0 {
		spec.Workload.Dims["frames"] = int64(f.frames)
	}
	if err := deployspec.ResolveModels(cmd, o, spec); err != nil {
		return nil, nil, err
	}
	planned, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Plan, &pb.PlanRequest{Spec: spec})
	if err != nil {
		return nil, nil, err
	}
	spec.Model = planned.GetPlan().GetModel()
	return spec, planned.GetPlan(), deployspec.CheckProtocol(planned)
}

// checkPrecision returns an error if --precision differs from that of an existing deployment. A run
// never changes a deployment, because other clients may use it.
func (f *runFlags) checkPrecision(spec *pb.DeploymentSpec) error {
	want, err := deployspec.Precision(f.precision)
	if err != nil || f.precision == "" || want == spec.GetPrecision() {
		return err
	}
	changed := proto.CloneOf(spec)
	changed.Precision = want
	return cmdutil.UsageError(fmt.Errorf("--precision %s: deployment %s has precision %s; to change it, run: %s",
		f.precision, spec.GetName(), cmp.Or(spec.GetPrecision(), string(kernels.Exact)), deployCommand(changed, "")))
}

// checkStateBits is checkPrecision for --state-bits.
func (f *runFlags) checkStateBits(spec *pb.DeploymentSpec) error {
	want, err := deployspec.StateBits(f.stateBits)
	if err != nil || f.stateBits == "" || want == spec.GetStateBits() {
		return cmdutil.UsageError(err)
	}
	return cmdutil.UsageError(fmt.Errorf("--state-bits %d: deployment %s has %d state bits; to change it, run: %s",
		want, spec.GetName(), spec.GetStateBits(), deployCommandWithBits(spec, want)))
}

// deployCommandWithBits returns the command that changes a deployment's state bits.
func deployCommandWithBits(spec *pb.DeploymentSpec, bits uint32) string {
	changed := proto.CloneOf(spec)
	changed.StateBits = bits
	return deployCommand(changed, "")
}

// sizeForRequest makes the spec large enough for this request.
func (f *runFlags) sizeForRequest(cmd *cobra.Command, o *cmdutil.Client, spec *pb.DeploymentSpec, plan *pb.Plan) error {
	d := &pb.DeploymentStatus{Spec: spec, Plan: plan}
	model, err := findModel(cmd, o, d)
	if err != nil {
		return err
	}
	if model.Demo {
		spec.Workload.Dims["width"], spec.Workload.Dims["height"] = cmp.Or(int64(f.width), demoSize), cmp.Or(int64(f.height), demoSize)
	}
	if len(f.loras) > 0 {
		return cmdutil.UsageError(errors.New("--lora: a LoRA is part of a deployment; deploy the model with it first: `distorch deploy NAME --model MODEL --lora FILE`"))
	}
	r, err := f.build(cmd, o, d)
	if err != nil {
		return err
	}
	maps.Copy(spec.Workload.Dims, missingDimensions(r, nil))
	return nil
}

// missingDimensions returns the request's dimensions for references, masks and other
// inputs that exceed the given workload.
func missingDimensions(r sampler.Request, placed map[string]int64) map[string]int64 {
	more := map[string]int64{}
	for word, n := range r.Dims() {
		if image := word == "attention_mask" || word == "text_padding" || word == "connected_tokens" || strings.HasPrefix(word, "ref") && !r.Model.Choice(word) || r.Gives(word); image && n > placed[word] {
			more[word] = n
		}
	}
	return more
}
