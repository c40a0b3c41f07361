// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// deployFlags are the flags that describe a deployment.
type deployFlags struct {
	deployspec.Flags

	rebalance, objective, numerics string
}

func (f *deployFlags) add(cmd *cobra.Command) {
	f.Flags.Add(cmd)
	cmd.Flags().StringVar(&f.objective, "objective", "", "the `goal` to optimise: latency, pair, batch=N or throughput (default: the model's usual step)")
	cmd.Flags().StringVar(&f.numerics, "numerics", string(placement.NumericsStable), "`rule` for the result: stable is the same on every run; one is identical to a single device's; tokens also lets GPUs share tokens where that changes the result; any allows the fastest plan")
	cmd.Flags().StringVar(&f.rebalance, "rebalance", "", "`when` to move to a faster plan: never, idle or live (default: idle, if images stay identical)")
	help.Advanced(cmd.Flags(), "numerics", "rebalance")
}

func (f *deployFlags) spec(name string) (*pb.DeploymentSpec, error) {
	spec, err := f.Flags.Spec(name)
	if err != nil {
		return nil, err
	}
	if f.objective != "" {
		o, err := deployspec.ParseObjective(f.objective)
		if err != nil {
			return nil, cmdutil.UsageError(fmt.Errorf("--objective: %w", err))
		}
		spec.Objective = o.Format()
	}
	if err := cmdutil.CheckChoice("rebalance", f.rebalance); f.rebalance != "" && err != nil {
		return nil, cmdutil.UsageError(err)
	}
	if err := cmdutil.CheckChoice("numerics", f.numerics); f.numerics != "" && err != nil {
		return nil, cmdutil.UsageError(err)
	}
	spec.Numerics = deployspec.Numerics(f.numerics)
	spec.Rebalance = strings.ToLower(f.rebalance)
	return spec, nil
}

const deployHelp = `Creates a deployment: a model that stays loaded under a name. The coordinator
decides how to split it, and the nodes load it. Deploying an existing name changes
that deployment. If the model does not fit, nothing changes and the exit code is 4.

Use --again to plan a deployment again for the nodes as they are now. This takes a
faster plan that "distorch status NAME" offers, and the new version of a file that
was replaced.

The --objective flag sets the goal. Some goals load several copies of the model
(pipelines), which costs memory. The deployment is ready when its first pipeline is.

  latency     one model call; one pipeline
  pair        a step with CFG; two pipelines if that is faster
  batch=N     N images at once
  throughput  many requests at once; as many pipelines as help
  (default)   pair for models that use CFG, such as WAN and Qwen-Image; latency
              for FLUX.1 and for turbo, lightning or distilled files

The --rebalance flag sets when a faster plan replaces the running one. A move
happens only if it is expected to save more time than loading takes, and at most
once in 10 minutes.

  never       stay while the plan works, even when a lost node returns
  idle        move after 20 s and two steps' time without use
  live        also move between two steps, which may change the image
  (default)   like idle, but only to plans that give identical images and do
              not start sequence parallelism

Except with never, a deployment returns to its former plan when a lost or drained
node is back.

With --allocation or --virtual-vram you place the blocks by hand. Such a plan is
refused if it does not fit, and the error suggests a string that does.`

func newDeploy(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "deploy NAME [--model MODEL | --again]",
		Short: "Load a model on the cluster and keep it loaded",
		Long:  deployHelp,
		Example: `# Load FLUX.1 under the name flux, and wait until it is ready.
distorch deploy flux --model flux1-dev --wait

# Reserve memory for larger images, and serve many requests at once.
distorch deploy flux --model flux1-dev --workload 1536x1536 \
  --objective throughput

# Plan it again after a machine has joined.
distorch deploy flux --again`,
		Args: cmdutil.Args(1, "NAME"),
	}
	var f deployFlags
	f.add(cmd)
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	wait := cmd.Flags().Bool("wait", false, "show the progress of loading, and wait until the deployment is ready")
	again := cmd.Flags().Bool("again", false, "plan an existing deployment again, with its current settings")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		spec, err := f.requestedSpec(cmd, args[0], *again)
		if err != nil {
			return err
		}
		o, err := env.Connect(cmd)
		if err != nil {
			return err
		}
		defer o.Disconnect()
		if *again {
			spec, err = deployspec.Existing(cmd.Context(), o, spec)
		} else {
			err = deployspec.ResolveModels(cmd, o, spec)
		}
		if err != nil {
			return err
		}
		asked := spec.GetWorkload().GetDims()
		spec, second, err := Submit(cmd.Context(), o, &pb.DeployRequest{Spec: spec})
		if err != nil {
			return err
		}
		deployspec.NoteDefaults(cmd.ErrOrStderr(), asked, spec.GetWorkload().GetDims())
		if !*wait {
			if *format != output.Table {
				return output.Write(env.Stdout, *format, newSpecView(spec))
			}
			_, err = fmt.Fprintf(env.Stdout, "deployment %s, generation %d; `distorch status %s` shows its progress\n", spec.Name, spec.Generation, spec.Name)
			return err
		}
		d, err := WaitReady(cmd.Context(), o, spec, output.NewProgress(env.Stderr))
		if cmdutil.IsInterrupt(err) {
			fmt.Fprintf(env.Stderr, "distorch: deployment %s continues to load: `distorch status %s` shows it, `distorch undeploy %s` removes it\n", spec.Name, spec.Name, spec.Name)
		}
		if err != nil {
			return err
		}
		if second != nil {
			if _, err := WaitReady(cmd.Context(), o, second, output.NewProgress(env.Stderr)); err != nil {
				return err
			}
			if d, err = WaitReady(cmd.Context(), o, spec, output.NewProgress(env.Stderr)); err != nil { // with what both are now
				return err
			}
		}
		return fullDeployments([]deploymentView{newDeploymentView(d, nil)}).Write(env.Stdout, *format)
	}
	return cmd
}

// requestedSpec returns the spec that the flags describe. With again, it has only the name and --rebalance.
func (f *deployFlags) requestedSpec(cmd *cobra.Command, name string, again bool) (*pb.DeploymentSpec, error) {
	if !again {
		return f.spec(name)
	}
	if others := slices.DeleteFunc(deployspec.ChangedFlags(cmd, new(deployFlags).add), func(flag string) bool { return flag == "--rebalance" }); len(others) > 0 {
		return nil, cmdutil.UsageError(fmt.Errorf("--again keeps the settings of %s: remove %s, or remove --again and give all settings", name, strings.Join(others, " and ")))
	}
	if err := cmdutil.CheckChoice("rebalance", f.rebalance); f.rebalance != "" && err != nil {
		return nil, cmdutil.UsageError(err)
	}
	return &pb.DeploymentSpec{Name: name, Rebalance: strings.ToLower(f.rebalance)}, nil
}

// Submit plans a deployment and stores it only if it fits. The second spec is that of a pair's other
// model, or nil.
func Submit(ctx context.Context, o *cmdutil.Client, req *pb.DeployRequest) (first, second *pb.DeploymentSpec, err error) {
	notes, besides := o.Notes, &bytes.Buffer{}
	o.Notes = besides // where nothing can be written that is the error, too
	planned, err := cmdutil.Call(ctx, o, "", o.Control.Plan, &pb.PlanRequest{Spec: req.Spec})
	o.Notes = notes
	if err == nil {
		err = deployspec.CheckFeasible(planned, req.Spec)
	}
	if err != nil {
		if notes != nil {
			_, _ = besides.WriteTo(notes) // the terminal
		}
		return nil, nil, err
	}
	answer, err := cmdutil.Call(ctx, o, "", o.Control.Deploy, req)
	if err != nil {
		return nil, nil, err
	}
	return answer.Spec, answer.Second, nil
}

// WaitReady polls a deployment until every pipeline is ready, it cannot be placed, or a stage fails to
// load.
func WaitReady(ctx context.Context, o *cmdutil.Client, spec *pb.DeploymentSpec, progress *output.Progress) (*pb.DeploymentStatus, error) {
	return Wait(ctx, o, spec, progress, func(d *pb.DeploymentStatus) bool { return d.Ready && len(d.Loading) == 0 })
}

// WaitUsable is like WaitReady, but returns when the first pipeline is ready.
func WaitUsable(ctx context.Context, o *cmdutil.Client, spec *pb.DeploymentSpec, progress *output.Progress) (*pb.DeploymentStatus, error) {
	return Wait(ctx, o, spec, progress, (*pb.DeploymentStatus).GetReady)
}

// Wait polls a deployment until enough returns true, it cannot be placed, or a stage fails to load.
func Wait(ctx context.Context, o *cmdutil.Client, spec *pb.DeploymentSpec, progress *output.Progress, enough func(*pb.DeploymentStatus) bool) (*pb.DeploymentStatus, error) {
	defer progress.Done()
	tick := time.NewTicker(cmdutil.PollInterval)
	defer tick.Stop()
	for {
		answer, err := cmdutil.Call(ctx, o, "", o.Control.Status, &pb.StatusRequest{Name: spec.Name, Load: true})
		if err != nil {
			return nil, err
		}
		d, done, err := checkReady(answer, spec)
		if err != nil || done && enough(d) {
			return d, err
		}
		showLoading(progress, d)
		select {
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		case <-tick.C:
		}
	}
}

// checkReady reports whether the deployment is ready. It returns an error if the
// deployment cannot become ready by itself.
func checkReady(answer *pb.StatusResponse, spec *pb.DeploymentSpec) (d *pb.DeploymentStatus, ready bool, err error) {
	if len(answer.Deployments) != 1 {
		return nil, false, cmdutil.NotFoundError(fmt.Errorf("deployment %s was removed meanwhile", spec.Name))
	}
	d = answer.Deployments[0]
	p := d.GetPlan()
	switch {
	case d.GetSpec().GetId() != spec.Id:
		return d, false, fmt.Errorf("deployment %s was changed by someone else meanwhile; `distorch status %s` shows it", spec.Name, spec.Name)
	case p.GetGeneration() < spec.Generation || p.GetDeploymentId() != spec.Id: // LoRAs of clients add generations
		return d, false, nil
	case p.GetPlannerFailed():
		return d, false, errors.New(p.Infeasible)
	case p.GetInfeasible() != "":
		return d, false, cmdutil.InfeasibleError(errors.New(p.Infeasible))
	}
	for _, ob := range d.Observed {
		if ob.State == pb.Observed_FAILED && ob.Epoch == p.Epoch && ob.DeploymentId == spec.Id {
			return d, false, fmt.Errorf("deployment %s: node %s: %s", spec.Name, stageName(p, ob.Node), ob.Message)
		}
	}
	return d, d.Ready, nil
}

func stageName(p *pb.Plan, id string) string {
	for _, s := range store.Seats(p) {
		if s.Node == id && s.NodeName != "" {
			return s.NodeName
		}
	}
	return id
}

func showLoading(progress *output.Progress, d *pb.DeploymentStatus) {
	p := d.GetPlan()
	var loaded, total int64
	var note strings.Builder
	for _, ob := range d.Observed {
		if ob.Epoch != p.GetEpoch() || ob.TotalBytes == 0 {
			continue
		}
		loaded += int64(ob.LoadedBytes)
		total += int64(ob.TotalBytes)
		fmt.Fprintf(&note, " %s %d%%", stageName(p, ob.Node), 100*ob.LoadedBytes/ob.TotalBytes)
	}
	if total > 0 {
		const mb = 1_000_000
		progress.Step("loading MB", loaded/mb, max(total/mb, 1), note.String())
	}
}
