// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/cli/open"
	"github.com/distorch/distorch/cmd/internal/setup"
	"github.com/distorch/distorch/cmd/internal/setup/autostart"
	"github.com/distorch/distorch/cmd/internal/setup/localpage"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/backoff"
)

// lastScreenTime is how long the page is served after a removal, so that it can show the result.
const lastScreenTime = 3 * time.Second

func newSetup(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "setup",
		Short: "Share this PC's GPU, with a page in your browser",
		Long: `Opens a local page on which you pair this PC with the PC that runs ComfyUI, install
PyTorch, pause, and remove distorch. The command then runs this PC's node until you
stop it, and restarts the node after a failure. Later starts need no pairing.

A PC with ComfyUI does not need this command, because the node pack runs it. A service
or a running "distorch up" or "distorch agent" is never changed.`,
		Example: `# Pair this PC and share its GPU.
distorch setup`,
		Args: cmdutil.Args(0),
	}
	flags := cmd.Flags()
	noBrowser := flags.Bool("no-browser", false, "print the page's link without opening it")
	atLogin := flags.Bool("at-login", false, "for the login entry: open no browser, and minimise the console on Windows")
	pipe := flags.Bool("pipe", false, "for the node pack: answer JSON lines on standard input instead of serving the page")
	onlyCopy := flags.Bool("install-copy", false, "for the node pack: copy this program into the data directory, print its path and exit")
	printsDemo := flags.Bool("print-demo", false, "for the node pack: write the demo model to standard output and exit")
	gpuSource := flags.String("print-gpus", "", "for the node pack: list the discrete GPUs that `SOURCE` finds and exit; it is nvidia or the path of a Python")
	help.Advanced(flags, "at-login", "pipe", "install-copy", "print-demo", "print-gpus")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *printsDemo {
			_, err := io.WriteString(env.Stdout, carried.DemoModel)
			return err
		}
		if *gpuSource != "" {
			gpus, err := setup.ListGPUs(cmd.Context(), *gpuSource)
			for _, gpu := range gpus {
				fmt.Fprintln(env.Stdout, gpu)
			}
			return err
		}
		if *pipe && *onlyCopy {
			return cmdutil.UsageError(errors.New("--pipe and --install-copy are both given; use one"))
		}
		options, err := loadSetupOptions(env, cmd)
		if err != nil {
			return err
		}
		program, err := setup.InstallCopy(options)
		switch {
		case err != nil:
			return err
		case *onlyCopy:
			_, err := fmt.Fprintln(env.Stdout, program)
			return err
		case *pipe:
			signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) // a log line after ComfyUI's exit must not skip the shutdown
			return setup.ServePipe(cmd.Context(), options, env.Stdin, env.Stdout)
		case *atLogin:
			autostart.MinimiseConsole()
		}
		return serveSetupPage(cmd.Context(), env, options, !*noBrowser && !*atLogin)
	}
	return cmd
}

func loadSetupOptions(env *cmdutil.Env, cmd *cobra.Command) (setup.Options, error) {
	cfg, log, err := env.LoadConfig(cmd)
	if err != nil {
		return setup.Options{}, err
	}
	options := setup.Options{Config: cfg, Log: log, ChildEnv: supervisedVariable + "=1", HasSavedNetwork: hasSavedNetwork(cfg.DataDir)}
	options.Leave = func(ctx context.Context) (string, error) { return leaveOrEndCluster(ctx, cfg) }
	if env.ConfigFile != "" {
		options.ConfigFile, err = filepath.Abs(env.ConfigFile)
	}
	return options, errors.Join(err, cmdutil.UsageError(cfg.CheckState()), cfg.Absolute())
}

func serveSetupPage(ctx context.Context, env *cmdutil.Env, options setup.Options, opensBrowser bool) error {
	session, err := setup.Open(ctx, options, nil)
	if err != nil {
		return err
	}
	defer session.Close()
	page, err := localpage.Start(ctx, func(_ context.Context, id, value string) (screen.Screen, error) {
		reply := session.Handle(setup.Request{Action: id, Value: value})
		if reply.Error != "" {
			return reply.Screen, errors.New(reply.Error)
		}
		return reply.Screen, nil
	})
	if err != nil {
		return err
	}
	defer page.Close()
	fmt.Fprintln(env.Stderr, "distorch runs while this window is open. Press Enter for a new link, or Ctrl-C to stop.")
	for lines := open.ReadLines(ctx, env.Stdin); ; {
		link := page.NewLink()
		fmt.Fprintln(env.Stdout, link)
		if opensBrowser {
			if removeFile, err := open.Browser(ctx, link); err != nil {
				fmt.Fprintf(env.Stderr, "distorch: cannot open a browser (%v); open the link above on this PC\n", err)
			} else {
				defer removeFile()
			}
		}
		select {
		case <-lines:
		case <-ctx.Done():
			return nil
		case <-session.Removed():
			backoff.Sleep(ctx, lastScreenTime)
			return nil
		}
	}
}
