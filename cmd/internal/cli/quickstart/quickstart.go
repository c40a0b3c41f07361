// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
)

// The demo checkpoint and what the quickstart asks of it.
const (
	demoFile     = "demo.safetensors"
	demoWorkload = "128x128,tokens=5"
	demoPrompt   = "large red circle on blue"
	demoSide     = 128
	demoSteps    = 20
	demoBlocks   = 6 // 2 double, 4 single
	sheetColumns = 3
	sheetGap     = 16
)

type quickstartFlags struct {
	details bool
	netns   bool
	open    bool
	stream  bool
	keep    string
	agents  int
	models  string
	out     string
}

func newQuickstart(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "quickstart",
		Short: "Try distorch on this machine, without a GPU or a model file",
		Long: `Starts a temporary cluster on this machine, and explains each step. Its three agents
are separate processes, and each has too little memory for the small built-in model.
The coordinator splits the model across them. They generate "large red circle on
blue" (out.png) and a sheet of nine images (sheet.png).

It then generates the first image again, and kills an agent halfway (failover.png).
Finally one large agent generates all images alone. The command fails unless the
results are bit-identical. At the end it stops every process that it started.

With --agents 1 or --models, the agents have enough memory for the whole model.

With --open, the cluster keeps running and the dashboard opens in your browser.
Ctrl-C then stops the cluster.

With --stream, two agents generate a live video with a toy model instead. It plays in
the terminal, where you can type prompts, and its first five seconds are saved as
stream.gif. With --open too, it plays in the dashboard.`,
		Example: `# Run the demo. The images are written to the folder "out".
distorch quickstart

# Also print the plans, the forecasts and the measured times.
distorch quickstart --details

# Keep the cluster running, and look at it in the dashboard.
distorch quickstart --open

# Watch a video while it is generated, and steer it.
distorch quickstart --stream

# Use two agents, and keep the logs and the demo model.
distorch quickstart --agents 2 --keep demo`,
		Args: cmdutil.Args(0),
	}
	var f quickstartFlags
	flags := cmd.Flags()
	flags.BoolVar(&f.details, "details", false, "also print the processes, the plans with their forecasts, and the measured times")
	flags.BoolVar(&f.netns, "netns", false, "run each process in its own network namespace (Linux, as root)")
	flags.BoolVar(&f.open, "open", false, "keep the cluster running and show it in the dashboard, until Ctrl-C")
	flags.BoolVar(&f.stream, "stream", false, "play a live video of a toy model, on two agents unless --agents is given")
	flags.StringVar(&f.keep, "keep", "", "keep the state, the logs and models/demo.safetensors in this `folder` (default: a temporary one)")
	flags.IntVar(&f.agents, "agents", 3, fmt.Sprintf("`number` of agents that share the model, 1 to %d", demoBlocks))
	flags.StringVar(&f.models, "models", "", "`folder` with another "+demoFile+" (default: the built-in one)")
	flags.StringVar(&f.out, "out", "out", "`folder` for the images")
	help.Advanced(flags, "netns", "models")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if f.stream && !cmd.Flags().Changed("agents") {
			f.agents = streamAgents
		}
		if f.agents < 1 || f.agents > demoBlocks {
			return cmdutil.UsageError(fmt.Errorf("--agents %d: want 1 to %d, as the demo model has %d blocks", f.agents, demoBlocks, demoBlocks))
		}
		if f.open && f.netns {
			return cmdutil.UsageError(errors.New("--open cannot be combined with --netns, because a browser cannot reach the namespaces; leave out one of them"))
		}
		return quickstart(cmd.Context(), env, f)
	}
	return cmd
}

// writeDemoModel writes the embedded demo model to a new folder in dir and returns that folder.
func writeDemoModel(dir string) (string, error) {
	models := filepath.Join(dir, "models")
	if err := os.MkdirAll(models, 0o700); err != nil {
		return "", err
	}
	return models, os.WriteFile(filepath.Join(models, demoFile), []byte(carried.DemoModel), 0o600)
}

func quickstart(ctx context.Context, env *cmdutil.Env, f quickstartFlags) (err error) {
	if f.models != "" {
		if _, err := os.Stat(filepath.Join(f.models, demoFile)); err != nil {
			return cmdutil.NotFoundError(fmt.Errorf("--models: %w", err))
		}
		if f.models, err = filepath.Abs(f.models); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(f.out, 0o777); err != nil {
		return err
	}
	// Ctrl-C ends the reader of a pipe too; a write to it must not end this
	// process before what it has started.
	broken := make(chan os.Signal, 1)
	signal.Notify(broken, syscall.SIGPIPE)
	defer signal.Stop(broken)
	s, err := newLocalCluster(env, f)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			s.printCrashLogs()
		}
		if stopErr := s.stop(f.keep == ""); err == nil {
			err = stopErr
		}
	}()
	if err := s.startCoordinator(ctx); err != nil {
		return err
	}
	if f.stream {
		return s.playStream(ctx, f)
	}
	return runDemo(ctx, s, f)
}
