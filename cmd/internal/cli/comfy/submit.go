// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/batchfiles"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/backoff"
)

// submitOptions are the flags of `comfy submit`.
type submitOptions struct {
	seeds, out, inputs, name, key string
	vary                          []string
	isDetached                    bool
	format                        *output.Format
}

// submitView is the result of `comfy submit`.
type submitView struct {
	batch.Status
	Out        string `json:"out,omitempty"`
	Downloaded int    `json:"downloaded"` // files, by this run of the command
	Missing    int    `json:"missing"`    // results whose files are missing or damaged
	// Warnings describe results that are probably not the intended ones.
	Warnings []string `json:"warnings,omitempty"`
}

func newComfySubmit(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "submit WORKFLOW.json",
		Short: "Run a workflow with many seeds or values, and download the results",
		Long: `Sends a batch: one prompt for each combination of the seeds and the varied values.
The workflow is a PNG that ComfyUI saved, a file from File > Export (API), or a body
of POST /prompt. Files that it names are uploaded if they are in its folder.

The command shows the progress and downloads each result into --out, with a table
of parameters (results.csv) and a contact sheet (index.html). It waits through a
restart of the coordinator. Ctrl-C leaves the batch running. Repeating the command
continues the download and adds no prompts. The exit code is 1 if a prompt failed
or was cancelled.`,
		Example: `# Run 500 seeds.
distorch comfy submit flux.json --seeds 1..500 --out seeds

# Run each line of a file with four seeds.
distorch comfy submit sd.json --seeds 1..4 --vary 6.text=@lines.txt --out grid

# Run each image of a folder.
distorch comfy submit upscale.png --vary LoadImage.image=@photos --out large

# Compare three guidance scales. KSampler is the title of a node.
distorch comfy submit flux.json --vary KSampler.cfg=3,4.5,6 --out cfg`,
		Args: cmdutil.Args(1, "WORKFLOW.json"),
	}
	cmdutil.AddFarmFlags(cmd)
	o := submitOptions{format: cmdutil.AddOutputFlag(cmd)}
	flags := cmd.Flags()
	flags.StringVar(&o.seeds, "seeds", "", "`list` of seeds for all seed inputs, as in 1..500 or 7,42 (default: the workflow's own)")
	flags.StringArrayVar(&o.vary, "vary", nil, "`NODE.INPUT=VALUES` to vary, where NODE is an id or a title, and VALUES is a,b,c, or @FILE with one value on each line, or @FOLDER or @PATTERN of input files; repeatable")
	flags.StringVar(&o.out, "out", "", "`folder` for the results")
	flags.StringVar(&o.inputs, "inputs", "", "`folder` with the input images (default: the workflow's folder)")
	flags.StringVar(&o.name, "name", "", "`name` of the batch (default: the workflow's file name)")
	flags.StringVar(&o.key, "key", "", "idempotency `key`; a new key runs the same batch again (default: derived from the content)")
	flags.BoolVar(&o.isDetached, "detach", false, "return as soon as the batch is accepted")
	cmd.RunE = func(cmd *cobra.Command, args []string) error { return o.run(env, cmd, args[0]) }
	return cmd
}

func (o submitOptions) run(env *cmdutil.Env, cmd *cobra.Command, workflowPath string) error {
	if o.out == "" && !o.isDetached {
		return cmdutil.UsageError(errors.New("name a folder for the results with --out, or use --detach to download them later"))
	}
	progress := output.NewProgress(env.Stderr)
	draft, err := o.draft(workflowPath, progress)
	if err != nil {
		return cmdutil.UsageError(err)
	}
	farm, err := env.ConnectFarm(cmd)
	if err != nil {
		return err
	}
	defer farm.Close()
	ctx, d := cmd.Context(), &download{farm: farm, progress: progress}
	if err := draft.uploadInputs(ctx, farm, progress); err != nil {
		return err
	}
	if o.out != "" {
		if d.folder, err = batchfiles.OpenFolder(o.out, draft.digest(), draft.total); err != nil {
			return cmdutil.UsageError(err)
		}
	}
	if err := d.submit(ctx, draft, !o.isDetached); err != nil {
		return err
	}
	if o.isDetached {
		line := describeBatch(d.status) + "; to download the results, repeat the command with --out and without --detach"
		return env.PrintLine(*o.format, submitView{Status: d.status}, line)
	}
	progress.Line("%s", output.Clean(describeBatch(d.status)))
	err = d.follow(ctx)
	progress.Done()
	if ctx.Err() != nil {
		progress.Line("batch %s stays on the cluster. Repeat this command to continue the download, or run `distorch comfy batches cancel %[1]s`.", output.Clean(d.status.ID))
		err = context.Cause(ctx)
	}
	if err != nil && len(d.rows) < d.status.Ended() && d.folder.Has(batchfiles.TableName) {
		return err // The table of an earlier run may have more rows.
	}
	if errReport := d.folder.WriteReport(batchfiles.Report{Batch: d.status, Rows: d.sortedRows(), Labels: draft.labels}); err != nil || errReport != nil {
		return errors.Join(err, errReport)
	}
	return o.report(env, d)
}

// submit sends the batch. With mayWait, it repeats that while no worker can check the batch.
func (d *download) submit(ctx context.Context, draft *batchDraft, mayWait bool) error {
	for {
		err := d.farm.JSON(ctx, http.MethodPost, batchesPath, draft.request, &d.status)
		if refused, ok := errors.AsType[*cmdutil.FarmError](err); !ok || refused.Code != batch.CodeNoWorker || !mayWait {
			return err
		}
		d.notify("waiting for a worker: " + cmdutil.OneLine(err))
		if !backoff.Sleep(ctx, pollInterval) {
			return context.Cause(ctx)
		}
	}
}

// report prints the result of a batch that has ended. It returns an error unless every result was saved.
func (o submitOptions) report(env *cmdutil.Env, d *download) error {
	s := d.status
	line := fmt.Sprintf("%s; %s downloaded to %s, with %s and %s", describeBatch(s), cmdutil.Pluralize(d.downloaded, "file"), o.out, batchfiles.TableName, batchfiles.SheetName)
	warnings := findWarnings(d.folder, d.sortedRows())
	if err := env.PrintLine(*o.format, submitView{s, o.out, d.downloaded, d.missing, warnings}, line); err != nil {
		return err
	}
	for _, warning := range warnings {
		d.progress.Line("warning: %s", warning)
	}
	switch {
	case s.Done < s.Total:
		return fmt.Errorf("%d of %d prompts failed or were cancelled; to run them again, use `distorch comfy batches retry %s` and repeat this command", s.Total-s.Done, s.Total, output.Clean(s.ID))
	case d.missing > 0:
		return fmt.Errorf("the files of %s are damaged or no longer stored, and %s has the reasons; if repeating this command does not help, run the batch again with a new --key and another --out", cmdutil.Pluralize(d.missing, "prompt"), batchfiles.TableName)
	}
	return nil
}

// findWarnings describes the prompts that succeeded without a file, and seeds that changed nothing.
func findWarnings(folder *batchfiles.Folder, rows []batchfiles.Row) (warnings []string) {
	empty := 0
	for _, row := range rows {
		if row.Outcome == batch.Done && row.Error == "" && len(row.Files) == 0 {
			empty++
		}
	}
	if empty > 0 {
		warnings = append(warnings, fmt.Sprintf("%s saved no file; to get images, use a node such as Save Image, because a batch does not keep images that are only sent over the WebSocket", cmdutil.Pluralize(empty, "prompt")))
	}
	if pairs := folder.FindIdentical(rows); len(pairs) > 0 {
		warnings = append(warnings, fmt.Sprintf("different seeds gave identical results: %s repeated an earlier one, such as prompts %d and %d; check that a seed affects the saved output",
			cmdutil.Pluralize(len(pairs), "prompt"), pairs[0][0]+1, pairs[0][1]+1))
	}
	return warnings
}
