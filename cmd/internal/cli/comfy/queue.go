// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/coordinator/farm/queueview"
)

// maxQueueRows is how many waiting prompts the table lists.
const maxQueueRows = 20

func newComfyQueue(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "queue",
		Short: "Show the queue of prompts with their expected ends",
		Long: `Shows what each worker runs and the first waiting prompts. Each prompt has an
expected end with its likely range, and a waiting prompt has the reason why it waits.
The forecast comes from the times that the coordinator has measured on each worker.`,
		Example: `# Show the queue.
distorch comfy queue

# Start no further prompts.
distorch comfy queue pause`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddFarmFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		var q queueview.Queue
		if err := callQueue(env, cmd, http.MethodGet, "/v1/queue", &q); err != nil {
			return err
		}
		return env.Print(*format, q, func(w io.Writer) error { return printQueue(w, q) })
	}
	cmd.AddCommand(newQueueCancel(env), newQueueSwitch(env, &cobra.Command{
		Use:   "pause",
		Short: "Stop starting prompts",
		Long: `Pauses the queue. Running prompts finish, and new prompts are still accepted. The
queue stays paused when the coordinator restarts.`,
		Example: `# Let the workers become idle before an update.
distorch comfy queue pause`,
	}), newQueueSwitch(env, &cobra.Command{
		Use:   "resume",
		Short: "Start prompts again after a pause",
		Long:  `Resumes a paused queue. Batches that were paused individually stay paused.`,
		Example: `# Continue with the waiting prompts.
distorch comfy queue resume`,
	}))
	return cmd
}

// newQueueSwitch completes the command pause or resume.
func newQueueSwitch(env *cmdutil.Env, cmd *cobra.Command) *cobra.Command {
	cmd.Args = cmdutil.Args(0)
	cmdutil.AddFarmFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		var summary queueview.Summary
		if err := callQueue(env, cmd, http.MethodPost, "/v1/queue/"+cmd.Name(), &summary); err != nil {
			return err
		}
		return env.PrintLine(*format, summary, summary.Headline)
	}
	return cmd
}

func newQueueCancel(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cancel PROMPT",
		Short: "Cancel a waiting or running prompt",
		Long:  `Removes a waiting prompt from the queue, or interrupts a running one.`,
		Example: `# Cancel a prompt that "distorch comfy queue" lists.
distorch comfy queue cancel 0b5e4f1c-7a52-4c0e-9d43-6f1f0c2d8a11`,
		Args: cmdutil.Args(1, "PROMPT"),
	}
	cmdutil.AddFarmFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		var p queueview.Prompt
		if err := callQueue(env, cmd, http.MethodPost, "/v1/prompts/"+url.PathEscape(args[0])+"/cancel", &p); err != nil {
			return err
		}
		if p.State == queueview.Running {
			return env.PrintLine(*format, p, fmt.Sprintf("prompt %s: interrupting it on %s", p.ID, p.Worker))
		}
		return env.PrintLine(*format, p, fmt.Sprintf("prompt %s: %s", p.ID, p.State))
	}
	return cmd
}

func callQueue(env *cmdutil.Env, cmd *cobra.Command, method, path string, answer any) error {
	farm, err := env.ConnectFarm(cmd)
	if err != nil {
		return err
	}
	defer farm.Close()
	return farm.JSON(cmd.Context(), method, path, nil, answer)
}

func printQueue(w io.Writer, q queueview.Queue) error {
	p := &cmdutil.Printer{W: w}
	p.Line("%s", q.Summary.Headline)
	for _, t := range q.Summary.Troubles {
		p.Line("%s: %s %s", t.Level, t.What, t.Fix)
		if t.Command != "" {
			p.Line("  %s", t.Command)
		}
	}
	if len(q.Workers) > 0 {
		p.Line("")
		p.Table([]string{"WORKER", "STATE", "PROMPT", "CLIENT", "STEP", "ENDS IN"}, cmdutil.Map(q.Workers, func(v queueview.Worker) []string { return queueWorkerRow(v, q.Time) }))
	}
	if next := q.Next[:min(len(q.Next), maxQueueRows)]; len(next) > 0 {
		p.Line("")
		p.Table([]string{"POSITION", "PROMPT", "CLIENT", "BATCH", "ENDS IN", "REASON"}, cmdutil.Map(next, func(v queueview.Prompt) []string {
			position := "-" // of a prompt that is set aside
			if v.Position > 0 {
				position = strconv.Itoa(v.Position)
			}
			return []string{position, v.ID, v.Client, cmp.Or(v.Batch, "-"), formatExpected(v.Expected, q.Time), v.Why}
		}))
		if more := q.Summary.Waiting - len(next); more > 0 {
			p.Line("and %d more", more)
		}
	}
	if len(q.Summary.Shares) > 1 {
		p.Line("")
		p.Table([]string{"CLIENT", "WEIGHT", "RUNNING", "WAITING", "ENDS IN"}, cmdutil.Map(q.Summary.Shares, func(v queueview.Share) []string {
			return []string{v.Client, fmt.Sprint(v.Weight), strconv.Itoa(v.Running), strconv.Itoa(v.Waiting), formatExpected(v.Expected, q.Time)}
		}))
	}
	return p.Err
}

func queueWorkerRow(w queueview.Worker, now time.Time) []string {
	if w.Prompt == nil {
		return []string{w.Name, w.State, "-", "-", "-", "-"}
	}
	step := "-"
	if w.Prompt.Steps > 0 {
		step = fmt.Sprintf("%d/%d", w.Prompt.Step, w.Prompt.Steps)
	}
	return []string{w.Name, w.State, w.Prompt.ID, w.Prompt.Client, step, formatExpected(w.Prompt.Expected, now)}
}

// formatExpected returns the time until an expected end, with its range. now is the dispatcher's
// time, so this machine's clock does not matter.
func formatExpected(e *queueview.Expected, now time.Time) string {
	if e == nil {
		return "-"
	}
	until := func(t time.Time) string { return max(t.Sub(now).Round(time.Second), time.Second).String() }
	if until(e.Earliest) == until(e.Latest) {
		return until(e.End)
	}
	return fmt.Sprintf("%s (%s to %s)", until(e.End), until(e.Earliest), until(e.Latest))
}
