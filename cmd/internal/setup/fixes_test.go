// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/problems"
)

const repositoryRoot = "../../../"

func findInFiles(t *testing.T, glob, pattern string) (matches [][]string) {
	paths, _ := filepath.Glob(repositoryRoot + glob)
	for _, path := range paths {
		content, err := os.ReadFile(path)
		requireEqual(t, "error", err, nil)
		matches = append(matches, regexp.MustCompile(pattern).FindAllStringSubmatch(string(content), -1)...)
	}
	requireEqual(t, glob+" has matches", len(matches) > 0, true)
	return matches
}

func TestEveryCommandIsRecognised(t *testing.T) {
	for _, heading := range findInFiles(t, "docs/reference/cli.md", `(?m)^#+ (distorch \S+)`) {
		if !flow.NamesCommand("run `" + heading[1] + "`") {
			t.Errorf("add the command of %q to flow's subcommands", heading[1])
		}
	}
}

func TestRemoveCommands(t *testing.T) {
	for text, want := range map[string]string{
		"the disk is full; use another --data-dir: ENOSPC":     "the disk is full.",
		"It is damaged. Restore it with: distorch restore x.y": "It is damaged.",
		"run `distorch doctor`; restart distorch there":        "restart distorch there.",
		"start with --forget":                                  "",
		"docker run --gpus all":                                "docker run --gpus all",
		"distorch runs; cannot read /a/distorch up/b--c":       "distorch runs; cannot read /a/distorch up/b--c",
	} {
		requireEqual(t, text, flow.RemoveCommands(text), want)
	}
}

// TestDoctorsFixesNeedNoCommand uses the findings of doctor's golden files that a node's record can contain.
func TestDoctorsFixesNeedNoCommand(t *testing.T) {
	pattern := `(?m)^\w+ (` + problems.CheckGPU + `|` + problems.CheckPort + `) .*\n  mend: (.+)`
	for _, finding := range findInFiles(t, "agent/diagnose/testdata/*.txt", pattern) {
		if fix := adaptFix(finding[1], finding[2]); fix == "" || flow.NamesCommand(fix) {
			t.Errorf("%q becomes %q", finding[2], fix)
		}
	}
	windows := adaptFix(problems.CheckPort, "on attic: distorch firewall allow")
	requireEqual(t, "fix on Windows", windows, `on attic: click "Allow in Windows Firewall"`)
}

// TestTheTabReplacesEveryFix checks the node pack's table, which it applies to the coordinator's fixes.
func TestTheTabReplacesEveryFix(t *testing.T) {
	fixes := map[string]string{problems.CheckFullGPU: problems.FullGPU("attic", "cuda:0", 1, 1).Mend}
	for _, entry := range findInFiles(t, "comfyui/setup/advice.py", `(?m)^ +"(\w+)": f?"(.+)",`) {
		fixes[entry[1]] = entry[2]
	}
	for _, check := range findInFiles(t, "internal/problems/*.go", `(?m)^\tCheck\w+ += "(\w+)"`) {
		if fix := fixes[check[1]]; fix == "" || flow.NamesCommand(fix) {
			t.Errorf("advice.py needs a fix without commands for the check %s, and has %q", check[1], fix)
		}
	}
}

func TestScreensShowErrorsWithoutCommands(t *testing.T) {
	for advice, err := range map[string]error{"Add a PC": pairing.ErrNotInviting, "invite again": pairing.ErrNoToken} {
		text := toSentence(err.Error())
		for _, facts := range []flow.Facts{
			{Dialog: flow.Dialog{Step: flow.Failed, Error: text}},
			{Dialog: flow.Dialog{Step: flow.Searching, Error: text}},
			{Dialog: flow.Dialog{Step: flow.Removed, Items: []string{text}}},
			{Child: flow.Child{Crashes: flow.MaxCrashes, Problem: screen.Problem{Fix: text}}},
		} {
			s := flow.Describe(facts)
			shown := fmt.Sprint(s.Text, s.Items, s.Problems)
			if flow.NamesCommand(shown) || !strings.Contains(shown, advice) {
				t.Errorf("want %q and no command, got %s", advice, shown)
			}
		}
	}
}

// TestOwnTextsNameNoCommand keeps flow.Describe from silently removing a part of the manager's own texts.
func TestOwnTextsNameNoCommand(t *testing.T) {
	// These functions recognise commands, or write for the users of a terminal or a service.
	exempt := regexp.MustCompile(
		`^(ListCreated|removeThroughManager|ServePipe|ignoreEOF|findExternal|nameFirewallButton)$`)
	for _, folder := range []string{".", "flow", "pytorch", "autostart"} {
		paths, _ := filepath.Glob(folder + "/*.go")
		for _, path := range paths {
			if strings.HasSuffix(path, "_test.go") || filepath.Base(path) == "commands.go" {
				continue
			}
			file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
			requireEqual(t, "error", err, nil)
			ast.Inspect(file, func(node ast.Node) bool {
				if literal, ok := node.(*ast.BasicLit); ok && literal.Kind == token.STRING {
					text, _ := strconv.Unquote(literal.Value)
					isSentence := strings.Count(text, " ") > 1
					if isSentence && flow.NamesCommand(text) && !strings.Contains(text, "setup does not change it") {
						t.Errorf("%s: %q names a command; name a button instead", path, text)
					}
				}
				function, isFunction := node.(*ast.FuncDecl)
				return !isFunction || !exempt.MatchString(function.Name.Name)
			})
		}
	}
}
