// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// deploymentRow is a deployment in short.
type deploymentRow struct {
	Name      string           `json:"name"`
	Model     string           `json:"model"`
	Workload  map[string]int64 `json:"workload"`
	Objective string           `json:"objective"`
	State     string           `json:"state"`
	Epoch     uint64           `json:"epoch"`            // of its plan; 0: not placed yet
	Nodes     []string         `json:"nodes"`            // in the order of the pipeline
	PlacedOn  []nodename.On    `json:"placed_on"`        // the same, with their ids
	Forecast  float64          `json:"forecast_seconds"` // per step
	Message   string           `json:"message,omitempty"`
	Location  string           `json:"location,omitempty"` // of a cache entry: gpu, ram, unloaded
	Recorded  *view.Recorded   `json:"recorded,omitempty"`

	workloadText string
}

func newDeploymentRow(d *pb.DeploymentStatus, names map[string]string) deploymentRow {
	v := newDeploymentView(d, names)
	r := deploymentRow{
		Name: v.Name, Model: v.Spec.ModelName, Workload: v.Spec.Workload, Objective: v.Spec.Objective, State: v.state(), PlacedOn: view.Nodes(d.GetPlan()),
	}
	r.Recorded, r.workloadText = v.Spec.Recorded, v.Spec.workloadText()
	r.Nodes, r.Location = nodename.Names(r.PlacedOn), v.Location
	if v.Plan != nil {
		r.Epoch, r.Forecast = v.Plan.Epoch, v.Plan.Forecast.Step
	}
	if !v.Ready {
		r.Message = v.Message
	}
	return r
}

func newDeployments(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "deployments",
		Short: "List the deployments",
		Long: `Lists each deployment with its model, workload, objective, state, nodes and forecast
time per step. EPOCH counts its plans.

A deployment that a client such as ComfyUI created can be "evicted" to free memory.
Any deployment can be "waiting" for a run to end. The message says why, and
"location" in JSON says where the weights are.`,
		Example: `# List the deployments.
distorch deployments

# Keep the list up to date until Ctrl-C.
distorch deployments --watch`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format, watch := cmdutil.AddOutputFlag(cmd), cmdutil.AddWatchFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return cmdutil.Show(env, cmd, watch, *format, listDeployments)
	}
	return cmd
}

func listDeployments(cmd *cobra.Command, o *cmdutil.Client) (cmdutil.Result, error) {
	all, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Status, &pb.StatusRequest{})
	if err != nil {
		return cmdutil.Result{}, err
	}
	names, err := cmdutil.FetchNodeNames(cmd, o)
	if err != nil {
		return cmdutil.Result{}, err
	}
	short, rows := []deploymentRow{}, [][]string{}
	for _, d := range all.Deployments {
		r := newDeploymentRow(d, names)
		short = append(short, r)
		forecast, epoch := "", ""
		if r.Epoch > 0 {
			forecast, epoch = output.Seconds(r.Forecast), fmt.Sprint(r.Epoch)
		}
		rows = append(rows, []string{r.Name, r.Model, r.workloadText, r.Objective, shownState(r.State), epoch, strings.Join(r.Nodes, ", "), forecast, r.Message})
	}
	return cmdutil.Result{Value: short, Empty: noDeployments, Table: func(w io.Writer) error {
		header, rows := output.Narrow(w, []string{"NAME", "MODEL", "WORKLOAD", "OBJECTIVE", "STATE", "EPOCH", "NODES", "FORECAST", "MESSAGE"}, rows, "EPOCH", "OBJECTIVE")
		return output.WriteMessages(w, header, rows)
	}}, nil
}

const noDeployments = "No model is deployed. To load one, run `distorch deploy NAME --model MODEL`."
