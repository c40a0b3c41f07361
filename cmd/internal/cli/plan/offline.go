// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/whatif"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// offlinePlan asks the planner without a coordinator's help. It serves cluster files, and models that no node holds.
func offlinePlan(env *cmdutil.Env, cmd *cobra.Command, f *planFlags, spec *pb.DeploymentSpec) error {
	first, nodes, err := offlineInputs(env, cmd, f, spec)
	if err != nil {
		return err
	}
	models, err := completeModels(cmd, first, spec)
	if err != nil {
		return err
	}
	for i, m := range models {
		q, err := f.question(cmd, spec, m, nodes)
		if err != nil {
			return err
		}
		if i > 0 {
			q.Verdict, q.Chart = false, false
		}
		r, failure := untilInterrupted(cmd.Context(), func() (*planner.Report, error) { return planner.Answer(q) })
		if r == nil {
			return planError(failure)
		}
		if r.Plan != nil {
			r.Plan.LoRAs = appliedLoRAs(m)
			if len(models) > 1 {
				r.Plan.Notes = append(r.Plan.Notes, "the two models of the pair take turns on these devices; the time to switch between them is not counted")
				r.Plan.Plan.Notes = r.Plan.Notes
			}
		}
		if i == 0 || f.isTable() {
			err = writeReport(env, f, r, f.explain, func(p *cmdutil.Printer) {
				for _, l := range r.Plan.LoRAs {
					planview.WriteLoRAs(p, []planview.LoRA{planview.LoRA(l)})
				}
			})
		}
		if err = errors.Join(err, planError(failure)); err != nil {
			return err
		}
	}
	return nil
}

// offlineInputs returns the model and the machines, from files or from the live cluster.
func offlineInputs(env *cmdutil.Env, cmd *cobra.Command, f *planFlags, spec *pb.DeploymentSpec) (m planner.Model, nodes cluster.Cluster, err error) {
	if f.cluster != "" {
		if m, err = findPlanModel(cmd, spec.GetModel()); err == nil {
			nodes, err = readCluster(f.cluster)
		}
		return m, nodes, err
	}
	o, err := connectForForecast(env, cmd)
	if err != nil {
		return nil, nodes, err
	}
	defer o.Disconnect()
	if nodes, err = inventory(cmd, o, spec); err != nil {
		return nil, nodes, err
	}
	held, err := liveModel(cmd, o, spec.GetModel())
	if err != nil || held != nil {
		return held, nodes, err // nodes without the file copy their part of it
	}
	m, err = findPlanModel(cmd, spec.GetModel())
	return m, nodes, err
}

// question returns the planner's question for a model on described machines.
func (f *planFlags) question(cmd *cobra.Command, spec *pb.DeploymentSpec, m planner.Model, nodes cluster.Cluster) (planner.Question, error) {
	q := planner.Question{Usual: m.Usual(), Options: f.options(cmd, spec)}
	var err error
	if q.Tables, err = f.tables(cmd, spec, m); err != nil {
		return q, cmdutil.UsageError(err)
	}
	if q.Objective, err = placement.ParseObjective(cmp.Or(spec.GetObjective(), f.objective)); err != nil {
		return q, cmdutil.UsageError(err)
	}
	if f.cluster == "" && q.DefaultObjective && q.Usual.Guidance {
		q.Objective.Kind = placement.ObjectivePair // as a deployment on the live cluster has it
	}
	if err := checkExcludes(spec.GetExcludes(), nodes.Nodes); err != nil {
		return q, cmdutil.UsageError(err)
	}
	// Without --numerics, a forced split and the top-level fields of JSON and YAML allow any, as they always have.
	hasNoNumerics := spec.GetName() == "" && !cmd.Flags().Changed("numerics")
	split := cmp.Or(placement.Split(spec.GetSplit()), placement.SplitAuto)
	isGroupForced := split != placement.SplitAuto && split != placement.SplitLayers
	numerics := cmp.Or(placement.Numerics(spec.GetNumerics()), placement.NumericsStable)
	if hasNoNumerics && (isGroupForced || !q.ReportUsual) {
		numerics = placement.NumericsAny
	}
	c := placement.Constraints{
		Exclude: spec.GetExcludes(), Reserve: placement.Bytes(spec.GetReserveBytes()), KV: spec.GetKv(),
		Fit: cmp.Or(placement.Fit(strings.ToLower(spec.GetFit())), placement.FitFallback), Numerics: numerics, BitIdentical: numerics == placement.NumericsOne,
	}
	c.SetSplit(split)
	for _, p := range spec.GetPins() {
		c.Pins = append(c.Pins, placement.Pin{Node: p.GetNode(), Ranged: true, First: int(p.GetFirstBlock()), Count: int(p.GetBlocks())})
	}
	settings := arithmetic.Settings{Precision: kernels.Precision(spec.GetPrecision()), Int8: spec.GetCompute() != ""}
	if f.cluster != "" && q.ReportUsual { // all of the text shares the assumptions of the verdict
		if !settings.Int8 && !cmd.Flags().Changed("precision") {
			settings.Precision = kernels.ComfyUI
		}
		nodes, q.ComfyUINodeAssumed = nodes.WithClient()
	}
	if settings.Forced, err = kernels.ParseForced(spec.GetKernels()); err != nil {
		return q, cmdutil.UsageError(fmt.Errorf("--kernels: %w", err))
	}
	source := &planner.Offline{
		Model: m, Cluster: nodes, Constraints: c, Arithmetic: settings, KeepStored: spec.GetStorage() != "",
		NoteNumerics: spec.GetName() == "", KnowsInvariance: f.cluster == "", Budget: planner.NewBudget(q.Options),
		Manual: planner.Manual{Allocation: spec.GetAllocation(), Compat: spec.GetCompat(), VirtualVRAM: placement.Bytes(spec.GetVirtualVramBytes())},
	}
	q.Source = source
	if hasNoNumerics && !isGroupForced && !q.ReportUsual {
		q.VerdictSource = source.WithLoaderNumerics()
	}
	return q, nil
}

// tables returns the workload and the dtypes of a spec, with the model's defaults.
func (f *planFlags) tables(cmd *cobra.Command, spec *pb.DeploymentSpec, m planner.Model) (t whatif.Tables, err error) {
	t.StateBits = int(spec.GetStateBits())
	if t.DType = placement.DType(spec.GetDtype()); t.DType == "f16" {
		noteF16(cmd.ErrOrStderr(), m)
	}
	if t.Stored, err = storedDType(cmp.Or(f.stored, spec.GetStorage())); err != nil {
		return t, err
	}
	if spec.GetName() != "" {
		t.Workload = deployspec.FormatWorkload(spec.GetWorkload().GetDims())
	} else if flag := cmd.Flags().Lookup("workload"); flag.Changed {
		t.Workload = flag.Value.String() // the spec has defaults that a published model does not share
	}
	asked, _, unstated := deployspec.ParseWorkload(t.Workload)
	t = m.Defaults(t)
	if taken, _, err := deployspec.ParseWorkload(t.Workload); err == nil && unstated == nil && !f.stream {
		deployspec.NoteDefaults(cmd.ErrOrStderr(), asked, taken)
	}
	return t, nil
}

// checkExcludes fails for an exclude that names no node or device.
func checkExcludes(refs []string, nodes []placement.Node) error {
	var names []string
	for _, n := range nodes {
		names = append(names, string(n.ID), n.Label())
		for _, d := range n.Devices {
			names = append(names, devicename.Join(string(n.ID), d.ID), devicename.Join(n.Label(), d.ID))
		}
	}
	for _, ref := range refs {
		if strings.Contains(ref, "/") && !slices.Contains(names, ref) {
			return fmt.Errorf("--exclude %q: the cluster has no such device%s", ref, output.DidYouMean(ref, names))
		}
		if !slices.Contains(names, ref) {
			return fmt.Errorf("--exclude %q: the cluster has no such node%s", ref, output.DidYouMean(ref, names))
		}
	}
	return nil
}

// inventory returns the live nodes with the memory that is free beside other deployments, and names those on
// standard error. Cache entries do not count, because they would be evicted.
func inventory(cmd *cobra.Command, o *cmdutil.Client, spec *pb.DeploymentSpec) (c cluster.Cluster, err error) {
	all, err := cmdutil.Call(cmd.Context(), o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return c, err
	}
	deployed, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Status, &pb.StatusRequest{})
	if err != nil {
		return c, err
	}
	others := slices.DeleteFunc(deployed.Deployments, func(d *pb.DeploymentStatus) bool {
		return d.GetCache() != nil || spec.GetName() != "" && d.GetSpec().GetName() == spec.GetName()
	})
	var beside []string
	for _, d := range others {
		if len(d.GetPlan().GetStages()) > 0 {
			beside = append(beside, d.GetSpec().GetName())
		}
	}
	if len(beside) > 0 {
		fmt.Fprintf(cmd.ErrOrStderr(), "distorch: planned with the memory that is free beside %s\n", output.Clean(strings.Join(beside, ", ")))
	}
	c = coordinator.Inventory(all.Nodes, others...)
	split := placement.Split(spec.GetSplit())
	coordinator.WithRanks(&c, all.Nodes, spec.GetExcludes(), split == placement.SplitTensor || split == placement.SplitSums)
	return c, nil
}

func readCluster(file string) (cluster.Cluster, error) {
	info, err := os.Stat(file)
	switch {
	case err != nil:
		return cluster.Cluster{}, cmdutil.UsageError(fmt.Errorf("--cluster: %w; docs/reference/cluster-file.md says how to write one, `distorch nodes -o cluster` writes one of the live cluster", err))
	case !info.Mode().IsRegular() || info.Size() > cluster.MaxFile:
		return cluster.Cluster{}, cmdutil.UsageError(fmt.Errorf("--cluster %s: want a file of at most %s", file, output.Bytes(cluster.MaxFile)))
	}
	data, err := os.ReadFile(file)
	if err != nil {
		return cluster.Cluster{}, err
	}
	c, err := cluster.Parse(file, data)
	return c, cmdutil.UsageError(err)
}
