// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/help"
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
		return UnknownCommand(cmd, args[0])
	}
	return c
}

// UnknownCommand returns the error for a word that is not a subcommand of cmd. It has a hint for a
// well-known word, and otherwise the nearest name.
func UnknownCommand(cmd *cobra.Command, word string) error {
	typed := cmd.CommandPath() + " " + word
	if hint := help.Hint(strings.TrimPrefix(typed, cmd.Root().Name()+" ")); hint != "" {
		return UsageError(fmt.Errorf("there is no command %q: %s", typed, hint))
	}
	var names []string
	for _, sub := range cmd.Commands() {
		if !sub.Hidden {
			names = append(names, sub.Name())
		}
	}
	return UsageError(fmt.Errorf("there is no command %q%s (%q lists them)", typed, output.DidYouMean(word, names), cmd.CommandPath()+" --help"))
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
