// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// applyRetryDelay is how long `distorch apply` waits before it tries again what could not be
// done yet.
const applyRetryDelay = 2 * time.Second

// appliedView is what became of one deployment.
type appliedView struct {
	Name       string `json:"name"`
	Change     string `json:"change"` // made, changed, unchanged, removed
	Generation uint64 `json:"generation,omitempty"`
}

// applier is one run of `distorch apply`.
type applier struct {
	env     *cmdutil.Env
	cmd     *cobra.Command
	owner   string
	names   []string             // of all that the file has
	pending []*pb.DeploymentSpec // still to be done
	done    []*pb.DeploymentSpec // as the coordinator has them
	views   []appliedView
	said    map[string]string // why something waits, by name
}

func newApply(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "apply -f FILE",
		Short: "Create or update deployments from a file",
		Long: `Creates and updates deployments to match FILE, which is YAML or JSON:

  deployments:
    flux:
      model: flux1-dev
      workload: 1024x1024
      lora: [watercolour:0.8]

The keys of a deployment are the flags of "distorch deploy". A repeatable flag takes
a list. A deployment that already matches is left alone. If any line of the file is
invalid, nothing changes.

With --owner, a deployment is removed if an earlier apply with the same owner
created it and the file no longer has it. All other deployments stay.`,
		Example: `# Apply a file, and wait until its deployments are ready.
distorch apply -f deployments.yaml --wait

# Also remove deployments that left the file, and retry for 10 minutes.
distorch apply -f deployments.yaml --owner studio --within 10m`,
		Args: cmdutil.Args(0),
	}
	file := cmd.Flags().StringP("file", "f", "", "YAML or JSON `file` with the deployments; - reads standard input")
	owner := cmd.Flags().String("owner", "", "`name` for this set of deployments; those that leave the file are then removed")
	within := cmd.Flags().Duration("within", 0, "keep retrying for this long while a coordinator, a model or free memory is missing")
	wait := cmd.Flags().Bool("wait", false, "wait until all deployments are ready")
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *file == "" {
			return cmdutil.UsageError(errors.New("name the file with -f FILE"))
		}
		specs, err := readDeployments(env, *file)
		if err != nil {
			return err
		}
		r := &applier{env: env, cmd: cmd, owner: *owner, pending: specs, said: map[string]string{}}
		for _, s := range specs {
			r.names = append(r.names, s.Name)
		}
		err = r.run(cmd.Context(), *within)
		if err == nil && *wait {
			err = r.await()
		}
		return errors.Join(r.write(*format), err)
	}
	return cmd
}

// run retries until all deployments are applied, an error is permanent, or the time is up.
func (r *applier) run(ctx context.Context, within time.Duration) error {
	end := time.Now().Add(within)
	for {
		err := r.try()
		if err == nil || !isTransient(err) || time.Until(end) < applyRetryDelay {
			return err
		}
		if !backoff.Sleep(ctx, applyRetryDelay) {
			return context.Cause(ctx)
		}
	}
}

// isTransient reports whether an error may go away by itself, when a coordinator starts,
// a model file appears or a node joins.
func isTransient(err error) bool {
	return slices.Contains([]int{cmdutil.ExitNotFound, cmdutil.ExitInfeasible, cmdutil.ExitUnreachable}, cmdutil.ExitCode(err))
}

// try does what can be done now.
func (r *applier) try() error {
	o, err := r.env.Connect(r.cmd)
	if err != nil {
		r.reportWaiting("", err)
		return err
	}
	defer o.Disconnect()
	all, err := cmdutil.Call(r.cmd.Context(), o, "", o.Control.Status, &pb.StatusRequest{})
	if err != nil {
		r.reportWaiting("", err)
		return err
	}
	before := map[string]*pb.DeploymentSpec{}
	for _, d := range all.Deployments {
		before[d.GetSpec().GetName()] = d.GetSpec()
	}
	if err := r.remove(o, all.Deployments); err != nil { // first, because new deployments may need the memory
		return err
	}
	failed := map[bool][]error{} // by whether the error is transient
	for _, spec := range slices.Clone(r.pending) {
		made, err := r.deploy(o, spec)
		if err != nil {
			r.reportWaiting(spec.Name, err)
			failed[isTransient(err)] = append(failed[isTransient(err)], cmdutil.WithExitCode(cmdutil.ExitCode(err), fmt.Errorf("deployment %s: %w", spec.Name, err)))
			continue
		}
		r.pending = slices.DeleteFunc(r.pending, func(s *pb.DeploymentSpec) bool { return s == spec })
		r.done = append(r.done, made)
		r.views = append(r.views, appliedView{made.Name, changeOf(before[made.Name], made), made.Generation})
	}
	// Permanent errors come first, because the first error sets the exit code.
	return errors.Join(append(failed[false], failed[true]...)...)
}

func changeOf(before, after *pb.DeploymentSpec) string {
	switch {
	case before == nil:
		return "made"
	case before.GetId() == after.GetId() && before.GetGeneration() == after.GetGeneration():
		return "unchanged"
	}
	return "changed"
}

// remove undeploys this owner's deployments that the file no longer has.
func (r *applier) remove(o *cmdutil.Client, all []*pb.DeploymentStatus) error {
	for _, d := range all {
		s := d.GetSpec()
		if r.owner == "" || s.GetOwner() != r.owner || s.GetFirst() != "" || slices.Contains(r.names, s.GetName()) {
			continue
		}
		_, err := cmdutil.Call(r.cmd.Context(), o, "", o.Control.Undeploy, &pb.UndeployRequest{Name: s.GetName()})
		if err != nil && cmdutil.ExitCode(err) != cmdutil.ExitNotFound {
			return fmt.Errorf("remove deployment %s: %w", s.GetName(), err)
		}
		r.views = append(r.views, appliedView{Name: s.GetName(), Change: "removed"})
	}
	return nil
}

func (r *applier) deploy(o *cmdutil.Client, want *pb.DeploymentSpec) (*pb.DeploymentSpec, error) {
	spec := proto.CloneOf(want)
	spec.Owner = r.owner
	if err := deployspec.ResolveModels(r.cmd, o, spec); err != nil {
		return nil, err
	}
	made, _, err := Submit(r.cmd.Context(), o, &pb.DeployRequest{Spec: spec, IfChanged: true})
	return made, err
}

// reportWaiting prints once why a deployment is waiting.
func (r *applier) reportWaiting(name string, err error) {
	if r.said[name] == err.Error() || !isTransient(err) {
		return
	}
	r.said[name] = err.Error()
	fmt.Fprintf(r.env.Stderr, "distorch: %s: waiting: %s\n", cmp.Or(name, "coordinator"), output.Clean(err.Error()))
}

func (r *applier) await() error {
	for _, spec := range r.done {
		o, err := r.env.Connect(r.cmd)
		if err != nil {
			return err
		}
		_, err = WaitReady(r.cmd.Context(), o, spec, output.NewProgress(r.env.Stderr))
		o.Disconnect()
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *applier) write(format output.Format) error {
	if format != output.Table {
		return output.Write(r.env.Stdout, format, append([]appliedView{}, r.views...))
	}
	p := &cmdutil.Printer{W: r.env.Stdout}
	if len(r.names) == 0 && len(r.views) == 0 {
		p.Line("the file has no deployments")
	}
	for _, v := range r.views {
		if v.Generation > 0 {
			p.Line("deployment %s %s, generation %d", v.Name, v.Change, v.Generation)
		} else {
			p.Line("deployment %s %s", v.Name, v.Change)
		}
	}
	return p.Err
}
