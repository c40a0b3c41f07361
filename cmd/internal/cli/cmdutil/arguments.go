// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/output"
)

// Group makes c a command that only has subcommands. Alone it prints its help. For an unknown
// subcommand it suggests the nearest name.
func Group(c *cobra.Command) *cobra.Command {
	c.Args = cobra.ArbitraryArgs
	c.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return cmd.Help()
		}
		var names []string
		for _, sub := range cmd.Commands() {
			if !sub.Hidden {
				names = append(names, sub.Name())
			}
		}
		return UsageError(fmt.Errorf("there is no command %q%s (%q lists them)", cmd.CommandPath()+" "+args[0], output.DidYouMean(args[0], names), cmd.CommandPath()+" --help"))
	}
	return c
}

// Args returns a check that a command has at least least and at most len(names) arguments. Names
// appear in the error.
func Args(least int, names ...string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) < least:
			return UsageError(fmt.Errorf("%s needs %s; %q shows how", cmd.CommandPath(), names[len(args)], cmd.CommandPath()+" --help"))
		case len(args) > len(names):
			return UsageError(fmt.Errorf("%s: unexpected argument %q; %q shows how", cmd.CommandPath(), args[len(names)], cmd.CommandPath()+" --help"))
		}
		return nil
	}
}
