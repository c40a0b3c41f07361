// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/setup"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

func newComfyGuest(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "guest [CLIENT]",
		Short: "Install a client's version of ComfyUI here, to run its jobs",
		Long: `Run it on a machine with an agent, as the agent's user. It lists the version of ComfyUI
that CLIENT has reported, and prints the settings with which the agent runs that
client's jobs. CLIENT is the name of its token. The default is that of a PC that was
paired in ComfyUI's tab. A machine takes none of a client's queued prompts until it
has a ComfyUI, and allows that client.

The list ends with its ID. With --confirm and that ID, the command installs the list
into ~/distorch-python, unless the client has changed it. It never changes a ComfyUI
of yours. Add the settings to the agent's configuration, and restart the agent. An
agent with these settings also installs what is missing by itself.

With --packs it includes the client's node packs, from their public sources. A node
pack can run any code on this machine.`,
		Example: `# List what the client studio needs, with its node packs.
distorch comfy guest studio --packs

# Install the list that has this ID.
distorch comfy guest studio --packs --confirm 3f2a9c0d5e7b41868a1c2d3e4f506172`,
		Args: cmdutil.Args(0, "CLIENT"),
	}
	withPacks := cmd.Flags().Bool("packs", false, "include the client's node packs")
	confirmedID := cmd.Flags().String("confirm", "", "install the list that has this `ID`")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		cfg, log, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		client := append(args, setup.DefaultClient)[0]
		report, err := setup.ReadReport(cmd.Context(), cfg, client)
		if err != nil {
			return fmt.Errorf("read the ComfyUI of the client %s: %w", client, err)
		}
		if !*withPacks {
			report = recipe.Report{Recipe: recipe.Recipe{Version: report.Version}}
		}
		plan, err := setup.PlanTorch(cmd.Context(), setup.Options{Config: cfg, Log: log})
		if err != nil {
			return err
		}
		listDownloads(env.Stderr, report, plan.ComfyUIItems())
		if err := installIfConfirmed(env.Stderr, report.Recipe, *confirmedID, func(r recipe.Recipe) error {
			return installGuest(cmd.Context(), env.Stderr, plan, r)
		}); err != nil {
			return err
		}
		return printSettings(env.Stdout, report.Recipe, client)
	}
	return cmd
}

func listDownloads(w io.Writer, report recipe.Report, further []string) {
	for _, item := range append(report.Items(), further...) {
		fmt.Fprintln(w, "- "+output.Clean(item))
	}
	for _, sentence := range slices.Sorted(maps.Values(report.Refusals)) {
		fmt.Fprintln(w, sentence)
	}
	if len(report.Packs) > 0 {
		fmt.Fprintln(w, recipe.PackWarning)
	}
}

// installIfConfirmed requires the recipe's ID, because the client can change its report after the owner has read it.
func installIfConfirmed(w io.Writer, r recipe.Recipe, confirmedID string, install func(recipe.Recipe) error) error {
	switch confirmedID {
	case r.ID():
		return install(r)
	case "":
		fmt.Fprintf(w, "Nothing was installed. To install this list, repeat the command with --confirm %s\n", r.ID())
		return nil
	}
	return fmt.Errorf("nothing was installed, because this is not the list that you confirmed; read it, and repeat the command with --confirm %s", r.ID())
}

func installGuest(ctx context.Context, w io.Writer, plan pytorch.Plan, r recipe.Recipe) error {
	if err := plan.InstallComfyUI(ctx, r, pytorch.ReportSteps(func(step string) { fmt.Fprintln(w, step) })); err != nil {
		return err
	}
	for _, sentence := range slices.Sorted(maps.Values(pytorch.InspectComfyUI().Skipped)) {
		fmt.Fprintln(w, sentence)
	}
	return nil
}

// printSettings writes the agent's configuration as YAML.
func printSettings(w io.Writer, r recipe.Recipe, client string) error {
	text := fmt.Sprintf("agent:\n  direct_jobs:\n    clients: [%q]\n    comfyui: %q\n", client, r.Version)
	if len(r.Packs) > 0 {
		text += "    packs:\n      - " + strings.Join(r.ListPacks(), "\n      - ") + "\n"
	}
	_, err := io.WriteString(w, text)
	return err
}
