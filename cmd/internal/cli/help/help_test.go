// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package help

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/output"
)

func TestPrint(t *testing.T) {
	root := &cobra.Command{Use: "distorch"}
	root.PersistentFlags().String("config", "", "a `file`")
	cmd := &cobra.Command{
		Use:     "plan NAME",
		Long:    "The summary is one paragraph, which is\nreflowed to the width of the terminal.\n\nDetails:\n\n  an   indented line",
		Example: "# Plan.\ndistorch plan flux",
	}
	root.AddCommand(cmd)
	cmd.Flags().IntP("steps", "s", 20, "number of steps, as for --kv")
	cmd.Flags().String("failover-numerics", "", "a rare `policy`")
	Advanced(cmd.Flags(), "failover-numerics")
	var got strings.Builder
	cmd.SetOut(output.Sized{Writer: &got, Columns: 50})
	Print(cmd, nil)
	want := `The summary is one paragraph, which is reflowed to
the width of the terminal.

Usage:
  distorch plan NAME [flags]

Examples:
  # Plan.
  distorch plan flux

Details:

  an   indented line

Flags:
  -s, --steps int         number of steps, as
                          for --kv (default 20)

Advanced flags:
  --failover-numerics policy
                          a rare policy

Global flags:
  --config file           a file
`
	if diff := cmp.Diff(want, got.String()); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

func TestCommandsInGroups(t *testing.T) {
	root := &cobra.Command{Use: "distorch"}
	for _, name := range []string{"agent", "brand-new", "quickstart"} {
		root.AddCommand(&cobra.Command{Use: name, Run: func(*cobra.Command, []string) {}})
	}
	sections := Commands(root)
	got := []Section{sections[0], sections[len(sections)-1]}
	want := []Section{{"Start here", []Entry{{Name: "quickstart"}, {Name: "agent"}}}, {"Other commands", []Entry{{Name: "brand-new"}}}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}
