// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

// subcommands lists distorch's commands. A test compares it with the command line's reference.
const subcommands = "agent|allocation|apply|backup|bench|calibrate|comfy|compare|completion|config|coordinator|" +
	"coordinators|cordon|deploy|deployments|devices|doctor|drain|events|firewall|forecast|" +
	"install-into|kubernetes|leave|lend|models|nodes|open|pair|pause|plan|quickstart|remove|" +
	"restore|resume|run|service|setup|status|stream|token|uncordon|undeploy|up|verify|version"

var (
	commandPattern = regexp.MustCompile("(^|[\\s`\"'(“])(distorch (" + subcommands + `)\b|which distorch)`)
	flagPattern    = regexp.MustCompile("(^|[\\s`\"'(])--[a-z]")
	// systemProgram matches the programs of a system's own fixes. Their flags are valid for every user.
	systemProgram = regexp.MustCompile(`\b(sudo|docker|podman|pip|uv|wsl|nvidia-smi)\b`)
	clausePattern = regexp.MustCompile(`(?s).+?([.;]\s+|$)`)
)

// logAdvice replaces a text that consists only of advice for a terminal.
const logAdvice = "The file recent.log in distorch's data directory has the details."

// NamesCommand reports whether a text names one of distorch's commands or flags. After a setup by clicks, the program
// is on no PATH, and the manager chooses the flags.
func NamesCommand(text string) bool {
	return commandPattern.MatchString(text) || flagPattern.MatchString(text) && !systemProgram.MatchString(text)
}

// RemoveCommands returns a text without the clauses for which NamesCommand is true. Errors of the node are written for
// a terminal, and give their advice in a clause of its own.
func RemoveCommands(text string) string {
	clauses := clausePattern.FindAllString(text, -1)
	if !slices.ContainsFunc(clauses, NamesCommand) {
		return text
	}
	kept := strings.TrimRight(strings.Join(slices.DeleteFunc(clauses, NamesCommand), ""), ".; \n")
	if kept == "" {
		return ""
	}
	return kept + "."
}

// adaptText is RemoveCommands, but leaves no text empty.
func adaptText(text string) string {
	if text == "" {
		return ""
	}
	return cmp.Or(RemoveCommands(text), logAdvice)
}

// adaptScreen removes the commands from a screen. The user of a service or of a daemon in a terminal has them.
func adaptScreen(s screen.Screen) screen.Screen {
	if s.State == screen.External {
		return s
	}
	s.Text = adaptText(s.Text)
	s.Items = slices.Clone(s.Items)
	for i, item := range s.Items {
		s.Items[i] = adaptText(item)
	}
	s.Problems = slices.Clone(s.Problems)
	for i, problem := range s.Problems {
		s.Problems[i].What = adaptText(problem.What)
		s.Problems[i].Fix = adaptText(problem.Fix)
	}
	return s
}
