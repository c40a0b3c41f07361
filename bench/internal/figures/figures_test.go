// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

const repositoryRoot = "../../.."

var update = flag.Bool("update", false, "format the data file and regenerate the pages")

func readFile(t *testing.T, root, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func writeFile(t *testing.T, root, name, text string) {
	t.Helper()
	file := filepath.Join(root, name)
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

func TestPagesAreCurrent(t *testing.T) {
	d, err := Load(repositoryRoot)
	if err == nil && *update {
		err = d.save(repositoryRoot)
	}
	if err != nil {
		t.Fatal(err)
	}
	pages, err := d.renderPages(repositoryRoot)
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range pages {
		if diff := cmp.Diff(want, readFile(t, repositoryRoot, name)); diff != "" {
			t.Errorf("%s is stale; run `%s` (-want +got):\n%s", name, updateCommand, diff)
		}
	}
}

// TestDataIsComplete checks that each run names its commit, and that no comparison with ComfyUI can be missing
// from the slower cases.
func TestDataIsComplete(t *testing.T) {
	d, err := Load(repositoryRoot)
	if err != nil {
		t.Fatal(err)
	}
	for _, run := range d.Runs() {
		if run.Commit == "" {
			t.Errorf("%s: a run of %q has no commit; add the commit of the measured code", DataFile, run.Command)
		}
	}
	entries, err := d.listEntries()
	if err != nil {
		t.Fatal(err)
	}
	dividesByComfyUI := regexp.MustCompile(`÷ (ComfyUI alone|local ComfyUI|ComfyUI's own)$`)
	hasOwnLoaders := regexp.MustCompile(`bench-evening.*\^(unchanged|queue)-`)
	for _, e := range entries {
		isUnchangedGain := hasOwnLoaders.MatchString(e.run.Command) && strings.HasSuffix(e.Name, ": gain")
		isCompared := slices.ContainsFunc(d.Comparisons, func(c Comparison) bool {
			return c.Section == e.section && c.Tolerance == 0 && regexp.MustCompile("^(?:"+c.Row+")$").MatchString(e.Name)
		})
		if (isUnchangedGain || dividesByComfyUI.MatchString(e.Name)) && !isCompared {
			t.Errorf("%s: no comparison selects %q of %q; add one", DataFile, e.Name, e.run.Command)
		}
	}
}

// TestFewFiguresHaveATarget keeps the list of targets short enough to be read.
func TestFewFiguresHaveATarget(t *testing.T) {
	const maxTargets = 45
	d, err := Load(repositoryRoot)
	if err != nil {
		t.Fatal(err)
	}
	entries, err := d.listEntries()
	if err != nil {
		t.Fatal(err)
	}
	own, worstCases, err := d.listTargets(entries)
	if n := len(own) + len(worstCases); err != nil || n > maxTargets {
		t.Errorf("%s has %d targets (%v), want at most %d; keep those that users notice, or let rows share a worst_case", DataFile, n, err, maxTargets)
	}
}

func TestWorstCaseJudgesTheWorstSelectedRow(t *testing.T) {
	entries := []*entry{
		{Row: Row{Name: "a: gain", Value: "1.5"}, section: "One", reason: "A best case."},
		{Row: Row{Name: "b: gain", Value: "0.9"}, section: "One"},
		{Row: Row{Name: "c: gain", Value: "1.2"}, section: "One"},
		{Row: Row{Name: "d: RAM", Value: "0.1 GB"}, section: "One"},
		{Row: Row{Name: "e: gain", Value: "0.2"}, section: "Two"},
	}
	for _, c := range []struct {
		row          string
		limit        float64
		isMax        bool
		want, reason string
	}{
		{".*: gain", 0.98, false, "worst | 0.9 | ≥ 0.98 (missed) | b: gain", ""},
		{"[bc]: gain", 0.9, false, "worst | 0.9 | ≥ 0.9 | b: gain", ""},
		{"[bc]: gain", 1.05, true, "worst | 1.2 | ≤ 1.05 (missed) | c: gain", ""},
		{".*: gain", 0.8, false, "worst | 0.9 | ≥ 0.8 (missed) | b: gain", "A best case."},
	} {
		worst, err := WorstCase{"worst", "One", c.row, c.limit, c.isMax}.findWorst(entries)
		if err != nil || worst.String() != c.want || worst.reason != c.reason {
			t.Errorf("%+v: got %+v, %v", c, worst, err)
		}
	}
	for _, row := range []string{"renamed", "d: RAM"} {
		if _, err := (WorstCase{Section: "One", Row: row}).findWorst(entries); err == nil {
			t.Errorf("the selector %q gives no error", row)
		}
	}
}

// TestReplaceRows checks that a command's rows replace its former ones on every hardware and stay with
// their method, that other rows stay, and that the rows of a new command come last.
func TestReplaceRows(t *testing.T) {
	newRun := func(command, hardware string, names ...string) *Run {
		run := &Run{Command: command, Hardware: hardware, Commit: "measured on " + hardware}
		for _, name := range names {
			run.Rows = append(run.Rows, Row{Name: name, Value: "on " + hardware})
		}
		return run
	}
	d := &Data{Tables: []*Table{
		{Method: "reading", Runs: []*Run{newRun("files", "a", "cold"), newRun("copy", "a", "rate"), newRun("files", "b", "gone", "warm")}},
		{Method: "parsing", Runs: []*Run{newRun("files", "a", "header")}},
	}}
	for _, run := range []*Run{newRun("isa", "a", "avx2"), newRun("files", "c", "open", "cold", "header", "index", "warm")} {
		d.replaceRows(*run)
	}
	want := []*Table{
		{Method: "reading", Runs: []*Run{newRun("files", "c", "open", "cold", "warm"), newRun("copy", "a", "rate")}},
		{Method: "parsing", Runs: []*Run{newRun("files", "c", "header", "index"), newRun("isa", "a", "avx2")}},
	}
	if diff := cmp.Diff(want, d.Tables); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

// newRepository returns a folder in which the row "queue" is a headline, "pause" has a favourable method, and
// the rows that end in ": ratio" are compared with a tolerance of 10 %.
func newRepository(t *testing.T) string {
	root := t.TempDir()
	writeFile(t, root, ReadmePage, "")
	writeFile(t, root, SummaryPage, replaceBlock("Before.\n", "main figures", "old\n")+"After.\n")
	writeFile(t, root, DataFile, `
[[headline]]
title = "A queue"
command = "run"
row = "queue"
times = "{baseline} and {time}"
readme_title = "Eight images"
per_gpu_fraction = 0.25
[[comparison]]
group = "Against one PC"
section = "Two PCs"
row = "(.*): ratio"
times = "{time} and {baseline}"
tolerance = 0.1
[[table]]
section = "Two PCs"
favourable = [{command = "run", row = "pause", reason = "A best case."}]`)
	return root
}

var (
	queueRow = Row{Name: "queue", Details: "2 s and 1 s"}
	pauseRow = Row{"pause", "0.9", "≤ 1", "a | b"}
	ratioRow = Row{Name: "warm: ratio", Details: "1 s and 2 s"}
)

func newMeasuredRun(rows ...Row) Run {
	return Run{Command: "run", Hardware: "a CPU", Commit: "0123abcd", Rows: rows}
}

func requireOnce(t *testing.T, root, page string, parts ...string) {
	t.Helper()
	text := readFile(t, root, page)
	for _, part := range parts {
		if strings.Count(text, part) != 1 {
			t.Errorf("want %q once in %s:\n%s", part, page, text)
		}
	}
}

func TestRecordUpdatesHeadlinesAndMisses(t *testing.T) {
	root := newRepository(t)
	for _, c := range []struct {
		queue               Row
		time, count, misses string
	}{
		{Row{"queue", "2", "", "12 s and 6 s"}, "6.0 s", "Of 1 figures with a target, [1 ", "target, 0 miss"},
		{Row{"queue", "1.2", "≥ 2 (missed)", "12 s and 10.04 s"}, "10.0 s", "[2 count", ") | queue | 1.2 | ≥ 2 |\n"},
		{Row{"queue", "16", "≥ 2", "12 s and 0.74 s"}, "0.7 s", "Of 2 figures with a target, [1 ", "target, 0 miss"},
		{Row{"queue", "48", "≥ 2", "12 s and 250 ms"}, "0.250 s", "Of 2 figures with a target, [1 ", "target, 0 miss"},
	} {
		if err := Record(root, newMeasuredRun(c.queue, pauseRow, ratioRow)); err != nil {
			t.Fatal(err)
		}
		requireOnce(t, root, ReadmePage, "| Eight images | 12.0 s | 3.0 s (computed) | "+c.time+" |\n")
		requireOnce(t, root, SummaryPage,
			"Before.\n<!-- main figures",
			"| [A queue](../../bench/measurements.md#two-pcs) | 12.0 s | "+c.time+" |\n<!-- end of main figures -->\nAfter.\n",
			c.count,
		)
		requireOnce(t, root, detailsPage,
			c.misses,
			"| [`run`](#two-pcs) | pause | 0.9 | ≤ 1 | A best case. |",
			"| **`run`** | | | **a CPU; commit 0123abcd** |\n| "+c.queue.String()+" |\n",
			`| pause | 0.9 | ≤ 1 (missed) | a \| b<br>**Favourable method:** A best case. |`,
		)
	}
}

func TestFirstRunOfASectionHasAMeasuredDispatcher(t *testing.T) {
	root := newRepository(t)
	const tables = `
[[comparison]]
section = "Queues"
row = "(.*): gain"
times = "alone {baseline}.* distorch {time}"
[[table]]
section = "Queues"
command_parts = ["queue-"]
[[table]]
section = "Others"`
	writeFile(t, root, DataFile, tables)
	if err := Record(root, newMeasuredRun(queueRow)); err != nil {
		t.Fatal(err)
	}
	requireOnce(t, root, detailsPage, "No run has been recorded.\n\n## Others")

	writeFile(t, root, DataFile, `
[[headline]]
command = "queue-klein"
row = "klein: gain"
times = "alone {baseline}, dispatcher {dispatcher}, distorch {time}"
computed_baseline = true
readme_title = "Eight images"`+tables)
	row := Row{Name: "klein: gain", Details: "alone 8 s, dispatcher 5 s, distorch 9 s"}
	if err := Record(root, Run{Command: "queue-klein", Rows: []Row{row}}); err != nil {
		t.Fatal(err)
	}
	requireOnce(t, root, ReadmePage, "| Eight images | 8.0 s (computed) | 5.0 s | 9.0 s |")
	requireOnce(t, root, SummaryPage, "#queues) | 8.0 s (computed) | 9.0 s |")
	requireOnce(t, root, SummaryPage, "| klein | [`queue-klein`](../../bench/measurements.md#queues) | 8.0 s | 9.0 s |")
}

func TestRecordListsExactlyTheSlowerCases(t *testing.T) {
	root := newRepository(t)
	withinTolerance := Row{Name: "edited: ratio", Details: "10.9 s and 10 s"}
	slower := Row{Name: "cold: ratio", Details: "11.1 s and 10 s"}
	if err := Record(root, newMeasuredRun(queueRow, pauseRow, ratioRow, withinTolerance, slower)); err != nil {
		t.Fatal(err)
	}
	requireOnce(t, root, SummaryPage, "--:|\n| **Against one PC** |  |  |  |\n"+
		"| cold | [`run`](../../bench/measurements.md#two-pcs) | 10.0 s | 11.1 s |\n<!-- end of slower cases -->")

	if err := Record(root, newMeasuredRun(queueRow, pauseRow, ratioRow)); err != nil {
		t.Fatal(err)
	}
	requireOnce(t, root, SummaryPage, "--:|\n<!-- end of slower cases -->")
}

func TestRecordReportsOutdatedSelectorsAndSavesTheRows(t *testing.T) {
	for want, rows := range map[string][]Row{
		`no row "pause"`:            {queueRow, {Name: "pause, renamed"}, ratioRow},
		`no row "queue"`:            {pauseRow, ratioRow},
		"selects 2 rows":            {queueRow, queueRow, pauseRow, ratioRow},
		`no time in "queue`:         {{Name: "queue", Details: "1 s against 2 s"}, pauseRow, ratioRow},
		`"Two PCs" has no such row`: {queueRow, pauseRow},
		`no time in "cold`:          {queueRow, pauseRow, ratioRow, {Name: "cold: ratio", Details: "slow"}},
	} {
		root := newRepository(t)
		run := newMeasuredRun(rows...)
		if err := Record(root, run); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want %q", err, want)
		}
		d, err := Load(root)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff([]*Run{&run}, d.Runs()); diff != "" {
			t.Errorf("%s: -want +got:\n%s", want, diff)
		}
	}
}
