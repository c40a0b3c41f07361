// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// cordonView is the result of cordon, uncordon and drain.
type cordonView struct {
	nodename.On
	Cordoned bool          `json:"cordoned"`
	Staying  []stayingView `json:"staying"` // deployments that still have something there
	Moved    []movedView   `json:"moved,omitempty"`
}

type stayingView struct {
	Deployment string `json:"deployment"`
	Reason     string `json:"reason,omitempty"` // why it fits nowhere else
}

type movedView struct {
	Deployment string        `json:"deployment"`
	Nodes      []string      `json:"nodes"`     // where it runs instead
	PlacedOn   []nodename.On `json:"placed_on"` // the same, with their ids
}

func newMovedView(deployment string, p *pb.Plan) movedView {
	nodes := view.Nodes(p)
	return movedView{deployment, nodename.Names(nodes), nodes}
}

func newCordonView(r *pb.CordonResponse, cordoned bool) cordonView {
	staying := cmdutil.Map(r.GetStaying(), func(s *pb.Staying) stayingView { return stayingView{s.GetDeployment(), s.GetReason()} })
	return cordonView{On: nodename.Of(r.GetNode(), r.GetNodeId()), Cordoned: cordoned, Staying: staying}
}

func newCordon(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cordon NODE",
		Short: "Stop placing new work on a node",
		Long: `Marks NODE as cordoned, so that no new work is placed on it. Its current deployments
keep running, and "distorch drain" moves them. The mark survives restarts of the node,
until "distorch uncordon".`,
		Example: `# Keep new deployments off a PC.
distorch cordon den

# List the deployments that still run there as JSON.
distorch cordon den -o json`,
		Args: cmdutil.Args(1, "NODE"),
	}
	return withCordonRequest(env, cmd, &pb.CordonRequest{}, func(v cordonView) string {
		text := fmt.Sprintf("node %s is cordoned: it gets no new work until `distorch uncordon %s`", v.Node, v.Node)
		if len(v.Staying) > 0 {
			text += fmt.Sprintf("; %s there; use `distorch drain %s` to empty the node", listRunning(v.deployments()), v.Node)
		}
		return text
	})
}

func newUncordon(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "uncordon NODE",
		Short: "Use a cordoned or drained node again",
		Long: `Lets work be placed on NODE again after "distorch cordon" or "distorch drain".
Deployments that a drain moved away return to it, unless they were deployed with
--rebalance never.`,
		Example: `# Use a PC again.
distorch uncordon den

# Print the result for a script.
distorch uncordon den -o json`,
		Args: cmdutil.Args(1, "NODE"),
	}
	return withCordonRequest(env, cmd, &pb.CordonRequest{Lift: true}, func(v cordonView) string { return fmt.Sprintf("node %s accepts work again", v.Node) })
}

// withCordonRequest makes cmd send req and print the result as say formats it.
func withCordonRequest(env *cmdutil.Env, cmd *cobra.Command, req *pb.CordonRequest, say func(cordonView) string) *cobra.Command {
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		req.Node = args[0]
		res, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Cordon, req)
		if err != nil {
			return err
		}
		v := newCordonView(res, !req.GetLift())
		return env.PrintLine(*format, v, say(v))
	})
	return cmd
}

func (v cordonView) deployments() []string {
	return cmdutil.Map(v.Staying, func(s stayingView) string { return s.Deployment })
}

// listRunning returns "d is running" or "d and e are running".
func listRunning(names []string) string {
	if len(names) == 1 {
		return names[0] + " is running"
	}
	return strings.Join(names[:len(names)-1], ", ") + " and " + names[len(names)-1] + " are running"
}

func newDrain(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move all work off a node before switching it off",
		Long: `Cordons NODE, moves its deployments to other nodes, and waits until they run there. If
the other nodes have spare memory, running images continue during the move. On full
GPUs they pause while the new plan loads.

A deployment that fits nowhere else, or whose new plan fails to load, keeps running on
NODE. The command then prints the reason and exits with code 4. That deployment moves
by itself as soon as it can.

The drain survives restarts of the node, until "distorch uncordon NODE". For agents
that joined as Kubernetes pods, "kubectl drain" and "kubectl cordon" drain the node
too.`,
		Example: `# Empty a PC before you switch it off.
distorch drain den

# Use it again afterwards.
distorch uncordon den`,
		Args: cmdutil.Args(1, "NODE"),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		d := &drainer{Env: env, o: o, node: args[0], quiet: *format != output.Table}
		v, err := d.run(cmd.Context())
		if cmdutil.IsInterrupt(err) {
			fmt.Fprintf(env.Stderr, "distorch: node %s is still being drained; `distorch uncordon %s` cancels the drain\n", args[0], args[0])
		}
		if err != nil {
			return err
		}
		if *format != output.Table {
			err = output.Write(env.Stdout, *format, v)
		} else if len(v.Staying) == 0 {
			_, err = fmt.Fprintf(env.Stdout, "node %s is drained: nothing runs there, and it gets no work until `distorch uncordon %s`\n", v.Node, v.Node)
		}
		if err != nil || len(v.Staying) == 0 {
			return err
		}
		why := cmdutil.Map(v.Staying, func(s stayingView) string { return s.Reason })
		return cmdutil.InfeasibleError(fmt.Errorf("node %s still runs %s: %s", v.Node, strings.Join(v.deployments(), ", "), strings.Join(why, "; ")))
	})
	return cmd
}

// drainer waits until the deployments of a drained node run elsewhere.
type drainer struct {
	*cmdutil.Env
	o     *cmdutil.Client
	node  string
	quiet bool // print no progress

	leaving []string // deployments that were there and do not run elsewhere yet
	moved   []movedView
}

func (d *drainer) run(ctx context.Context) (cordonView, error) {
	req := &pb.CordonRequest{Node: d.node, Drain: true}
	tick := time.NewTicker(cmdutil.PollInterval)
	defer tick.Stop()
	for {
		res, err := cmdutil.Call(ctx, d.o, "", d.o.Control.Cordon, req)
		if err != nil {
			return cordonView{}, err
		}
		v := newCordonView(res, true)
		for _, s := range v.Staying {
			if !slices.Contains(d.leaving, s.Deployment) {
				d.leaving = append(d.leaving, s.Deployment)
			}
		}
		if err := d.updateMoved(ctx, v); err != nil {
			return v, err
		}
		v.Moved = d.moved
		if waits := func(s stayingView) bool { return s.Reason == "" }; !slices.ContainsFunc(v.Staying, waits) && len(d.leaving) == len(v.Staying) {
			return v, nil
		}
		req = &pb.CordonRequest{Node: d.node, Look: true}
		select {
		case <-ctx.Done():
			return v, context.Cause(ctx)
		case <-tick.C:
		}
	}
}

// updateMoved records the deployments that now run on other nodes.
func (d *drainer) updateMoved(ctx context.Context, v cordonView) error {
	there := v.deployments()
	for _, name := range slices.Clone(d.leaving) {
		if slices.Contains(there, name) {
			continue
		}
		res, err := cmdutil.Call(ctx, d.o, "", d.o.Control.Status, &pb.StatusRequest{Name: name})
		gone := cmdutil.ExitCode(err) == cmdutil.ExitNotFound
		if err != nil && !gone {
			return err
		}
		// An idle cache entry is unloaded, not moved.
		gone = gone || len(res.Deployments) == 1 && view.CacheState(res.Deployments[0]) == view.Evicted
		if !gone && len(res.Deployments) == 1 {
			if why := res.Deployments[0].GetPlan().GetInfeasible(); why != "" {
				return cmdutil.InfeasibleError(fmt.Errorf("%s left node %s but fits nowhere else: %s", name, d.node, why))
			}
		}
		if !gone && (len(res.Deployments) != 1 || !res.Deployments[0].GetReady()) {
			continue
		}
		if !gone && slices.Contains(nodename.Names(view.Nodes(res.Deployments[0].GetPlan())), v.Node) {
			continue // the drain failed, and the next answer gives the reason
		}
		d.leaving = slices.DeleteFunc(d.leaving, func(n string) bool { return n == name })
		if gone {
			continue
		}
		m := newMovedView(name, res.Deployments[0].GetPlan())
		d.moved = append(d.moved, m)
		if !d.quiet {
			if _, err := fmt.Fprintln(d.Stdout, output.Clean(fmt.Sprintf("%s runs on %s", name, strings.Join(m.Nodes, ", ")))); err != nil {
				return err
			}
		}
	}
	return nil
}
