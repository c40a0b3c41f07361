// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// coordinatorView is one of the cluster's coordinators.
type coordinatorView struct {
	Name      string   `json:"name"`
	ID        string   `json:"id"`
	Addresses []string `json:"addresses"`
	State     string   `json:"state"` // leads, ready or missing
	Votes     bool     `json:"votes"` // its etcd member counts for the quorum
	Version   string   `json:"version"`
	Problem   string   `json:"problem,omitempty"` // it speaks another protocol than the one that answers
}

type coordinatorsView struct {
	Coordinators []coordinatorView `json:"coordinators"`
	MayFail      uint32            `json:"may_fail"` // without losing the quorum
}

func newCoordinatorView(s *pb.CoordinatorStatus) coordinatorView {
	r := s.GetRecord()
	v := coordinatorView{Name: r.GetName(), ID: r.GetId(), Addresses: r.GetAddresses(), State: nodeReady, Votes: s.GetVotes(), Version: r.GetVersion(), Problem: s.GetProblem()}
	switch {
	case !s.GetAnswers():
		v.State = nodeMissing
	case s.GetLeads():
		v.State = "leads"
	}
	return v
}

func newCoordinators(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "coordinators",
		Short: "List the cluster's coordinators",
		Long: `Lists the coordinators with their address, state and vote, and says how many may fail.
Each has a full copy of the cluster's state, and one is the leader. The state can
change only while a majority (quorum) of the voting coordinators is running, so three
tolerate the failure of one. "distorch token create --for-coordinator" creates the
token for another one.`,
		Example: `# List the coordinators.
distorch coordinators

# Print them for a script.
distorch coordinators -o json`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, _ []string) error {
		answer, err := cmdutil.Call(cmd.Context(), o, "list coordinators", o.Coordinators.ListCoordinators, &pb.ListCoordinatorsRequest{})
		if err != nil {
			return err
		}
		v := coordinatorsView{Coordinators: []coordinatorView{}, MayFail: answer.MayFail}
		var rows [][]string
		for _, s := range answer.Coordinators {
			one := newCoordinatorView(s)
			v.Coordinators = append(v.Coordinators, one)
			votes := "no"
			switch {
			case one.Votes:
				votes = "yes"
			case s.GetRecord().GetMember() == 0:
				votes = "" // the cluster uses an external etcd
			}
			rows = append(rows, []string{uniqueName(one, answer.Coordinators), strings.Join(one.Addresses, ", "), one.State, votes, one.Version})
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, v)
		}
		if err := output.WriteTable(env.Stdout, []string{"COORDINATOR", "ADDRESS", "STATE", "VOTES", "VERSION"}, rows); err != nil {
			return err
		}
		p := &cmdutil.Printer{W: env.Stdout}
		for _, c := range v.Coordinators {
			if c.Problem != "" {
				p.Line("%s", c.Problem)
			}
		}
		p.Line("%s", quorumSummary(v))
		return p.Err
	})
	cmd.AddCommand(newCoordinatorsRemove(env))
	return cmd
}

// uniqueName returns a coordinator's name. It appends the id prefix if another coordinator has the
// same name, as cloned machines do.
func uniqueName(v coordinatorView, all []*pb.CoordinatorStatus) string {
	for _, s := range all {
		if r := s.GetRecord(); r.GetName() == v.Name && r.GetId() != v.ID {
			return fmt.Sprintf("%s (%.*s)", v.Name, coordinator.ShortID, v.ID)
		}
	}
	return v.Name
}

// quorumSummary describes how many coordinators may fail before the quorum is lost.
func quorumSummary(v coordinatorsView) string {
	votes, missing, lost := 0, 0, 0
	for _, c := range v.Coordinators {
		if c.Votes {
			votes++
		}
		if c.State == nodeMissing {
			missing++
			if c.Votes {
				lost++
			}
		}
	}
	switch {
	case 2*lost >= votes && lost > 0:
		return "no quorum: nothing can be changed until a missing coordinator is back. If they are gone permanently, stop this one,\n" +
			"then run `distorch backup FILE` and `distorch restore FILE` on its machine to make it the only coordinator"
	case v.MayFail == 1:
		return "the cluster tolerates the loss of one coordinator"
	case v.MayFail > 1:
		return fmt.Sprintf("the cluster tolerates the loss of %d coordinators", v.MayFail)
	case missing > 0:
		return "another loss would break the quorum: start the missing coordinator, or remove it with `distorch coordinators remove` and join another"
	case votes < 2:
		return "if the voting coordinator is lost, nothing can be changed until it is back; three coordinators tolerate the loss of one"
	}
	return "if either coordinator is lost, nothing can be changed until it is back; add a third to tolerate the loss of one"
}

func newCoordinatorsRemove(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a coordinator permanently",
		Long: `Removes a coordinator, so that another can take its place. NAME is its machine's name,
its address or its id. If it is still running, it exits. Its data directory holds the
cluster's keys, so wipe it.`,
		Example: `# Remove a coordinator whose machine is gone.
distorch coordinators remove attic

# Name it by its address instead.
distorch coordinators remove 192.168.1.11:7801`,
		Args: cmdutil.Args(1, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		if _, err := cmdutil.Call(cmd.Context(), o, "remove coordinator", o.Coordinators.RemoveCoordinator, &pb.RemoveCoordinatorRequest{Name: args[0]}); err != nil {
			return err
		}
		_, err := fmt.Fprintf(env.Stdout, "coordinator %s removed; `distorch token create --for-coordinator` makes a token for another one\n", output.Clean(args[0]))
		return err
	})
	return cmd
}
