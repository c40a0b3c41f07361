// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// connectTimeout limits how long `comfy add` waits for the coordinator to read a worker's node classes.
	connectTimeout      = 15 * time.Second
	connectPollInterval = 100 * time.Millisecond
)

// comfyWorkerView is a registered ComfyUI worker.
type comfyWorkerView struct {
	Name     string   `json:"name"`
	URL      string   `json:"url"`
	Added    string   `json:"added,omitempty"` // RFC 3339
	State    string   `json:"state"`           // idle, busy, unreachable, unknown
	Problem  string   `json:"problem,omitempty"`
	Version  string   `json:"version,omitempty"` // of ComfyUI
	Classes  uint32   `json:"classes"`
	Queued   uint32   `json:"queued"`  // prompts of others in its own queue
	Prompts  uint64   `json:"prompts"` // given to it since the coordinator started
	Lost     uint64   `json:"lost"`
	Replaces bool     `json:"replaces_loaders"` // models of the cluster run on the cluster
	Devices  []string `json:"devices"`
	// Differences are sentences that name how it differs from other workers in state, node inputs and files.
	Differences []string `json:"differences,omitempty"`
}

// comfyListView is what `comfy list` shows.
type comfyListView struct {
	Listen  string            `json:"listen"` // where ComfyUI's API is served; empty: nowhere
	Workers []comfyWorkerView `json:"workers"`
	// Blockages are sentences that say why prompts cannot advance, with the fix.
	Blockages []string `json:"blockages,omitempty"`
}

func newComfy(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "comfy",
		Short: "Add distorch to ComfyUI (comfy install), or manage the queue",
		Long: `To use the cluster from your own ComfyUI, you only need "comfy install".

A coordinator that runs with --comfy-listen serves the ComfyUI remote worker endpoint.
That is ComfyUI's own API with one queue, which sends each prompt to a registered
ComfyUI, called a worker. The other commands register workers, submit batches of
prompts, and show or pause the queue.`,
		Example: `# Install the node pack.
distorch comfy install ~/ComfyUI

# Register a worker for the ComfyUI remote worker endpoint.
distorch comfy add http://192.168.1.20:8188

# Run a workflow with 100 seeds on the workers.
distorch comfy submit workflow.json --seeds 1..100 --out images`,
	})
	root.AddCommand(newComfyAdd(env), newComfyList(env), newComfyRemove(env), newComfyQueue(env), newComfyRoutes(env), newComfyInstall(env), newComfyGuest(env), newComfyWait(), newComfySubmit(env), newComfyBatches(env))
	return root
}

func newComfyAdd(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "add URL",
		Short: "Register a ComfyUI as a worker",
		Long: `Registers the ComfyUI that the coordinator reaches at URL. Prompts that clients send
to the ComfyUI remote worker endpoint (--comfy-listen) run on the registered workers.
The coordinator first asks the worker for its version. If the worker's node pack has
no connection line, it gets one. A worker stays registered until you remove it.

For a worker behind a proxy, give the password or the token in a file. The coordinator
stores it encrypted, and never shows it.

Register only machines that you trust: a worker sees every prompt and image that it
is given.`,
		Example: `# Register a running ComfyUI.
distorch comfy add http://192.168.1.20:8188 --name den

# Register one behind a proxy. The file has the line USER:PASSWORD.
distorch comfy add https://gpu.example.com --basic-auth-file login.txt

# Register one that will start later.
distorch comfy add http://192.168.1.21:8188 --no-check`,
		Args: cmdutil.Args(1, "URL"),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	name := cmd.Flags().String("name", "", "`name` of the worker (default: its host and port)")
	unchecked := cmd.Flags().Bool("no-check", false, "register the worker even if it is not running yet")
	var credentials credentialFlags
	credentials.add(cmd.Flags())
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		header, err := credentials.readHeader(env.Stdin)
		if err != nil {
			return cmdutil.UsageError(err)
		}
		request := &pb.AddComfyWorkerRequest{Name: *name, Url: args[0], Unchecked: *unchecked, Authorization: header}
		answer, err := cmdutil.Call(cmd.Context(), o, "", o.Control.AddComfyWorker, request)
		if err != nil {
			return err
		}
		v := newComfyWorkerView(answer.GetWorker())
		if !*unchecked {
			awaitConnection(cmd.Context(), v.Name, func(ctx context.Context) (*pb.ListComfyWorkersResponse, error) {
				return cmdutil.Call(ctx, o, "", o.Control.ListComfyWorkers, &pb.ListComfyWorkersRequest{})
			})
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, v)
		}
		what := "not checked"
		if v.Version != "" {
			what = "ComfyUI " + v.Version
		}
		_, err = fmt.Fprintf(env.Stdout, "worker %s: %s, %s\n", v.Name, v.URL, what)
		if v.Problem != "" {
			fmt.Fprintf(env.Stderr, "distorch: worker %s: %s\n", v.Name, v.Problem)
		}
		return err
	})
	return cmd
}

// awaitConnection waits until a new worker is connected or has a problem, because the API refuses prompts with
// the worker's node classes until then. It reports no failure, since the worker is registered in any case.
func awaitConnection(ctx context.Context, name string, list func(context.Context) (*pb.ListComfyWorkersResponse, error)) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	isConnecting := func(w *pb.ComfyWorker) bool {
		return w.GetRecord().GetName() == name && !w.GetLive() && w.GetProblem() == ""
	}
	for {
		answer, err := list(ctx)
		if err != nil || answer.GetListen() == "" || !slices.ContainsFunc(answer.GetWorkers(), isConnecting) || !backoff.Sleep(ctx, connectPollInterval) {
			return
		}
	}
}

func newComfyList(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the ComfyUI workers",
		Long: `Shows the address of the ComfyUI remote worker endpoint and lists the workers. Each has
its state, its ComfyUI version and its number of node classes. The table also counts
the prompts that a worker was given, those that were lost with it, and those that
other clients queued there. MODELS says whether the worker runs the cluster's models
on the cluster. A second table names the workers that hold the state of node packs, and
how workers differ in node inputs, embeddings and model files. If prompts cannot
advance, the last lines give the cause.`,
		Example: `# List the workers.
distorch comfy list

# Get the list as JSON.
distorch comfy list -o json`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, _ []string) error {
		answer, err := cmdutil.Call(cmd.Context(), o, "list ComfyUI workers", o.Control.ListComfyWorkers, &pb.ListComfyWorkersRequest{})
		if err != nil {
			return err
		}
		v := comfyListView{Listen: answer.GetListen(), Workers: []comfyWorkerView{}, Blockages: answer.GetBlockages()}
		for _, w := range answer.GetWorkers() {
			view := newComfyWorkerView(w)
			if v.Listen == "" {
				view.State = "unknown"
			}
			v.Workers = append(v.Workers, view)
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, v)
		}
		if err := writeComfyWorkers(env, v); err != nil {
			return err
		}
		return cmdutil.WriteBlockages(env.Stdout, v.Blockages)
	})
	return cmd
}

func newComfyWorkerView(w *pb.ComfyWorker) comfyWorkerView {
	v := comfyWorkerView{
		Name: w.GetRecord().GetName(), URL: w.GetRecord().GetUrl(), State: "idle", Problem: w.GetProblem(), Version: w.GetVersion(), Classes: w.GetClasses(),
		Queued: w.GetQueued(), Prompts: w.GetPrompts(), Lost: w.GetLost(), Replaces: w.GetReplaces(), Devices: append([]string{}, w.GetDevices()...),
		Differences: w.GetDifferences(),
	}
	if at := w.GetRecord().GetAddedUnix(); at > 0 {
		v.Added = time.Unix(at, 0).UTC().Format(time.RFC3339)
	}
	switch {
	case !w.GetLive():
		v.State = "unreachable"
	case w.GetBusy():
		v.State = "busy"
	}
	return v
}

func writeComfyWorkers(env *cmdutil.Env, v comfyListView) error {
	served := cmdutil.DescribeEndpoint(v.Listen)
	if v.Listen == "" {
		served = "the ComfyUI remote worker endpoint is off: restart the coordinator with --comfy-listen 127.0.0.1:8288"
	}
	if _, err := fmt.Fprintln(env.Stdout, served); err != nil {
		return err
	}
	if len(v.Workers) == 0 {
		_, err := fmt.Fprintln(env.Stdout, "no worker is registered; `distorch comfy add URL` adds one")
		return err
	}
	var rows [][]string
	for _, w := range v.Workers {
		loaders := ""
		if w.Replaces {
			loaders = "on the cluster"
		}
		rows = append(rows, []string{
			w.Name, w.URL, w.State, w.Version, fmt.Sprint(w.Classes), fmt.Sprint(w.Prompts), fmt.Sprint(w.Lost), fmt.Sprint(w.Queued), loaders, strings.TrimSpace(w.Problem),
		})
	}
	if err := output.WriteTable(env.Stdout, []string{"NAME", "URL", "STATE", "COMFYUI", "CLASSES", "PROMPTS", "LOST", "OTHERS", "MODELS", "PROBLEM"}, rows); err != nil {
		return err
	}
	return writeDifferences(env.Stdout, v.Workers)
}

// writeDifferences lists how the workers differ, if they do.
func writeDifferences(out io.Writer, workers []comfyWorkerView) error {
	var rows [][]string
	for _, w := range workers {
		for _, difference := range w.Differences {
			rows = append(rows, []string{w.Name, difference})
		}
	}
	if len(rows) == 0 {
		return nil
	}
	if _, err := fmt.Fprintln(out); err != nil {
		return err
	}
	return output.WriteTable(out, []string{"WORKER", "DIFFERENCE"}, rows)
}

func newComfyRemove(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Unregister a ComfyUI worker",
		Long: `Unregisters a ComfyUI worker. If the worker is running a prompt, that prompt is
queued again. Prompts that no other worker can run wait until one is added.`,
		Example: `# Unregister the worker den.
distorch comfy remove den

# Allow a busy coordinator more time.
distorch comfy remove den --timeout 30s`,
		Args: cmdutil.Args(1, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		if _, err := cmdutil.Call(cmd.Context(), o, "", o.Control.RemoveComfyWorker, &pb.RemoveComfyWorkerRequest{Name: args[0]}); err != nil {
			return err
		}
		_, err := fmt.Fprintf(env.Stdout, "worker %s removed\n", args[0])
		return err
	})
	return cmd
}
