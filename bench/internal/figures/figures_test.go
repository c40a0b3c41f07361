// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

var update = flag.Bool("update", false, "format the data file and regenerate the pages")

func readFile(t *testing.T, root, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestPagesAreCurrent(t *testing.T) {
	const root = "../../.."
	d, err := Load(root)
	if err == nil && *update {
		err = d.save(root)
	}
	if err != nil {
		t.Fatal(err)
	}
	pages, err := d.renderPages(readFile(t, root, SummaryPage))
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range pages {
		if diff := cmp.Diff(want, readFile(t, root, name)); diff != "" {
			t.Errorf("%s is stale; run `%s` (-want +got):\n%s", name, updateCommand, diff)
		}
	}
}

// TestReplaceRows checks that a command's rows replace its former ones on every hardware and stay with
// their method, that other rows stay, and that the rows of a new command come last.
func TestReplaceRows(t *testing.T) {
	newRun := func(command, hardware string, names ...string) *Run {
		run := &Run{Command: command, Hardware: hardware}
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
		d.replaceRows(run.Command, run.Hardware, run.Rows)
	}
	want := []*Table{
		{Method: "reading", Runs: []*Run{newRun("files", "c", "open", "cold", "warm"), newRun("copy", "a", "rate")}},
		{Method: "parsing", Runs: []*Run{newRun("files", "c", "header", "index"), newRun("isa", "a", "avx2")}},
	}
	if diff := cmp.Diff(want, d.Tables); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

// newRepository returns a folder in which the row "queue" is a headline, and "pause" has a favourable method.
func newRepository(t *testing.T) string {
	root := t.TempDir()
	for name, text := range map[string]string{
		SummaryPage: replaceBlock("Before.\n", "main figures", "old\n") + "After.\n",
		DataFile: `headline = [{title = "A queue", command = "run", row = "queue", times = "{baseline} and {time}"}]
[[table]]
section = "Two PCs"
favourable = [{command = "run", row = "pause", reason = "A best case."}]`,
	} {
		file := filepath.Join(root, name)
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return root
}

func TestRecordUpdatesHeadlinesAndMisses(t *testing.T) {
	root := newRepository(t)
	for _, c := range []struct {
		queue            Row
		headline, misses string
	}{
		{Row{"queue", "2", "", "12 s and 6 s"}, "6.0 s | 12.0 s | ", "Of 1 figures with a target, 0 miss"},
		{Row{"queue", "1.2", "≥ 2 (missed)", "12 s and 10.04 s"}, "10.0 s | 12.0 s | missed", ") | queue | 1.2 | ≥ 2 |\n"},
		{Row{"queue", "48", "≥ 2", "12 s and 250 ms"}, "0.250 s | 12.0 s | met", "Of 2 figures with a target, 0 miss"},
	} {
		if err := Record(root, "run", "a CPU", []Row{c.queue, {"pause", "0.9", "≤ 1", "a | b"}}); err != nil {
			t.Fatal(err)
		}
		pages := readFile(t, root, SummaryPage) + readFile(t, root, detailsPage)
		for _, want := range []string{
			"Before.\n<!-- main figures",
			"|---|\n| [A queue](measurements.md#two-pcs) | " + c.headline + " |\n<!-- end of main figures -->\nAfter.\n",
			c.misses,
			"| [`run`](measurements.md#two-pcs) | pause | 0.9 | ≤ 1 | A best case. |",
			"| **`run`** | | | **a CPU** |\n| " + c.queue.String() + " |\n",
			`| pause | 0.9 | ≤ 1 (missed) | a \| b<br>**Favourable method:** A best case. |`,
		} {
			if strings.Count(pages, want) != 1 {
				t.Errorf("want %q once in:\n%s", want, pages)
			}
		}
	}
}

func TestRecordReportsOutdatedSelectorsAndSavesTheRows(t *testing.T) {
	queue, pause := Row{Name: "queue", Details: "2 s and 1 s"}, Row{Name: "pause"}
	for want, rows := range map[string][]Row{
		`no row "pause"`: {queue, {Name: "pause, renamed"}},
		`no row "queue"`: {pause},
		"selects 2 rows": {queue, queue, pause},
		"finds no time":  {{Name: "queue", Details: "1 s against 2 s"}, pause},
	} {
		root := newRepository(t)
		if err := Record(root, "run", "a CPU", rows); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want %q", err, want)
		}
		d, err := Load(root)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff([]*Run{{"run", "a CPU", rows}}, d.Runs()); diff != "" {
			t.Errorf("%s: -want +got:\n%s", want, diff)
		}
	}
}
