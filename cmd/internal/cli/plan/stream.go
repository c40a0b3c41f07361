// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/planner/streamplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// checkStreamFlags refuses the flags that a stream would ignore, and those of a stream without --stream.
func (f *planFlags) checkStreamFlags(cmd *cobra.Command, args []string) error {
	switch {
	case !f.stream && (f.decoder != "" || f.standby):
		return errors.New("--decoder and --standby describe a stream: add --stream")
	case !f.stream:
		return nil
	case len(args) > 0:
		return fmt.Errorf("--stream plans a model and not a deployment: give --model instead of %s", args[0])
	case f.format == svgFormat:
		return errors.New("--stream has no timeline: use -o table, json or yaml")
	}
	allowed := strings.Fields("--stream --decoder --standby --model --causal --workload --steps --dtype --stored --lora --lora-mode --exclude --cluster --output")
	for _, flag := range append(deployspec.ChangedFlags(cmd, new(deployspec.Flags).Add), deployspec.ChangedFlags(cmd, new(planFlags).add)...) {
		if !slices.Contains(allowed, flag) {
			return fmt.Errorf("%s does not apply to a stream: remove it", flag)
		}
	}
	return nil
}

// planStream prints the forecast of a stream. The coordinator makes it if the nodes hold the files.
func planStream(env *cmdutil.Env, cmd *cobra.Command, f *planFlags, spec *pb.DeploymentSpec) (err error) {
	var r *streamplan.Report
	if f.cluster != "" || f.stored != "" {
		r, err = forecastStreamLocally(env, cmd, f, spec)
	} else if r, err = askStreamForecast(env, cmd, f, proto.CloneOf(spec)); cmdutil.ExitCode(err) == cmdutil.ExitNotFound {
		if _, _, unknown := planner.LookupModel(spec.GetModel()); unknown == nil {
			r, err = forecastStreamLocally(env, cmd, f, spec)
		}
	}
	if err != nil {
		return err
	}
	if !f.isTable() {
		return output.Write(env.Stdout, f.format, r)
	}
	p := &cmdutil.Printer{W: env.Stdout}
	p.Line("%s in %s at %s with --steps %d", r.Model, r.DType, r.Workload, r.Steps)
	p.Line("These forecasts include transfers, and decoding with %s.", r.Decoder)
	writeStreamPlan(p, "Ordinary sampler:", r.Ordinary)
	if r.StepPipeline == nil {
		p.Line("")
		p.Line("The step pipeline does not fit: %s", r.NoStepPipeline)
	} else {
		writeStreamPlan(p, "With distorch stream --step-pipeline, which changes the output:", r.StepPipeline)
	}
	return p.Err
}

func writeStreamPlan(p *cmdutil.Printer, title string, plan *streamplan.Plan) {
	for _, line := range []string{"", title, plan.Verdict()} {
		p.Line("%s", line)
	}
	var rows [][]string
	for _, part := range plan.Parts() {
		rows = append(rows, []string{part.Role, strings.Join(part.Nodes, ", "), placement.Seconds(part.ForwardSeconds), bytesize.Memory(part.PeakBytes)})
	}
	p.Table([]string{"ROLE", "NODES", "FORWARD", "MEMORY"}, rows)
	for _, note := range plan.Notes {
		p.Line("note: %s", note)
	}
}

// askStreamForecast returns the coordinator's forecast. It changes spec.
func askStreamForecast(env *cmdutil.Env, cmd *cobra.Command, f *planFlags, spec *pb.DeploymentSpec) (*streamplan.Report, error) {
	o, err := connectForForecast(env, cmd)
	if err != nil {
		return nil, err
	}
	defer o.Disconnect()
	spec.Workload = &pb.Workload{} // the coordinator has the model's defaults
	if flag := cmd.Flags().Lookup("workload"); flag.Changed {
		spec.Workload.Dims, _, _ = deployspec.ParseWorkload(flag.Value.String()) // it was parsed for the spec
	}
	decoder := &pb.DeploymentSpec{Model: f.decoder}
	if err = deployspec.ResolveModels(cmd, o, spec); err == nil && f.decoder != "" {
		err = deployspec.ResolveModels(cmd, o, decoder)
	}
	if err != nil {
		return nil, err
	}
	options := &pb.StreamPlanOptions{Decoder: decoder.Model, Steps: int32(min(f.steps, math.MaxInt32)), Standby: f.standby}
	answer, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Plan, &pb.PlanRequest{Spec: spec, Stream: options})
	if err != nil {
		return nil, err
	}
	if why := answer.GetPlan().GetInfeasible(); why != "" {
		return nil, cmdutil.InfeasibleError(errors.New(why))
	}
	if err := deployspec.CheckProtocol(answer); err != nil {
		return nil, err
	}
	var r streamplan.Report
	if json.Unmarshal(answer.Stream, &r) != nil || r.Ordinary == nil {
		return nil, errors.New("the coordinator's answer has no forecast of the stream; use --cluster")
	}
	return &r, nil
}

// withTrainedSettings replaces the defaults in a workload by those that a stream of the model's file would use.
func withTrainedSettings(cmd *cobra.Command, workload, path string) string {
	path, _ = filepath.Abs(path) // its folders may name the model
	words, _, err := planner.ParseWorkload(workload)
	trained := streamplan.FindTrained(path).Workload()
	if err != nil || len(trained) == 0 || !cmdutil.FileExists(path) {
		return workload
	}
	maps.Copy(words, trained)
	if flag := cmd.Flags().Lookup("workload"); flag.Changed {
		given, _, _ := planner.ParseWorkload(flag.Value.String()) // it was parsed for the spec
		maps.Copy(words, given)
	}
	return planner.FormatWorkload(words)
}

// forecastStreamLocally plans for a cluster file, or for the live cluster's inventory.
func forecastStreamLocally(env *cmdutil.Env, cmd *cobra.Command, f *planFlags, spec *pb.DeploymentSpec) (*streamplan.Report, error) {
	found, nodes, err := offlineInputs(env, cmd, f, spec)
	if err != nil {
		return nil, err
	}
	model, wasCausal, err := header.AsCausal(found, reconcile.Tables)
	if err == nil && !wasCausal && !spec.GetCausal() {
		err = fmt.Errorf("model %s is not causal; if it has causal weights and its file lacks the metadata, add --causal", spec.GetModel())
	}
	if err = errors.Join(err, checkExcludes(spec.GetExcludes(), nodes.Nodes)); err != nil {
		return nil, cmdutil.UsageError(err)
	}
	decoder := streamplan.PublishedDecoder(model.Params, reconcile.Tables)
	if f.decoder != "" {
		if decoder, err = openHeader(f.decoder); err != nil {
			return nil, fmt.Errorf("--decoder: %w; give the path of a TAEHV on this machine, or omit the flag", err)
		}
		if channels := model.Params.Traits().Latent.Channels; decoder.Params.Arch() != taehv.Name || decoder.Params.Traits().Latent.Channels != channels {
			return nil, cmdutil.UsageError(fmt.Errorf("--decoder %s is not a TAEHV for %d latent channels; use one such as taew2_1.safetensors", f.decoder, channels))
		}
	}
	s := streamplan.Offline{Decoder: decoder, Cluster: nodes, Excludes: spec.GetExcludes()}
	if s.Model, err = addLoRAs(model, spec.GetLoras()); err != nil {
		return nil, err
	}
	if s.Tables, err = f.tables(cmd, spec, s.Model); err != nil {
		return nil, cmdutil.UsageError(err)
	}
	s.Tables.Workload = withTrainedSettings(cmd, s.Tables.Workload, model.Path)
	s.Budget = planner.NewBudget(f.options(cmd, spec))
	r, err := untilInterrupted(cmd.Context(), func() (*streamplan.Report, error) { return s.Compare(f.steps, f.standby) })
	return r, planError(err)
}
