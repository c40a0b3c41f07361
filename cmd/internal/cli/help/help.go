// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package help lays out the output of --help: commands in groups, examples,
// common flags before advanced flags, and lines wrapped to the terminal. It also
// has the hints for words that people try as commands, such as "stop". The
// command packages import it.
//
// The first paragraph of a command's Long text opens its help, and the rest follows
// the examples. The text is reflowed, except for lines that start with a space. The
// Example text has a "# Comment." line and a command line for each example, with a
// blank line between examples and without indentation.
package help

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/output"
)

const (
	// Width is the line length in columns when the output is not a terminal.
	Width = 80
	// maxWidth keeps paragraphs readable on a wide terminal.
	maxWidth = 100
	// commandColumn and flagColumn are where the descriptions in lists start.
	commandColumn, flagColumn = 16, 26

	advancedAnnotation = "distorch_advanced"
)

// Section is a titled part of a command's help. It lists commands or flags.
type Section struct {
	Title   string
	Entries []Entry
}

// Entry is a command or a flag with its description.
type Entry struct{ Name, Text string }

// Advanced moves flags that few people need to a section of their own. It panics if
// a flag is not defined.
func Advanced(flags *pflag.FlagSet, names ...string) {
	for _, name := range names {
		if err := flags.SetAnnotation(name, advancedAnnotation, nil); err != nil {
			panic(err)
		}
	}
}

// Print writes the help of cmd to its output. Install it with cobra's SetHelpFunc.
func Print(cmd *cobra.Command, _ []string) {
	w := cmd.OutOrStdout()
	width := min(cmp.Or(output.Columns(w), Width), maxWidth)
	summary, details := Description(cmd)
	fmt.Fprintf(w, "%s\n\nUsage:\n%s\n", Reflow(summary, width), indent(Usage(cmd), 2))
	for _, s := range Commands(cmd) {
		fmt.Fprint(w, s.format(commandColumn, width))
	}
	if cmd.Example != "" {
		fmt.Fprintf(w, "\nExamples:\n%s\n", indent(cmd.Example, 2))
	}
	if details != "" {
		fmt.Fprintf(w, "\n%s\n", Reflow(details, width))
	}
	for _, s := range Flags(cmd) {
		fmt.Fprint(w, s.format(flagColumn, width))
	}
	if cmd.HasAvailableSubCommands() {
		fmt.Fprintf(w, "\nRun \"%s COMMAND --help\" for the details of a command.\n", cmd.CommandPath())
	}
	// For "help WORD" and "WORD --help" with an unknown word, cmd is the nearest command that exists.
	path := strings.Fields(cmd.CommandPath())
	words := slices.Concat(path[1:], cmd.Flags().Args())
	if c, _, err := cmd.Root().Find([]string{"help"}); err == nil && c.CalledAs() == "help" {
		words = c.Flags().Args()
	}
	if hint := Hint(strings.Join(words[:min(len(words), len(path))], " ")); hint != "" {
		fmt.Fprintf(cmd.ErrOrStderr(), "\ndistorch: there is no such command: %s\n", hint)
	}
}

var paragraphStart = regexp.MustCompile(`\n\n\S`)

// Description splits the text of cmd after its first paragraph and any indented lines that
// follow that paragraph.
func Description(cmd *cobra.Command) (summary, details string) {
	text := cmp.Or(cmd.Long, cmd.Short+".")
	if at := paragraphStart.FindStringIndex(text); at != nil {
		return text[:at[0]], text[at[0]+2:]
	}
	return text, ""
}

// Usage returns the synopsis of cmd, one form per line. A command that only groups
// its subcommands has one form.
func Usage(cmd *cobra.Command) string {
	sub := cmd.CommandPath() + " COMMAND [flags]"
	switch {
	case !cmd.HasAvailableSubCommands():
		return cmd.UseLine()
	case !cmd.HasParent() || cmd.LocalFlags().Lookup("output") == nil:
		return sub
	}
	return cmd.UseLine() + "\n" + sub
}

// Flags returns the flags of cmd in up to three sections: common, advanced and
// global. Empty sections and --help are left out.
func Flags(cmd *cobra.Command) []Section {
	sections := []Section{{Title: "Flags"}, {Title: "Advanced flags"}, {Title: "Global flags"}}
	cmd.InheritedFlags() // merges the global flags into cmd.Flags
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		s := &sections[0]
		if _, advanced := f.Annotations[advancedAnnotation]; advanced {
			s = &sections[1]
		} else if cmd.Root().PersistentFlags().Lookup(f.Name) == f {
			s = &sections[2]
		}
		if !f.Hidden && f.Name != "help" {
			s.Entries = append(s.Entries, flagEntry(f))
		}
	})
	return slices.DeleteFunc(sections, func(s Section) bool { return len(s.Entries) == 0 })
}

func flagEntry(f *pflag.Flag) Entry {
	value, text := pflag.UnquoteUsage(f)
	name := strings.TrimSpace("--" + f.Name + " " + value)
	if f.Shorthand != "" {
		name = "-" + f.Shorthand + ", " + name
	}
	if !slices.Contains([]string{"", "0", "0s", "0B", "false", "[]"}, f.DefValue) {
		text += " (default " + f.DefValue + ")"
	}
	return Entry{name, text}
}

// format returns the section as two columns. A description starts on the next line
// if its name is too long for the first column.
func (s Section) format(column, width int) string {
	out := []string{"", s.Title + ":"}
	for _, e := range s.Entries {
		name, text := "  "+e.Name, indent(wrap(e.Text, width-column), column)
		if len(name)+2 > column {
			out = append(out, name, text)
		} else {
			out = append(out, name+text[min(len(name), len(text)):])
		}
	}
	return strings.Join(out, "\n") + "\n"
}

// Reflow wraps each paragraph of text to width columns, or joins it into one line if
// width is 0. Lines that start with a space stay as they are.
func Reflow(text string, width int) string {
	var lines []string
	isProse := func(line string) bool { return line != "" && line[0] != ' ' }
	for line := range strings.SplitSeq(strings.TrimSpace(text), "\n") {
		if last := len(lines) - 1; last >= 0 && isProse(lines[last]) && isProse(line) {
			lines[last] += " " + line
		} else {
			lines = append(lines, line)
		}
	}
	for i, line := range lines {
		if isProse(line) {
			lines[i] = wrap(line, width)
		}
	}
	return strings.Join(lines, "\n")
}

// wrap never starts a line with a flag's name, which would look like an entry of a
// list of flags to people and to scripts.
func wrap(text string, width int) string {
	lines := output.Wrap(strings.ReplaceAll(text, " --", "\x00--"), width)
	return strings.ReplaceAll(strings.Join(lines, "\n"), "\x00", " ")
}

// indent moves every line that is not empty to the right.
func indent(text string, columns int) string {
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		if line != "" {
			lines[i] = strings.Repeat(" ", columns) + line
		}
	}
	return strings.Join(lines, "\n")
}
