// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// formatView is the forecast for a published model in one format.
type formatView struct {
	Model   string   `json:"model"` // as --model takes it, for the plan in full
	Title   string   `json:"title"`
	Format  string   `json:"format"`
	Weights uint64   `json:"weights_bytes"`
	Fits    bool     `json:"fits"`
	Step    float64  `json:"step_seconds,omitempty"` // with guidance where the model is used with it
	Nodes   []string `json:"nodes,omitempty"`        // in the order of the pipeline
	Message string   `json:"message,omitempty"`      // why it does not fit

	CutShort []string `json:"cut_short,omitempty"` // as in a plan's report
}

// commonFormats are those in which most models are published, the largest first.
func commonFormats() []string { return []string{"bf16", "fp8", "q8_0", "q6_k", "q4_k"} }

// matchFamily are the published models that a name without a variant means, such as wan2.2; none for one model's name or a
// file.
func matchFamily(ref string) []blocktable.Known {
	if _, err := os.Stat(ref); err == nil {
		return nil
	}
	return blocktable.Family(ref)
}

// planFormats lists the variants of a family in their formats, each placed by itself. It is false for a name that is a
// model's on the live cluster.
func planFormats(env *cmdutil.Env, cmd *cobra.Command, spec *pb.DeploymentSpec, f *planFlags, models []blocktable.Known) (done bool, err error) {
	for _, flag := range []string{"explain", "what-if", "stored", "with", "allocation", "virtual-vram", "pin", "lora", "compute", "steps"} {
		if cmd.Flags().Changed(flag) {
			return true, cmdutil.UsageError(fmt.Errorf("--%s is for one model, and --model %s means several: name one, such as %s-fp8", flag, spec.Model, models[0].Name))
		}
	}
	if f.format == svgFormat {
		return true, cmdutil.UsageError(fmt.Errorf("-o svg draws one model, and --model %s means several: name one, such as %s-fp8", spec.Model, models[0].Name))
	}
	nodes, found, err := loadMachines(env, cmd, spec, f)
	if err != nil || found {
		return err != nil, err
	}
	views := []formatView{}
	for _, m := range models {
		for _, format := range commonFormats() {
			v, err := f.planFormatOf(cmd, spec, m, format, nodes)
			if err != nil {
				return true, err
			}
			views = append(views, v)
		}
	}
	if !f.isTable() {
		return true, output.Write(env.Stdout, f.format, views)
	}
	return true, writeFormats(env, views)
}

// planUnheldModel plans a model that no node holds: a published one, or a local file if a flag asks for more
// than a deployment's plan. refused is the coordinator's error.
func planUnheldModel(env *cmdutil.Env, cmd *cobra.Command, spec *pb.DeploymentSpec, f *planFlags, refused error) error {
	if info, err := os.Stat(spec.Model); err == nil && info.Mode().IsRegular() && f.asksBeyondPlan(cmd) {
		return offlinePlan(env, cmd, f, spec)
	}
	if _, _, err := planner.LookupModel(spec.Model); err != nil {
		return refused
	}
	o, err := env.Connect(cmd)
	if err != nil {
		return refused
	}
	defer o.Disconnect()
	if held, err := liveModel(cmd, o, spec.Model); err != nil || held != nil {
		return refused
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "distorch: no node holds %s: this is a plan for the published one\n", spec.Model)
	spec.Model = checkpoint.Stem(spec.Model) // findPlanModel would repeat the notice for a file name
	return offlinePlan(env, cmd, f, spec)
}

// loadMachines are those of a cluster file, or the live nodes. found says that one of these has a model of that very name.
func loadMachines(env *cmdutil.Env, cmd *cobra.Command, spec *pb.DeploymentSpec, f *planFlags) (nodes cluster.Cluster, found bool, err error) {
	if f.cluster != "" {
		nodes, err = readCluster(f.cluster)
		return nodes, false, err
	}
	o, err := connectForForecast(env, cmd)
	if err != nil {
		return nodes, false, err
	}
	defer o.Disconnect()
	held, err := liveModel(cmd, o, spec.Model)
	if err != nil || held != nil {
		return nodes, held != nil, err
	}
	nodes, err = inventory(cmd, o, spec)
	return nodes, false, err
}

// planFormatOf places one model in one format.
func (f *planFlags) planFormatOf(cmd *cobra.Command, spec *pb.DeploymentSpec, m blocktable.Known, format string, nodes cluster.Cluster) (formatView, error) {
	v := formatView{Model: m.Name + "-" + format, Title: m.Title, Format: format}
	stored, _ := blocktable.ParseStored(format)
	q, err := f.question(cmd, spec, &planner.Published{Known: m, Stored: stored, Spelling: m.Name}, nodes)
	if err != nil {
		return v, err
	}
	objective := q.Objective
	if q.DefaultObjective && q.Usual.Guidance {
		objective.Kind = placement.ObjectivePair
	}
	placed, err := untilInterrupted(cmd.Context(), func() (*planner.Placed, error) {
		return q.Source.Place(q.Tables, objective, q.Limits, planner.Brief)
	})
	if err != nil {
		return v, planError(err)
	}
	v.Weights = uint64(placed.Problem.Model.Weights())
	if placed.Plan == nil {
		if err = planError(placed.Err); cmdutil.ExitCode(err) != cmdutil.ExitInfeasible {
			return v, err
		}
		v.Message = shortfall(err)
		return v, nil
	}
	v.Fits, v.Step, v.Nodes = true, placed.Plan.StepSeconds, planner.Nodes(placed.Plan)
	if placed.Problem.Budget.Truncations() > 0 {
		v.CutShort = []string{planner.IncompletePlan}
	}
	return v, nil
}

// shortfall is why a model does not fit, in a few words.
func shortfall(err error) string {
	if e, ok := errors.AsType[*placement.InfeasibleError](err); ok && e.ShortNode != "" && e.Short > 0 {
		return fmt.Sprintf("needs %s more on %s", output.Bytes(uint64(e.Short)), e.ShortNode)
	}
	return err.Error()
}

func writeFormats(env *cmdutil.Env, views []formatView) error {
	p, rows := &cmdutil.Printer{W: env.Stdout}, [][]string{}
	fits := ""
	for _, v := range views {
		row := []string{v.Model, v.Title, output.Bytes(v.Weights), "does not fit", v.Message}
		if v.Fits {
			row[3], row[4] = output.Seconds(v.Step), strings.Join(v.Nodes, ", ")
			if fits == "" {
				fits = v.Model
			}
		}
		rows = append(rows, row)
	}
	p.Table([]string{"MODEL", "PUBLISHED AS", "WEIGHTS", "PER STEP", "ON"}, rows)
	for _, v := range views {
		if len(v.CutShort) > 0 {
			p.Line("note on %s: %s", v.Model, planner.DescribeIncomplete(v.CutShort))
		}
	}
	if fits != "" {
		p.Line("step times include CFG for models that use it; `distorch plan --model %s` shows one in full", fits)
	}
	return p.Err
}
