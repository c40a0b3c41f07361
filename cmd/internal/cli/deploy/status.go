// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

type specView struct {
	Name       string           `json:"name"`
	ID         string           `json:"id"`
	Generation uint64           `json:"generation"`
	Model      string           `json:"model"`
	ModelName  string           `json:"model_name"`
	Workload   map[string]int64 `json:"workload"`
	InFlight   uint32           `json:"in_flight"`
	DType      string           `json:"dtype"`
	Objective  string           `json:"objective"`
	Pins       []string         `json:"pins"`
	Excludes   []string         `json:"excludes"`
	LoRAs      []planview.LoRA  `json:"loras,omitempty"`

	Allocation  string `json:"allocation,omitempty"`
	Compat      string `json:"compat,omitempty"`
	VirtualVRAM uint64 `json:"virtual_vram_bytes,omitempty"`
	Fit         string `json:"fit,omitempty"`
	Reserve     uint64 `json:"reserve_bytes,omitempty"`
	Storage     string `json:"storage,omitempty"`
	Compute     string `json:"compute,omitempty"`
	Rebalance   string `json:"rebalance,omitempty"`
	Split       string `json:"split,omitempty"`
	Numerics    string `json:"numerics,omitempty"`
	KV          string `json:"kv,omitempty"`
	StateBits   uint32 `json:"state_bits,omitempty"`
	Causal      bool   `json:"causal,omitempty"`
	Precision   string `json:"precision,omitempty"` // empty: exact
	Kernels     string `json:"kernels,omitempty"`   // forced

	Second string `json:"second,omitempty"` // of a pair: the other model's deployment
	First  string `json:"first,omitempty"`  // of the other one: this deployment's
	Owner  string `json:"owner,omitempty"`  // of `distorch apply --owner`, which removes it again

	Recorded *view.Recorded `json:"recorded,omitempty"`
}

// workloadText returns the size for which the deployment has reserved memory, or its recorded part.
func (v specView) workloadText() string {
	if v.Recorded != nil {
		return v.Recorded.Label()
	}
	return deployspec.FormatWorkload(v.Workload)
}

type observedView struct {
	nodename.On
	Epoch       uint64 `json:"epoch"`
	State       string `json:"state"` // loading, ready, failed, freed
	Message     string `json:"message,omitempty"`
	LoadedBytes uint64 `json:"loaded_bytes"`
	TotalBytes  uint64 `json:"total_bytes"`
	PeakBytes   uint64 `json:"account_peak_bytes"`
	HostPeak    uint64 `json:"host_peak_bytes"`

	Copy *copyingView `json:"copy,omitempty"` // while weights come from other nodes
}

// copyingView is how far weights are on their way from other nodes.
type copyingView struct {
	Copied uint64   `json:"copied_bytes"`
	Total  uint64   `json:"total_bytes"`
	From   []string `json:"from"`            // names of nodes
	Left   float64  `json:"left_seconds"`    // by the rate so far; 0: not known yet
	Wrong  []string `json:"wrong,omitempty"` // names of nodes that gave other bytes and are left out
}

func newCopyingView(c *pb.WeightsCopy) *copyingView {
	if c == nil {
		return nil
	}
	return &copyingView{c.CopiedBytes, c.TotalBytes, append([]string{}, c.From...), c.Left.AsDuration().Seconds(), c.Wrong}
}

type deploymentView struct {
	Name     string                `json:"name"`
	Ready    bool                  `json:"ready"`
	Message  string                `json:"message,omitempty"`
	Spec     specView              `json:"spec"`
	Plan     *planview.Plan        `json:"plan"`
	Observed []observedView        `json:"observed"`
	Stages   []planview.StageState `json:"stages,omitempty"` // what the agents say of them now
	Holders  []string              `json:"holders"`          // names of nodes that have a file of the model
	Copies   string                `json:"copies,omitempty"` // what is to be known of the model's files: they differ, or are not compared yet

	Quarantines []view.Quarantine `json:"quarantines,omitempty"` // nodes that its plans exclude for a limited time
	Former      *view.Former      `json:"former,omitempty"`      // the plan that it returns to

	Faster *fasterView     `json:"faster,omitempty"` // a plan that may take its place
	Second *deploymentView `json:"second,omitempty"` // the other model of a pair

	Location   string `json:"location,omitempty"` // of a cache entry: gpu, ram, unloaded
	cacheState string // evicted, waiting or empty
}

func newSpecView(s *pb.DeploymentSpec) specView {
	v := specView{
		Name: s.GetName(), ID: s.GetId(), Generation: s.GetGeneration(), Model: s.GetModel(), ModelName: s.GetModelName(),
		Workload: s.GetWorkload().GetDims(), InFlight: s.GetWorkload().GetInFlight(), DType: s.GetDtype(), Objective: s.GetObjective(),
		Pins: []string{}, Excludes: append([]string{}, s.GetExcludes()...),
		LoRAs: planview.NewLoRAs(s.GetLoras()), Allocation: s.GetAllocation(), Compat: s.GetCompat(), VirtualVRAM: s.GetVirtualVramBytes(),
		Fit: s.GetFit(), Reserve: s.GetReserveBytes(), Storage: s.GetStorage(), Compute: s.GetCompute(), Rebalance: s.GetRebalance(), Split: s.GetSplit(), Numerics: s.GetNumerics(), KV: s.GetKv(),
		Precision: s.GetPrecision(), Kernels: s.GetKernels(), Second: s.GetSecond(), First: s.GetFirst(), Owner: s.GetOwner(),
		Recorded: view.NewRecorded(s.GetRecorded()), StateBits: s.GetStateBits(), Causal: s.GetCausal(),
	}
	if v.Workload == nil && v.Recorded != nil {
		v.Workload = map[string]int64{}
	}
	for _, p := range s.GetPins() {
		v.Pins = append(v.Pins, fmt.Sprintf("%s=%d-%d", p.Node, p.FirstBlock, p.FirstBlock+max(p.Blocks, 1)-1))
	}
	return v
}

func newDeploymentView(d *pb.DeploymentStatus, names map[string]string) deploymentView {
	v := deploymentView{
		Name: d.GetSpec().GetName(), Ready: d.Ready, Message: d.Message,
		Spec: newSpecView(d.GetSpec()), Plan: planview.New(d.Plan), Observed: []observedView{},
		Holders: append([]string{}, d.Holders...), Copies: d.Copies, Faster: newFasterView(d.Faster, names),
		Quarantines: view.Quarantines(d), Former: view.FormerPlan(d),
	}
	v.Location, v.cacheState = d.GetCache().GetLocation(), view.CacheState(d)
	if d.Plan.GetEviction() != nil {
		v.Plan = nil
	}
	if v.Plan != nil && v.Plan.Recorded != nil && d.Plan.GetGeneration() == d.GetSpec().GetGeneration() {
		v.Plan.Recorded = v.Spec.Recorded // only the spec names the blocks
	}
	for _, o := range d.Observed {
		name := stageName(d.Plan, o.Node)
		if n := names[o.Node]; n != "" {
			name = n
		}
		v.Observed = append(v.Observed, observedView{nodename.Of(name, o.Node), o.Epoch, strings.ToLower(o.State.String()), o.Message, o.LoadedBytes, o.TotalBytes, o.AccountPeakBytes, o.HostPeakBytes, newCopyingView(o.Copy)})
	}
	v.Stages = planview.NewStageStates(d)
	if d.Second != nil {
		second := newDeploymentView(d.Second, names)
		v.Second = &second
	}
	return v
}

// notFitting is the state of a deployment without a plan, in JSON. It may fit: a node
// or a file may be missing.
const notFitting = "does not fit"

// shownState is a state for people.
func shownState(state string) string {
	if state == notFitting {
		return "not placed"
	}
	return state
}

// hasMessage reports whether the message adds to the state. A ready deployment has one
// when a node is unresponsive.
func (v deploymentView) hasMessage() bool { return v.Message != "" && v.Message != v.state() }

func (v deploymentView) state() string {
	switch {
	case v.Ready:
		return "ready"
	case v.cacheState != "":
		return v.cacheState
	case v.Plan != nil && v.Plan.Infeasible != "" && len(v.Plan.Stages) == 0:
		return notFitting
	}
	for _, o := range v.Observed {
		if o.State == "failed" {
			return "failed"
		}
	}
	return "loading"
}

func newStatus(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status [NAME]",
		Short: "Show all deployments, or one in detail",
		Long: `Without NAME, lists all deployments with their state and forecast. With NAME, shows
that deployment's plan and what each node has loaded, or why it has not. Below the
list, it says why prompts of the ComfyUI queue cannot advance, if there are any.

For a ready deployment it also shows measurements beside their forecasts. A stage is
the range of blocks that one device runs, and a forward is one call of the model.
Each stage has its time per forward, its time waiting for offloaded weights (STALL),
and its peak memory. Each memory tier has the bytes stored and streamed, and how
often a block arrived in time (HITS). Nodes that compute a stage together have their
share and their times in the last step.

It also names quarantined nodes with the time of the next retry, and the former plan
of a deployment that a failure or a drain has moved. If another plan would be at
least a quarter faster, it says so, and "distorch deploy NAME --again" switches to
it.`,
		Example: `# List all deployments.
distorch status

# Show the plan and the measurements of one deployment.
distorch status flux`,
		Args: cmdutil.Args(0, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	format, watch := cmdutil.AddOutputFlag(cmd), cmdutil.AddWatchFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return cmdutil.Show(env, cmd, watch, *format, func(cmd *cobra.Command, o *cmdutil.Client) (cmdutil.Result, error) {
			return deploymentStatus(cmd, o, strings.Join(args, ""))
		})
	}
	return cmd
}

// deploymentStatus shows one deployment in full, or all; name is empty then.
func deploymentStatus(cmd *cobra.Command, o *cmdutil.Client, name string) (cmdutil.Result, error) {
	all, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Status, &pb.StatusRequest{Name: name})
	if err != nil {
		return cmdutil.Result{}, err
	}
	names, err := cmdutil.FetchNodeNames(cmd, o)
	if err != nil {
		return cmdutil.Result{}, err
	}
	views, rows := []deploymentView{}, [][]string{}
	for _, d := range all.Deployments {
		v := newDeploymentView(d, names)
		views, rows = append(views, v), append(rows, v.row())
	}
	if name != "" {
		return fullDeployments(views), nil
	}
	return cmdutil.Result{Value: views, Empty: noDeployments, Table: func(w io.Writer) error {
		header, rows := output.Narrow(w, []string{"NAME", "MODEL", "STATE", "WORKLOAD", "DTYPE", "STAGES", "FORECAST", "EPOCH", "MESSAGE"}, rows, "EPOCH", "DTYPE")
		if err := output.WriteMessages(w, header, rows); err != nil {
			return err
		}
		return cmdutil.WriteBlockages(w, cmdutil.FetchBlockages(cmd.Context(), o))
	}}, nil
}

func (v deploymentView) row() []string {
	row := []string{v.Name, v.Spec.ModelName, shownState(v.state()), v.Spec.workloadText(), v.Spec.DType, "", "", "", ""}
	if v.Plan != nil {
		var stages []string
		for _, s := range v.Plan.Stages {
			stages = append(stages, s.Names()+": "+s.Span())
		}
		row[5], row[6], row[7] = strings.Join(stages, ", "), output.Seconds(v.Plan.Forecast.Step), fmt.Sprint(v.Plan.Epoch)
	}
	if row[8] = v.Copies; v.hasMessage() {
		row[8] = strings.TrimPrefix(v.Message, "deployment "+v.Name+": ")
	}
	return row
}

// fullDeployments shows deployments with their plans and what is loaded.
func fullDeployments(views []deploymentView) cmdutil.Result {
	return cmdutil.Result{Value: views, Table: func(w io.Writer) error { return writeDeployments(w, views) }}
}

// nodesWithoutFile returns the nodes of a ready deployment that copied their weights from
// other nodes. It skips nodes that are gone, because their files are unknown.
func (v deploymentView) nodesWithoutFile() (out []string) {
	if v.Plan == nil || !v.Ready || len(v.Holders) == 0 {
		return nil
	}
	for _, s := range v.Plan.Stages {
		for name := range strings.SplitSeq(s.Names(), "+") {
			there := slices.ContainsFunc(v.Observed, func(o observedView) bool { return o.Node == name && o.State == "ready" })
			if there && !slices.Contains(v.Holders, name) && !slices.Contains(out, name) {
				out = append(out, name)
			}
		}
	}
	return out
}

func writeDeployments(w io.Writer, views []deploymentView) error {
	for _, v := range views {
		p := &cmdutil.Printer{W: w}
		p.Line("deployment %s, generation %d: %s", v.Name, v.Spec.Generation, shownState(v.state()))
		if v.hasMessage() {
			p.Line("%s", v.Message)
		}
		if v.Copies != "" {
			p.Line("%s", v.Copies)
		}
		if without := v.nodesWithoutFile(); len(without) > 0 {
			parts := "its part"
			if len(without) > 1 {
				parts = "their parts"
			}
			p.Line("%s is stored on %s; %s copied %s from there", v.Spec.ModelName, strings.Join(v.Holders, ", "), strings.Join(without, ", "), parts)
		}
		for _, q := range v.Quarantines {
			p.Line("%s", q.Text())
		}
		if v.Former != nil {
			p.Line("%s", v.Former.Text)
		}
		if v.Faster != nil {
			p.Line("%s", v.Faster.Text)
		}
		if p.Err == nil && v.Plan != nil {
			if p.Line("current plan:"); p.Err == nil {
				p.Err = v.Plan.Write(w)
			}
		}
		rows := [][]string{}
		for _, o := range v.Observed {
			rows = append(rows, []string{o.Node, o.State, fmt.Sprint(o.Epoch), formatLoaded(o), bytesize.Memory(o.PeakBytes), o.Message})
		}
		if len(rows) > 0 {
			p.Table([]string{"NODE", "STATE", "EPOCH", "LOADED", "PEAK", "MESSAGE"}, rows)
		}
		planview.WriteStages(p, v.Stages)
		if p.Err == nil && v.Second != nil {
			p.Err = writeDeployments(w, []deploymentView{*v.Second})
		}
		if p.Err != nil {
			return p.Err
		}
	}
	return nil
}

// formatLoaded is how far a load is; nodes say it while they load.
func formatLoaded(o observedView) string {
	if o.TotalBytes == 0 {
		return ""
	}
	return fmt.Sprintf("%s of %s", output.Bytes(o.LoadedBytes), output.Bytes(o.TotalBytes))
}

func newUndeploy(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "undeploy NAME",
		Short: "Unload a model by removing its deployment",
		Long: `Removes a deployment, and the nodes free its memory. The model's files stay on disk.
NAME is the name of the deployment, as "distorch deployments" lists it.`,
		Example: `# Unload the deployment flux.
distorch undeploy flux

# Do the same from a script.
distorch undeploy flux -o json`,
		Args: cmdutil.Args(1, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		if _, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Undeploy, &pb.UndeployRequest{Name: args[0]}); err != nil {
			return suggestDeployments(cmd, o, args[0], err)
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, cmdutil.Removed{Removed: args[0]})
		}
		_, err := fmt.Fprintf(env.Stdout, "deployment %s removed\n", output.Clean(args[0]))
		return err
	})
	return cmd
}

// suggestDeployments replaces the error for an unknown deployment if name is that of a deployed
// model file. The new error names the deployments of that file.
func suggestDeployments(cmd *cobra.Command, o *cmdutil.Client, name string, unknown error) error {
	if cmdutil.ExitCode(unknown) != cmdutil.ExitNotFound {
		return unknown
	}
	all, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Status, &pb.StatusRequest{})
	var commands []string
	for _, d := range all.GetDeployments() {
		if spec := d.GetSpec(); strings.EqualFold(deployspec.DeploymentName(spec.GetModelName()), deployspec.DeploymentName(name)) {
			commands = append(commands, "`distorch undeploy "+output.Clean(cmp.Or(spec.GetFirst(), spec.GetName()))+"`")
		}
	}
	if err != nil || len(commands) == 0 {
		return unknown
	}
	slices.Sort(commands)
	return cmdutil.NotFoundError(fmt.Errorf("%q is a model, not a deployment; to unload it, run %s", name, strings.Join(slices.Compact(commands), " and ")))
}
