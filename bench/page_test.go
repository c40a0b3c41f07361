// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// TestEnter checks that a command's rows replace its former ones on every hardware, that
// other rows and the text after a table stay, and that the rows of a new command come last.
func TestEnter(t *testing.T) {
	const head, next = "# Figures\n\n|---|\n", "\nAnother table:\n\n|---|\n"
	const copying = "| **`make copy`** | | | **a CPU** |\n| rate | 2 |\n"
	page := head +
		"| **`make files`** | | | **a CPU** |\n| cold | 0.9 |\n" +
		copying +
		"| **`make files`** | | | **an old CPU** |\n| gone | 1 |\n" +
		next
	page = replaceRows(page, "make isa", "a CPU", []string{"avx2 | 1.0"})
	page = replaceRows(page, "make files", "another CPU", []string{"cold | 0.8", "warm | 1.4"})
	want := head +
		"| **`make files`** | | | **another CPU** |\n| cold | 0.8 |\n| warm | 1.4 |\n" +
		copying +
		next +
		"| **`make isa`** | | | **a CPU** |\n| avx2 | 1.0 |\n"
	if diff := cmp.Diff(want, page); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

// TestPageRecordsCompleteSections checks that -page records the figures of a section, but
// not its notes, a failed section or a run with too few rounds.
func TestPageRecordsCompleteSections(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.MkdirAll(filepath.Dir(figuresPage), 0o755); err != nil {
		t.Fatal(err)
	}
	errBroken := errors.New("broken")
	all := []section{
		{"broken", "fails", func(_ context.Context, _ *options, r *report) error {
			r.figure("partial", 1, target{want: 1}, "")
			return errBroken
		}},
		{"whole", "succeeds", func(_ context.Context, _ *options, r *report) error {
			r.gpu = "a GPU"
			r.note("a note")
			r.figure("speed-up", 1.7, target{want: 1.8}, "%d s | %d s", 1, 2)
			return nil
		}},
	}
	for rounds, want := range map[int]string{
		8: "|---|\n",
		9: "|---|\n| **`make bench BENCHFLAGS='-only ^whole$'`** | | | **a GPU** |\n| speed-up | 1.700 | ≥ 1.8 (missed) | 1 s \\| 2 s |\n",
	} {
		if err := os.WriteFile(figuresPage, []byte("|---|\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		o := &options{page: true, rounds: rounds, group: "bench", only: regexp.MustCompile(""), parts: regexp.MustCompile("")}
		if err := runSections(t.Context(), o, all); !errors.Is(err, errBroken) {
			t.Errorf("%d rounds: got error %v, want %v", rounds, err, errBroken)
		}
		if got, err := os.ReadFile(figuresPage); err != nil || string(got) != want {
			t.Errorf("%d rounds: got %q, %v; want %q", rounds, got, err, want)
		}
	}
}

// TestPageNamesRealCommands checks that every benchmark command in the page is spelled
// as the program spells it. Otherwise its rows would never be replaced.
func TestPageNamesRealCommands(t *testing.T) {
	text, err := os.ReadFile(filepath.Join("..", figuresPage))
	if err != nil {
		t.Fatal(err)
	}
	known := []string{"go run ./bench real", "go run ./bench gpu", "go run ./bench recorded", "go run ./bench household", "go run ./bench stream", "go run ./bench start"}
	for group, all := range map[string][]section{"bench": sections(), "bench-recovery": recoverySections(), "bench-evening": eveningSections(), "bench-page": pageSections(), "bench-storage": storageSections(), "bench-quality": qualitySections()} {
		for _, s := range all {
			known = append(known, s.command(group, false))
		}
	}
	sources := regexp.MustCompile("(?m)^\\| \\*\\*`((?:make bench|go run ./bench)[^`]*)`\\*\\* \\|").FindAllStringSubmatch(string(text), -1)
	if len(sources) < 20 {
		t.Errorf("found only %d benchmark commands in %s", len(sources), figuresPage)
	}
	for _, m := range sources {
		if !slices.Contains(known, m[1]) {
			t.Errorf("%s has rows of %q, which is not a benchmark", figuresPage, m[1])
		}
	}
	if !strings.HasSuffix(string(text), "|\n") {
		t.Errorf("%s must end with a table, because new rows are appended", figuresPage)
	}
}
