// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/config"
)

var updateReference = flag.Bool("update-reference", false, "write docs/reference/cli.md and configuration.md")

const regenerate = "go test ./cmd/distorch -run AreDocumented -update-reference"

// checkPage compares a page of docs/reference with its generated text, or writes it.
func checkPage(t *testing.T, name, text string) {
	t.Helper()
	text = "<!-- Generated. Do not edit. To update it, run: " + regenerate + " -->\n\n" + text
	path := filepath.Join("..", "..", "docs", "reference", name)
	if *updateReference {
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	old, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(string(old), text); diff != "" {
		t.Errorf("docs/reference/%s is out of date. Run: %s\n%s", name, regenerate, diff)
	}
}

const cliIntroduction = `# Command line

This page has the help of every command, as "distorch COMMAND --help" prints it. See also the [configuration keys](configuration.md), the [output formats](output.md) and the [glossary](glossary.md).
`

// TestCommandsAreDocumented checks that docs/reference/cli.md matches the command tree, and that
// help texts name only flags that exist.
func TestCommandsAreDocumented(t *testing.T) {
	var page strings.Builder
	page.WriteString(markdownLine(cliIntroduction))
	known := map[string]bool{"help": true}
	for _, cmd := range allCommands(newRoot()) {
		writeCommand(&page, cmd)
		cmd.Flags().VisitAll(func(f *pflag.Flag) { known[f.Name] = true })
	}
	for _, m := range regexp.MustCompile("`--([a-z][a-z0-9-]*)[ `]").FindAllStringSubmatch(page.String(), -1) {
		if !known[m[1]] {
			t.Errorf("a help text names the flag --%s, which no command has", m[1])
		}
	}
	checkPage(t, "cli.md", page.String())
}

func writeCommand(page *strings.Builder, cmd *cobra.Command) {
	summary, details := help.Description(cmd)
	heading := "##"
	if cmd.HasParent() && cmd.Parent().HasParent() {
		heading = "###"
	}
	fmt.Fprintf(page, "\n%s %s\n\n%s\n", heading, cmd.CommandPath(), markdown(summary))
	fmt.Fprintf(page, "\nUsage: `%s`\n", strings.ReplaceAll(help.Usage(cmd), "\n", "` or `"))
	for _, s := range help.Commands(cmd) {
		fmt.Fprintf(page, "\n| %s | |\n|---|---|\n", s.Title)
		for _, e := range s.Entries {
			anchor := strings.ReplaceAll(cmd.CommandPath()+" "+e.Name, " ", "-")
			writeRow(page, "[`"+e.Name+"`](#"+anchor+")", markdownLine(e.Text))
		}
	}
	fmt.Fprintf(page, "\n```sh\n%s\n```\n", cmd.Example)
	if details != "" {
		fmt.Fprintf(page, "\n%s\n", markdown(details))
	}
	for _, s := range help.Flags(cmd) {
		if s.Title == "Global flags" && cmd.HasParent() {
			continue
		}
		fmt.Fprintf(page, "\n| %s | |\n|---|---|\n", s.Title)
		for _, e := range s.Entries {
			text := strings.Replace(markdownLine(e.Text), " "+markdownLine(config.Default().DataDir)+")", ": see [Data directory](configuration.md#data-directory))", 1)
			writeRow(page, "`"+e.Name+"`", text)
		}
	}
}

func writeRow(page *strings.Builder, cells ...string) {
	for _, cell := range cells {
		page.WriteString("| " + strings.ReplaceAll(cell, "|", `\|`) + " ")
	}
	page.WriteString("|\n")
}

// markdown converts a help text. Each run of indented lines becomes a code block.
func markdown(text string) string {
	var blocks, code []string
	for line := range strings.SplitSeq(help.Reflow(text, 0)+"\n", "\n") {
		if strings.HasPrefix(line, " ") {
			code = append(code, "  "+line)
			continue
		}
		if code != nil {
			blocks, code = append(blocks, strings.Join(code, "\n")), nil
		}
		if line != "" {
			blocks = append(blocks, markdownLine(line))
		}
	}
	return strings.Join(blocks, "\n\n")
}

var markdownToken = regexp.MustCompile("`[^`]*`" + `|"distorch [^"]*"|\B--[a-z][a-z0-9-]*|[*<\\~]`)

// markdownLine formats flags and quoted commands as code, and escapes Markdown's characters.
func markdownLine(text string) string {
	return markdownToken.ReplaceAllStringFunc(text, func(s string) string {
		if len(s) == 1 {
			return `\` + s
		}
		return "`" + strings.Trim(s, "`\"") + "`"
	})
}

// TestKeysAreDocumented checks that docs/reference/configuration.md matches the fields of
// config.Config, their comments and defaults, and the flags that set them.
func TestKeysAreDocumented(t *testing.T) {
	introduction, err := os.ReadFile(filepath.Join("testdata", "configuration-introduction.txt"))
	if err != nil {
		t.Fatal(err)
	}
	comments := fieldComments(t)
	describe := func(key, field string) string {
		if len(strings.Fields(comments[field])) < 2 {
			t.Errorf("%s needs a comment above the field %s", key, field)
		}
		return markdownLine(strings.Join(strings.Fields(comments[field]), " "))
	}
	flags := flagsByKey()
	sections := map[string]*strings.Builder{}
	var keys []string
	walkKeys(reflect.ValueOf(config.Default()), "", func(key, field string, v reflect.Value) {
		section, _, nested := strings.Cut(key, ".")
		if !nested {
			section = "General"
		}
		if sections[section] == nil {
			sections[section] = &strings.Builder{}
		}
		keys = append(keys, key)
		writeRow(sections[section], "`"+key+"`<br>`"+config.Env(key)+"`", flags[key], formatDefault(key, v), describe(key, field))
	})
	if diff := cmp.Diff(config.Keys(), slices.Sorted(slices.Values(keys))); diff != "" {
		t.Errorf("keys (-config +page):\n%s", diff)
	}
	var page strings.Builder
	page.Write(introduction)
	for _, name := range slices.Sorted(maps.Keys(sections)) {
		fmt.Fprintf(&page, "\n## %s\n\n| Key and variable | Flag | Default | Description |\n|---|---|---|---|\n%s", name, sections[name])
	}
	page.WriteString("\n## Device entries\n\nAn entry of `agent.devices` has these keys. In a flag or variable it is one line, such as `cuda:0 memory=8GB reserve=1GB`.\n\n| Key | Description |\n|---|---|\n")
	walkKeys(reflect.ValueOf(config.Device{}), "", func(key, field string, _ reflect.Value) {
		writeRow(&page, "`"+key+"`", describe(key, field))
	})
	checkPage(t, "configuration.md", page.String())
}

// walkKeys visits every key below v. The field is named as "Type.Field".
func walkKeys(v reflect.Value, prefix string, visit func(key, field string, v reflect.Value)) {
	for i := range v.NumField() {
		f := v.Type().Field(i)
		switch name := f.Tag.Get("mapstructure"); {
		case name == "":
		case f.Type.Kind() == reflect.Struct:
			walkKeys(v.Field(i), prefix+name+".", visit)
		default:
			visit(prefix+name, v.Type().Name()+"."+f.Name, v.Field(i))
		}
	}
}

func formatDefault(key string, v reflect.Value) string {
	switch {
	case key == "data_dir":
		return "[see above](#data-directory)"
	case v.IsZero() && (v.Kind() == reflect.Slice || v.Kind() == reflect.String):
		return ""
	}
	return fmt.Sprintf("`%v`", v.Interface())
}

// fieldComments returns the comments above the struct fields of package config, by "Type.Field".
func fieldComments(t *testing.T) map[string]string {
	t.Helper()
	comments := map[string]string{}
	for _, name := range []string{"config.go", "devices.go"} {
		file, err := parser.ParseFile(token.NewFileSet(), filepath.Join("..", "internal", "config", name), nil, parser.ParseComments)
		if err != nil {
			t.Fatal(err)
		}
		for n := range ast.Preorder(file) {
			if spec, ok := n.(*ast.TypeSpec); ok {
				if s, ok := spec.Type.(*ast.StructType); ok {
					for _, f := range s.Fields.List {
						comments[spec.Name.Name+"."+f.Names[0].Name] = f.Doc.Text()
					}
				}
			}
		}
	}
	return comments
}

// flagsByKey returns the flags that set each key. A flag's commands are named if the flag or the
// key differs between commands.
func flagsByKey() map[string]string {
	commands := map[string]map[string][]string{} // by key and flag
	keysOf := map[string]map[string]bool{}       // by flag
	for _, cmd := range allCommands(newRoot()) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if !config.Sets(f) || strings.HasPrefix(cmd.CommandPath(), "distorch service ") {
				return
			}
			key := f.Annotations["distorch_config_key"][0]
			if commands[key] == nil {
				commands[key] = map[string][]string{}
			}
			if keysOf[f.Name] == nil {
				keysOf[f.Name] = map[string]bool{}
			}
			commands[key][f.Name], keysOf[f.Name][key] = append(commands[key][f.Name], cmd.Name()), true
		})
	}
	out := map[string]string{}
	for key, flags := range commands {
		var parts []string
		for _, name := range slices.Sorted(maps.Keys(flags)) {
			part := "`--" + name + "`"
			if len(flags) > 1 || len(keysOf[name]) > 1 {
				part += " (" + strings.Join(flags[name], ", ") + ")"
			}
			parts = append(parts, part)
		}
		out[key] = strings.Join(parts, "<br>")
	}
	return out
}
