// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/planner"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// svgFormat is the output format that draws one step as a chart.
const svgFormat output.Format = "svg"

// planFlags are the flags that plan has and deploy does not.
type planFlags struct {
	cluster, objective, stored, numerics string
	changes                              []string
	decoder                              string
	explain, stream, standby             bool
	steps                                int
	limits                               planner.Limits
	format                               output.Format
}

func (f *planFlags) add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.cluster, "cluster", "", "plan for the machines in this cluster `file`, without a coordinator (default: the live cluster)")
	flags.StringVar(&f.objective, "objective", "latency", "the `goal` to optimise: latency (a step without CFG), pair (a step with CFG), batch=N (N images at once) or throughput (a queue); without this flag, the verdict and the table use the model's usual step")
	flags.IntVar(&f.steps, "steps", 0, "sampler steps per image (default: the model's usual number)")
	flags.StringVar(&f.stored, "stored", "", "plan as if the weights had this `format`: f32, bf16, f16, fp8, f8_e5m2, int8, int8_convrot, w6a8, w4a8, w4a4, mxfp8, nvfp4, or a GGUF type such as q8_0 or q4_k (default: as in the file)")
	flags.StringVar(&f.numerics, "numerics", "stable", "`rule` for the result: one is identical to a single device's; stable is the same on every run, as for deployments; tokens also lets GPUs share tokens where that changes the result; any allows the fastest plan, as ComfyUI's route All together does")
	flags.IntVar(&f.limits.MaxNodes, "max-nodes", 0, "maximum number of nodes to use (default: no limit)")
	flags.IntVar(&f.limits.MaxPipelines, "max-pipelines", 0, "maximum number of copies of the model (default: as many as help)")
	flags.IntVar(&f.limits.MaxDegree, "max-degree", 0, "maximum number of devices for tensor parallelism; 1 forbids it (default: no limit)")
	flags.BoolVar(&f.explain, "explain", false, "also show why nodes are unused, the runner-up plans, what other programs would do, what happens when a node is lost, and what would help most")
	flags.StringArrayVar(&f.changes, "what-if", nil, "compare the plan with this `change`, such as 'nic den=10gbps'; repeatable")
	flags.BoolVar(&f.stream, "stream", false, "forecast the frames per second of a causal model's stream")
	flags.StringVar(&f.decoder, "decoder", "", "with --stream, the TAEHV `model` that decodes (default: the cluster's, or else the published one)")
	flags.BoolVar(&f.standby, "standby", false, "with --stream, let a second node apply every commit")
	cmdutil.AddOutputFlagWith(cmd, &f.format, svgFormat, "output format; svg is a timeline of one step")
	help.Advanced(flags, "objective", "numerics", "max-nodes", "max-pipelines", "max-degree", "decoder", "standby")
}

func (f *planFlags) isTable() bool { return f.format == output.Table }

// applyTo checks the flags and writes the objective and numerics into a spec, if they were given.
func (f *planFlags) applyTo(cmd *cobra.Command, spec *pb.DeploymentSpec) error {
	if cmd.Flags().Changed("steps") && f.steps < 1 {
		return cmdutil.UsageError(fmt.Errorf("--steps %d: must be 1 or more", f.steps))
	}
	if cmd.Flags().Changed("objective") {
		o, err := deployspec.ParseObjective(f.objective)
		if err != nil {
			return cmdutil.UsageError(err)
		}
		spec.Objective = o.Format()
	}
	if cmd.Flags().Changed("numerics") {
		if err := cmdutil.CheckChoice("numerics", f.numerics); err != nil {
			return cmdutil.UsageError(err)
		}
		spec.Numerics = deployspec.Numerics(f.numerics)
	}
	return nil
}

// options returns the planner's options for a spec. A spec with a name is a deployment's.
func (f *planFlags) options(cmd *cobra.Command, spec *pb.DeploymentSpec) planner.Options {
	deployed := spec.GetName() != ""
	return planner.Options{
		Limits: f.limits, Changes: f.changes, Steps: f.steps,
		DefaultWorkload: !deployed && !cmd.Flags().Changed("workload"), ExactWorkload: deployed, DefaultObjective: spec.GetObjective() == "",
		// JSON and YAML keep the request that their fields have always described.
		ReportUsual: f.isTable() || f.format == svgFormat,
		Verdict:     f.format != svgFormat, Explain: f.explain, Chart: f.format == svgFormat,
		Canceled: cmd.Context().Err,
	}
}

// request returns the question to a coordinator.
func (f *planFlags) request(cmd *cobra.Command, spec *pb.DeploymentSpec) (*pb.PlanRequest, error) {
	stored, err := storedDType(f.stored)
	if err != nil {
		return nil, cmdutil.UsageError(err)
	}
	o := f.options(cmd, spec)
	narrow := func(n int) int32 { return int32(max(math.MinInt32, min(n, math.MaxInt32))) }
	return &pb.PlanRequest{Spec: spec, Explain: o.Explain, Options: &pb.PlanOptions{
		MaxNodes: narrow(o.Limits.MaxNodes), MaxPipelines: narrow(o.Limits.MaxPipelines), MaxDegree: narrow(o.Limits.MaxDegree),
		Stored: string(stored), Changes: o.Changes, Steps: narrow(o.Steps),
		DefaultWorkload: o.DefaultWorkload, ReportUsual: o.ReportUsual, Chart: o.Chart,
	}}, nil
}

// storedDType reads --stored.
func storedDType(text string) (placement.DType, error) {
	if text == "" {
		return "", nil
	}
	d, ok := blocktable.ParseStored(text)
	if !ok {
		return "", fmt.Errorf("--stored %w", output.OneOf(strings.ToLower(text), blocktable.StoredNames()))
	}
	return d, nil
}

// planError gives an error of the planner its exit code.
func planError(err error) error {
	var hasCode *cmdutil.ExitError
	var manual *planner.ManualError
	var nowhere *placement.InfeasibleError
	var misfit *placement.StageTooLargeError
	switch {
	case err == nil, errors.As(err, &hasCode):
		return err
	case errors.As(err, &manual):
		return allocationError(err)
	case errors.As(err, &nowhere), errors.As(err, &misfit):
		return cmdutil.InfeasibleError(err)
	}
	return cmdutil.UsageError(err)
}

// asksBeyondPlan reports whether the flags ask for more than a deployment's plan.
func (f *planFlags) asksBeyondPlan(cmd *cobra.Command) bool {
	names := []string{"objective", "numerics", "explain", "stored", "max-nodes", "max-pipelines", "max-degree", "what-if", "steps"}
	return f.format == svgFormat || slices.ContainsFunc(names, cmd.Flags().Changed)
}
