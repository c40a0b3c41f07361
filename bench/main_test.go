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

	"github.com/distorch/distorch/bench/internal/figures"
	"github.com/distorch/distorch/bench/internal/harness"
)

func loadRuns(t *testing.T, root string) []*figures.Run {
	t.Helper()
	data, err := figures.Load(root)
	if err != nil {
		t.Fatal(err)
	}
	return data.Runs()
}

// TestPageRecordsCompleteSections checks that -page records the figures of a section, but
// not its notes, a failed section or a run with too few rounds.
func TestPageRecordsCompleteSections(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("GIT_CEILING_DIRECTORIES", filepath.Dir(dir)) // The run has no commit, even inside a checkout.
	for _, file := range []string{figures.DataFile, figures.SummaryPage, figures.ReadmePage} {
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, nil, 0o644)); err != nil {
			t.Fatal(err)
		}
	}
	errBroken := errors.New("broken")
	all := []harness.Section{
		{Name: "broken", Title: "fails", Run: func(_ context.Context, _ *harness.Options, r *harness.Report) error {
			r.Figure("partial", 1, harness.Target{Want: 1}, "")
			return errBroken
		}},
		{Name: "whole", Title: "succeeds", Run: func(_ context.Context, _ *harness.Options, r *harness.Report) error {
			r.GPU = "a GPU"
			r.Note("a note")
			r.Figure("speed-up", 1.7, harness.Target{Want: 1.8}, "%d s | %d s", 1, 2)
			return nil
		}},
	}
	for rounds, want := range map[int][]*figures.Run{
		8: nil,
		9: {{
			Command: "make bench BENCHFLAGS='-only ^whole$'", Hardware: "a GPU",
			Rows: []figures.Row{{Name: "speed-up", Value: "1.700", Target: "≥ 1.8 (missed)", Details: "1 s | 2 s"}},
		}},
	} {
		if err := os.WriteFile(figures.DataFile, nil, 0o644); err != nil {
			t.Fatal(err)
		}
		o := &harness.Options{Page: true, Rounds: rounds, Only: regexp.MustCompile(""), Parts: regexp.MustCompile("")}
		if err := runSuite(t.Context(), o, suite{sections: all}); !errors.Is(err, errBroken) {
			t.Errorf("%d rounds: got error %v, want %v", rounds, err, errBroken)
		}
		if diff := cmp.Diff(want, loadRuns(t, ".")); diff != "" {
			t.Errorf("%d rounds: -want +got:\n%s", rounds, diff)
		}
	}
}

// TestPageNamesRealCommands checks that every recorded benchmark command is spelled
// as the program spells it. Otherwise its rows would never be replaced.
func TestPageNamesRealCommands(t *testing.T) {
	var known []string
	for _, s := range listSuites() {
		for _, section := range s.sections {
			known = append(known, s.command(section.Name))
		}
	}
	found := 0
	for _, run := range loadRuns(t, "..") {
		if !strings.HasPrefix(run.Command, "make bench") && !strings.HasPrefix(run.Command, "go run ./bench") {
			continue
		}
		found++
		if !slices.Contains(known, run.Command) {
			t.Errorf("%s has rows of %q, which is not a benchmark", figures.DataFile, run.Command)
		}
	}
	if found < 20 {
		t.Errorf("found only %d benchmark commands in %s", found, figures.DataFile)
	}
}
