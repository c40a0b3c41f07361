// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// pollEvery is how often a deployment that is waited for is looked at.
const pollEvery = 200 * time.Millisecond

// deployFlags say all that a deployment can be told.
type deployFlags struct {
	specFlags

	rebalance, objective, numerics string
}

func (f *deployFlags) add(cmd *cobra.Command) {
	f.specFlags.add(cmd)
	cmd.Flags().StringVar(&f.objective, "objective", "", "what is to be fast: latency, one forward; pair, the two of a step with guidance; batch=N, so many pictures at once; throughput, a queue of them (default: a step of the model as it is commonly used)")
	cmd.Flags().StringVar(&f.numerics, "numerics", string(placement.NumericsStable), "one: all blocks in one numerics class; stable: a plan gives the same bits each time; any: nodes may share tokens, too, that give them other bits than one device")
	cmd.Flags().StringVar(&f.rebalance, "rebalance", "", "when a faster plan takes the place of one that works: never; idle, while nobody uses it; live, also between two steps (default: idle, if pictures keep their bits)")
}

func (f *deployFlags) spec(name string) (*pb.DeploymentSpec, error) {
	spec, err := f.specFlags.spec(name)
	if err != nil {
		return nil, err
	}
	if f.objective != "" {
		o, err := parseObjective(f.objective)
		if err != nil {
			return nil, usage(fmt.Errorf("--objective: %w", err))
		}
		spec.Objective = o.Word()
	}
	if err := chosen("rebalance", f.rebalance); f.rebalance != "" && err != nil {
		return nil, usage(err)
	}
	if err := chosen("numerics", f.numerics); f.numerics != "" && err != nil {
		return nil, usage(err)
	}
	spec.Numerics = numericsOf(f.numerics)
	spec.Rebalance = strings.ToLower(f.rebalance)
	return spec, nil
}

func newDeploy(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "deploy NAME [--model MODEL | --again]",
		Short: "Keep a model loaded under a name, or change how",
		Long: `Writes what is wanted: a model, the largest request it is placed for, and pins.
The coordinator places it and the nodes load it. A model that does not fit is
refused with exit code 4 and nothing is written. With --wait the command ends
when every node has loaded its blocks.

With --again a deployment is placed anew as it was asked for, by what is known of the
nodes by now: that takes a faster plan that "distorch status NAME" offers, and the
new version of a file that was replaced under its name.`,
		Args: arguments(1, "NAME"),
	}
	var f deployFlags
	f.add(cmd)
	operatorFlags(cmd)
	format := outputFlag(cmd)
	wait := cmd.Flags().Bool("wait", false, "wait until it is ready, and show what is loaded")
	again := cmd.Flags().Bool("again", false, "place a deployment anew, as it was asked for")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		spec, err := f.wanted(cmd, args[0], *again)
		if err != nil {
			return err
		}
		o, err := a.connect(cmd)
		if err != nil {
			return err
		}
		defer o.close()
		if *again {
			spec, err = former(cmd.Context(), o, spec)
		} else {
			err = errors.Join(resolveModels(cmd, o, spec), resolveLoRAs(cmd, o, spec.Loras))
		}
		if err != nil {
			return err
		}
		asked := spec.GetWorkload().GetDims()
		spec, second, err := deploy(cmd.Context(), o, &pb.DeployRequest{Spec: spec})
		if err != nil {
			return err
		}
		tellUsual(cmd.ErrOrStderr(), asked, spec.GetWorkload().GetDims())
		if !*wait {
			if *format != output.Table {
				return output.Write(a.stdout, *format, newSpecView(spec))
			}
			_, err = fmt.Fprintf(a.stdout, "deployment %s, generation %d; `distorch status %s` shows how far it is\n", spec.Name, spec.Generation, spec.Name)
			return err
		}
		d, err := awaitReady(cmd.Context(), o, spec, output.NewProgress(a.stderr))
		if isInterrupt(err) {
			fmt.Fprintf(a.stderr, "distorch: deployment %s stays, and goes on loading: `distorch status %s` shows it, `distorch undeploy %s` ends it\n", spec.Name, spec.Name, spec.Name)
		}
		if err != nil {
			return err
		}
		if second != nil {
			if _, err := awaitReady(cmd.Context(), o, second, output.NewProgress(a.stderr)); err != nil {
				return err
			}
			if d, err = awaitReady(cmd.Context(), o, spec, output.NewProgress(a.stderr)); err != nil { // with what both are now
				return err
			}
		}
		return fullDeployments([]deploymentView{newDeploymentView(d, nil)}).write(a.stdout, *format)
	}
	return cmd
}

// given are those of some flags that the command line has.
func given(cmd *cobra.Command, of interface{ add(*cobra.Command) }) (names []string) {
	asks := &cobra.Command{}
	of.add(asks)
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if asks.Flags().Lookup(f.Name) != nil {
			names = append(names, "--"+f.Name)
		}
	})
	return names
}

// wanted is what the flags ask for; again leaves all but --rebalance to what there is.
func (f *deployFlags) wanted(cmd *cobra.Command, name string, again bool) (*pb.DeploymentSpec, error) {
	if !again {
		return f.spec(name)
	}
	if others := slices.DeleteFunc(given(cmd, new(deployFlags)), func(flag string) bool { return flag == "--rebalance" }); len(others) > 0 {
		return nil, usage(fmt.Errorf("--again places %s as it was asked for: leave %s out, or leave --again out and give all", name, strings.Join(others, " and ")))
	}
	if err := chosen("rebalance", f.rebalance); f.rebalance != "" && err != nil {
		return nil, usage(err)
	}
	return &pb.DeploymentSpec{Name: name, Rebalance: strings.ToLower(f.rebalance)}, nil
}

// former is what a deployment was asked for, with what is asked for anew.
func former(ctx context.Context, o *operator, anew *pb.DeploymentSpec) (*pb.DeploymentSpec, error) {
	all, err := ask(ctx, o, "", o.Control.Status, &pb.StatusRequest{Name: anew.Name})
	if err != nil {
		return nil, err
	}
	if len(all.Deployments) != 1 {
		return nil, notFound(fmt.Errorf("no deployment %q here; `distorch deployments` lists them", anew.Name))
	}
	spec := proto.CloneOf(all.Deployments[0].GetSpec())
	spec.Rebalance = cmp.Or(anew.Rebalance, spec.Rebalance)
	current := func(id string) string { return cmp.Or(all.Deployments[0].GetReplacements()[id], id) }
	spec.Model, spec.With = current(spec.Model), current(spec.With)
	for _, l := range spec.Loras {
		l.Id = current(l.Id)
	}
	return spec, nil
}

// deploy asks for the plan first, so that what cannot fit is not written.
// The second spec is that of a pair's other model, or nil.
func deploy(ctx context.Context, o *operator, req *pb.DeployRequest) (first, second *pb.DeploymentSpec, err error) {
	notes, besides := o.notes, &bytes.Buffer{}
	o.notes = besides // where nothing can be written that is the error, too
	planned, err := ask(ctx, o, "", o.Control.Plan, &pb.PlanRequest{Spec: req.Spec})
	o.notes = notes
	if err == nil {
		err = possible(planned, req.Spec)
	}
	if err != nil {
		if notes != nil {
			_, _ = besides.WriteTo(notes) // the terminal
		}
		return nil, nil, err
	}
	answer, err := ask(ctx, o, "", o.Control.Deploy, req)
	if err != nil {
		return nil, nil, err
	}
	return answer.Spec, answer.Second, nil
}

// awaitReady looks at a deployment until all of it is ready, it cannot be placed, or a node
// failed to load its stage.
func awaitReady(ctx context.Context, o *operator, spec *pb.DeploymentSpec, progress *output.Progress) (*pb.DeploymentStatus, error) {
	return await(ctx, o, spec, progress, func(d *pb.DeploymentStatus) bool { return d.Ready && len(d.Loading) == 0 })
}

// awaitUsable is awaitReady until the first pipeline is ready.
func awaitUsable(ctx context.Context, o *operator, spec *pb.DeploymentSpec, progress *output.Progress) (*pb.DeploymentStatus, error) {
	return await(ctx, o, spec, progress, (*pb.DeploymentStatus).GetReady)
}

func await(ctx context.Context, o *operator, spec *pb.DeploymentSpec, progress *output.Progress, enough func(*pb.DeploymentStatus) bool) (*pb.DeploymentStatus, error) {
	defer progress.Done()
	tick := time.NewTicker(pollEvery)
	defer tick.Stop()
	for {
		answer, err := ask(ctx, o, "", o.Control.Status, &pb.StatusRequest{Name: spec.Name, Load: true})
		if err != nil {
			return nil, err
		}
		d, done, err := judge(answer, spec)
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

// judge says whether the deployment is ready; the error is what keeps it from
// ever becoming so by itself.
func judge(answer *pb.StatusResponse, spec *pb.DeploymentSpec) (d *pb.DeploymentStatus, ready bool, err error) {
	if len(answer.Deployments) != 1 {
		return nil, false, notFound(fmt.Errorf("deployment %s was removed meanwhile", spec.Name))
	}
	d = answer.Deployments[0]
	p := d.GetPlan()
	switch {
	case d.GetSpec().GetId() != spec.Id:
		return d, false, fmt.Errorf("deployment %s was changed by someone else meanwhile; `distorch status %s` shows it", spec.Name, spec.Name)
	case p.GetGeneration() < spec.Generation || p.GetDeploymentId() != spec.Id: // LoRAs of clients add generations
		return d, false, nil
	case p.GetInfeasible() != "":
		return d, false, infeasible(errors.New(p.Infeasible))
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
