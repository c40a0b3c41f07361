// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const planHelp = `Forecasts how a model would be split across your machines and how fast it would run.
It changes nothing. The output begins with a verdict: how one ComfyUI with the cluster
compares with ComfyUI alone, for a whole image and for a queue, at the loader's
precision comfyui and never with --numerics any. The best plan of each kind and the
chosen plan follow.

With --cluster, no coordinator and no network are needed. The cluster file describes
the machines. --model is then a safetensors or GGUF file, or the name of a published
model such as flux1-dev. LoRAs must be local files. The text, unlike -o json, then
has the precision comfyui by default, and assumes ComfyUI on the first machine.
A forced split, and -o json outside its verdict, have the numerics any by default.
Without --cluster, you get the plan that a deployment would get on the live cluster.

A prefix of several published names, such as wan2.2, lists those models in five
formats. The NAME of a deployment shows how it would be placed now.

With --stream, it forecasts "distorch stream" for a causal model such as
wan2.1-causal-1.3b. The default workload is 832x480,frames=4,sink=3,window=9, where
frames are those of one chunk.

A --what-if change is one or more of these edits, separated by ";":

  add den/cuda:1=rtx4090          add a GPU that "distorch devices" lists
  add node new: rtx3090,ram=64GB  add a machine; also nic=, disk=, latency=
  remove den, remove den/cuda:1   remove a machine or a GPU; also exclude den
  nic den=10gbps, nic den=wifi6   change a machine's network speed
  link den-attic=10gbps           change the speed between two machines
  ram den=64GB, disk den=2GB/s    change RAM or disk speed
  memory den/cuda:0=24GB          change a GPU's memory
  stored=fp8, workload=768x768    change a flag; also dtype, objective, fit,
                                  reserve, numerics, split, kv, max-nodes,
                                  max-pipelines, max-degree, precision

If the model does not fit, the exit code is 4. The error says how much memory is
missing and which change would make it fit.`

func newPlan(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "plan [NAME | --model MODEL]",
		Short: "Forecast how fast a model would run, and on which GPUs",
		Long:  planHelp,
		Example: `# Forecast a published model on the machines in a cluster file.
distorch plan --model qwen-image-edit --cluster home.yaml --steps 8

# See what another PC would add to the live cluster.
distorch plan --model flux1-dev --what-if 'add node new: rtx5070ti,ram=32GB'`,
		Args: cmdutil.Args(0, "NAME"),
	}
	var f deployspec.Flags
	f.Add(cmd)
	var more planFlags
	more.add(cmd)
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := more.checkStreamFlags(cmd, args); err != nil {
			return cmdutil.UsageError(err)
		}
		if len(args) == 1 {
			return planDeployment(env, cmd, args[0], &more)
		}
		spec, err := planSpec(cmd, f, &more)
		if err != nil {
			return err
		}
		if more.stream {
			return planStream(env, cmd, &more, spec)
		}
		if models := matchFamily(f.Model); len(models) > 0 {
			if done, err := planFormats(env, cmd, spec, &more, models); done {
				return err
			}
		}
		if more.cluster != "" {
			return offlinePlan(env, cmd, &more, spec)
		}
		err = livePlan(env, cmd, &more, spec)
		if cmdutil.ExitCode(err) == cmdutil.ExitNotFound {
			return planUnheldModel(env, cmd, spec, &more, err)
		}
		return err
	}
	return cmd
}

// planSpec returns the deployment that the flags of plan describe.
func planSpec(cmd *cobra.Command, f deployspec.Flags, more *planFlags) (*pb.DeploymentSpec, error) {
	if more.cluster != "" && f.Model == "" {
		return nil, cmdutil.UsageError(fmt.Errorf("--model is missing: name a checkpoint file, or one of %s", output.Or(blocktable.Names())))
	}
	spec, err := f.Spec("")
	if err != nil {
		return nil, err
	}
	return spec, more.applyTo(cmd, spec)
}

// searchTimeout is the minimum timeout for a question that takes many searches, which is slow on dozens of nodes.
const searchTimeout = 3 * time.Minute

// connectForForecast connects to the coordinator. Its error names --cluster, which needs none.
func connectForForecast(env *cmdutil.Env, cmd *cobra.Command) (*cmdutil.Client, error) {
	o, err := env.Connect(cmd)
	if err != nil && cmdutil.ExitCode(err) != cmdutil.ExitUsage && cmd.Context().Err() == nil {
		err = fmt.Errorf("%w\nTo forecast without a running cluster, describe your machines in a file and add --cluster FILE", err)
	}
	return o, err
}

// livePlan prints the coordinator's answer.
func livePlan(env *cmdutil.Env, cmd *cobra.Command, f *planFlags, asked *pb.DeploymentSpec) error {
	o, err := connectForForecast(env, cmd)
	if err != nil {
		return err
	}
	defer o.Disconnect()
	spec := proto.CloneOf(asked)
	if err := deployspec.ResolveModels(cmd, o, spec); err != nil {
		return err
	}
	answer, err := f.ask(cmd, o, spec)
	if err != nil {
		return err
	}
	return writeAnswers(env, cmd, f, spec, answer)
}

// planDeployment prints how a deployment would be placed now.
func planDeployment(env *cmdutil.Env, cmd *cobra.Command, name string, f *planFlags) error {
	others := deployspec.ChangedFlags(cmd, new(deployspec.Flags).Add)
	if f.cluster != "" {
		others = append(others, "--cluster")
	}
	if len(others) > 0 {
		return cmdutil.UsageError(fmt.Errorf("plan %s uses the deployment's own settings: remove %s, or give --model instead of the name", name, strings.Join(others, " and ")))
	}
	o, err := env.Connect(cmd)
	if err != nil {
		return err
	}
	defer o.Disconnect()
	spec, err := deployspec.Existing(cmd.Context(), o, &pb.DeploymentSpec{Name: name})
	if err != nil {
		return err
	}
	if err := f.applyTo(cmd, spec); err != nil {
		return err
	}
	answer, err := f.ask(cmd, o, spec)
	if err != nil {
		return err
	}
	return writeAnswers(env, cmd, f, spec, answer)
}

// ask sends the question to the coordinator.
func (f *planFlags) ask(cmd *cobra.Command, o *cmdutil.Client, spec *pb.DeploymentSpec) (*pb.PlanResponse, error) {
	req, err := f.request(cmd, spec)
	if err != nil {
		return nil, err
	}
	if f.explain || len(f.changes) > 0 {
		o.Timeout = max(o.Timeout, searchTimeout)
	}
	return cmdutil.Call(cmd.Context(), o, "", o.Control.Plan, req)
}

// writeAnswers prints a coordinator's plan, and in a table also that of the second model of a pair.
func writeAnswers(env *cmdutil.Env, cmd *cobra.Command, f *planFlags, spec *pb.DeploymentSpec, answer *pb.PlanResponse) error {
	if err := deployspec.CheckFeasible(answer, spec); err != nil {
		for _, rows := range [][]byte{answer.GetWhatIf(), answer.GetSecond().GetWhatIf()} {
			if r, invalid := planner.ParseReport(rows); invalid == nil {
				return errors.Join(writeReport(env, f, r, false, nil), err)
			}
		}
		return err
	}
	if cmd.Flags().Changed("workload") { // otherwise the verdict states the request
		deployspec.NoteDefaults(cmd.ErrOrStderr(), spec.GetWorkload().GetDims(), withoutReferences(answer.Plan.GetWorkload().GetDims()))
	}
	if err := writeAnswer(env, f, answer); err != nil || answer.Second == nil || !f.isTable() {
		return err
	}
	return writeAnswer(env, f, answer.Second)
}

// withoutReferences returns a workload without the sizes of its reference images.
func withoutReferences(words map[string]int64) map[string]int64 {
	out := maps.Clone(words)
	maps.DeleteFunc(out, func(word string, _ int64) bool {
		return strings.HasSuffix(word, "_width") || strings.HasSuffix(word, "_height")
	})
	return out
}

// writeAnswer prints a coordinator's plan in the same form as a plan for a cluster file.
func writeAnswer(env *cmdutil.Env, f *planFlags, answer *pb.PlanResponse) error {
	v := planview.New(answer.Plan)
	if len(answer.Report) == 0 {
		if f.isTable() {
			return v.Write(env.Stdout)
		}
		return output.Write(env.Stdout, f.format, v)
	}
	r, err := planner.ParseReport(answer.Report)
	if err != nil {
		return err
	}
	if r.Plan == nil {
		return errors.New("the coordinator's answer has no plan; install the same distorch on both machines")
	}
	r.Chart, r.Plan.Workload = answer.Chart, deployspec.FormatWorkload(v.Workload)
	for _, l := range v.LoRAs {
		r.Plan.LoRAs = append(r.Plan.LoRAs, report.LoRA(l))
	}
	return writeReport(env, f, r, true, v.WriteExtras)
}
