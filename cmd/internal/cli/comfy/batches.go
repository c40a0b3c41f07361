// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/coordinator/farm/batch"
)

const batchesPath = "/v1/batches"

func batchPath(id string) string { return batchesPath + "/" + url.PathEscape(id) }

func newComfyBatches(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "batches",
		Short: "List batches, or pause, resume, cancel, retry or delete one",
		Long: `Lists the batches that "comfy submit" has sent, with their progress and expected
end. The newest is first. With a connection line, you see and change only the batches
of its client, unless its token has the scope operate.`,
		Example: `# List the batches.
distorch comfy batches

# Pause one.
distorch comfy batches pause 3fa2c1d90b7e`,
		Args: cobra.ArbitraryArgs,
	}
	cmdutil.AddFarmFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			return cmdutil.UnknownCommand(cmd, args[0])
		}
		var list batch.List
		if err := callFarm(env, cmd, http.MethodGet, batchesPath, &list); err != nil {
			return err
		}
		return env.Print(*format, list, func(w io.Writer) error { return writeBatches(w, list.Batches) })
	}
	cmd.AddCommand(
		newBatchAction(env, "pause", "Pause a batch", "Keeps the waiting prompts of a batch from starting. Running prompts finish."),
		newBatchAction(env, "resume", "Resume a paused batch", "Lets the waiting prompts of a paused batch start again."),
		newBatchAction(env, "cancel", "Cancel a batch", "Removes the waiting prompts of a batch and interrupts its running prompts. Finished\nresults stay available."),
		newBatchAction(env, "retry", "Run the failed and cancelled prompts of a batch again", "Queues the failed and cancelled prompts of a batch again. To download their results,\nrepeat the \"comfy submit\" command."),
		newBatchAction(env, "delete", "Delete a batch", "Cancels a batch and deletes its list of results. Downloaded files are not affected.\nSubmitting the same workflow afterwards starts a new batch."),
	)
	return cmd
}

func newBatchAction(env *cmdutil.Env, action, short, long string) *cobra.Command {
	cmd := &cobra.Command{
		Use: action + " ID", Short: short, Long: long, Args: cmdutil.Args(1, "ID"),
		Example: fmt.Sprintf(`# Use an id that "comfy batches" lists.
distorch comfy batches %[1]s 3fa2c1d90b7e

# Act as a client instead of the operator.
distorch comfy batches %[1]s 3fa2c1d90b7e --connection-file studio.txt`, action),
	}
	cmdutil.AddFarmFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		var status batch.Status
		if action == "delete" {
			if err := callFarm(env, cmd, http.MethodDelete, batchPath(args[0]), &status); err != nil {
				return err
			}
			return env.PrintLine(*format, cmdutil.Removed{Removed: status.ID}, "batch "+status.ID+" deleted")
		}
		if err := callFarm(env, cmd, http.MethodPost, batchPath(args[0])+"/"+action, &status); err != nil {
			return err
		}
		return env.PrintLine(*format, status, describeBatch(status))
	}
	return cmd
}

// callFarm sends one request without a body.
func callFarm(env *cmdutil.Env, cmd *cobra.Command, method, path string, out any) error {
	farm, err := env.ConnectFarm(cmd)
	if err != nil {
		return err
	}
	defer farm.Close()
	return farm.JSON(cmd.Context(), method, path, nil, out)
}

// describeBatch returns the state and the counts of a batch as one line.
func describeBatch(s batch.Status) string {
	line := fmt.Sprintf("batch %s is %s: %d of %d done", s.ID, s.State, s.Done, s.Total)
	if s.Failed > 0 {
		line += fmt.Sprintf(", %d failed", s.Failed)
	}
	if s.Cancelled > 0 {
		line += fmt.Sprintf(", %d cancelled", s.Cancelled)
	}
	return line
}

// formatClock returns a local time of day, with the date unless that is today.
func formatClock(t, now time.Time) string {
	if t = t.In(now.Location()); t.Format(time.DateOnly) == now.Format(time.DateOnly) {
		return t.Format("15:04")
	}
	return t.Format("2 Jan 15:04")
}

// formatExpectedEnd returns the remaining time and the time of day, or "" without a forecast.
func formatExpectedEnd(end, now time.Time) string {
	switch left := end.Sub(now); {
	case end.IsZero():
		return ""
	case left < 90*time.Second:
		return fmt.Sprintf("in %.0f s", max(left.Seconds(), 1))
	case left < 90*time.Minute:
		return fmt.Sprintf("in %.0f min (%s)", left.Minutes(), formatClock(end, now))
	default:
		return fmt.Sprintf("in %.1f h (%s)", left.Hours(), formatClock(end, now))
	}
}

func writeBatches(w io.Writer, batches []batch.Status) error {
	p, now := cmdutil.Printer{W: w}, time.Now()
	if len(batches) == 0 {
		p.Line("there is no batch; `distorch comfy submit WORKFLOW.json` sends one")
		return p.Err
	}
	p.Table([]string{"ID", "NAME", "CLIENT", "CREATED", "STATE", "DONE", "FAILED", "CANCELLED", "ENDS"}, cmdutil.Map(batches, func(s batch.Status) []string {
		return []string{
			s.ID, s.Name, s.Client, formatClock(s.Created, now), string(s.State), fmt.Sprintf("%d/%d", s.Done, s.Total),
			fmt.Sprint(s.Failed), fmt.Sprint(s.Cancelled), cmp.Or(s.Problem, formatExpectedEnd(s.ExpectedEnd, now)),
		}
	}))
	return p.Err
}
