// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package figures stores the measured figures in one data file, and generates README's table of times
// and the manual's pages of benchmarks from it.
//
// Only the benchmarks import it. It imports no other package of distorch.
package figures

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pelletier/go-toml/v2"
)

// These paths are relative to the repository's root.
const (
	DataFile    = "bench/figures.toml"
	ReadmePage  = "README.md"
	SummaryPage = "docs/reference/benchmarks.md"
	detailsPage = "bench/measurements.md"
)

// detailsLink is the path of detailsPage from the folder of SummaryPage.
const detailsLink = "../../" + detailsPage

// MissedSuffix ends the target of a row whose value does not meet it.
const MissedSuffix = " (missed)"

const (
	updateCommand = "go test ./bench/internal/figures -update"
	dataHeader    = "# The measured figures. bench/internal/figures/data.go describes the fields.\n# After an edit, run: " + updateCommand + "\n\n"
)

// Data is the content of DataFile.
type Data struct {
	Headlines   []Headline   `toml:"headline,omitempty"`
	Comparisons []Comparison `toml:"comparison,omitempty"`
	WorstCases  []WorstCase  `toml:"worst_case,omitempty"`
	Tables      []*Table     `toml:"table"`
}

// Selector selects rows of one command. A selector without a row is an error, so that renaming a row
// cannot remove a headline or a miss.
type Selector struct {
	Command string `toml:"command"`
	Row     string `toml:"row"` // a regular expression for the whole name
}

// Headline is a main figure of SummaryPage. It reads its times from exactly one row.
type Headline struct {
	Group string `toml:"group,omitempty"` // begins a group of headlines
	Title string `toml:"title"`
	Selector
	// Times is a regular expression for a part of Row.String. In it, {time} and the optional {baseline} and
	// {dispatcher} each stand for a number with the unit s or ms.
	Times string `toml:"times"`
	// IsBaselineComputed marks a baseline that is a multiple of one prompt's time, and was not timed as a whole.
	IsBaselineComputed bool `toml:"computed_baseline,omitempty"`
	// ReadmeTitle also puts the headline into README, under this title. The baseline must be ComfyUI alone.
	ReadmeTitle string `toml:"readme_title,omitempty"`
	// PerGPUFraction is the fraction of the baseline that one ComfyUI per GPU would need, for README.
	// It is 0 if Times has {dispatcher}, or if that time cannot be computed from the baseline.
	PerGPUFraction float64 `toml:"per_gpu_fraction,omitempty"`
}

// Comparison selects rows that have a time and a baseline. SummaryPage lists those in which the time is longer,
// so that a new run cannot leave a loss out.
type Comparison struct {
	Group   string `toml:"group,omitempty"` // begins a group of comparisons
	Section string `toml:"section"`
	// Row is a regular expression for the whole name. Its first group is the title of the case.
	Row   string `toml:"row"`
	Times string `toml:"times"` // as in Headline, but {baseline} is required
	// Tolerance is the fraction by which a time may exceed its baseline without being listed.
	Tolerance float64 `toml:"tolerance,omitempty"`
}

// WorstCase is one target for many rows, also of several commands. The worst of their values must meet it.
type WorstCase struct {
	Title   string  `toml:"title"`
	Section string  `toml:"section"`
	Row     string  `toml:"row"` // a regular expression for the whole name
	Limit   float64 `toml:"limit"`
	IsMax   bool    `toml:"is_max,omitempty"` // no value may be above Limit, instead of below it
}

// Table has the runs that share a method.
type Table struct {
	Section string `toml:"section,omitempty"` // a heading, or "" to continue the previous section
	Method  string `toml:"method,multiline"`  // Markdown, with links relative to the pages
	// CommandParts select this table for the first rows of each command that contains one of them.
	CommandParts []string     `toml:"command_parts,omitempty"`
	Favourable   []Favourable `toml:"favourable,omitempty"`
	Runs         []*Run       `toml:"run"`
}

// Favourable marks rows that meet their target only by a favourable method. They count as missed
// whatever their value is, if they have a target. Record keeps the mark, so delete it when the method is corrected.
type Favourable struct {
	Selector
	Reason string `toml:"reason"`
}

// Run has the rows that one command measured on one machine.
type Run struct {
	Command  string `toml:"command"` // "" if it is unknown
	Hardware string `toml:"hardware"`
	// Commit has the measured code, as FindCommit names it, or first recorded the rows. It is "" if it is unknown.
	Commit string `toml:"commit"`
	Rows   []Row  `toml:"rows,inline,multiline"`
}

// Row is one figure, as a benchmark prints it.
type Row struct {
	Name    string `toml:"name"`
	Value   string `toml:"value"`
	Target  string `toml:"target,omitempty"` // may end in MissedSuffix
	Details string `toml:"details,omitempty"`
}

// String returns the fields with " | " between them.
func (r Row) String() string {
	return strings.Join([]string{r.Name, r.Value, r.Target, r.Details}, " | ")
}

// Load reads DataFile in the repository at root.
func Load(root string) (*Data, error) {
	text, err := os.ReadFile(filepath.Join(root, DataFile))
	if err != nil {
		return nil, fmt.Errorf("read the figures: %w; run this in the repository", err)
	}
	d := &Data{}
	if err := toml.NewDecoder(bytes.NewReader(text)).DisallowUnknownFields().Decode(d); err != nil {
		return nil, fmt.Errorf("parse %s: %w", DataFile, err)
	}
	return d, nil
}

// Runs returns the runs of all tables.
func (d *Data) Runs() (runs []*Run) {
	for _, t := range d.Tables {
		runs = append(runs, t.Runs...)
	}
	return runs
}

// Record replaces the rows that the run's command measured before, on any hardware, and regenerates the pages.
func Record(root string, measured Run) error {
	d, err := Load(root)
	if err != nil {
		return err
	}
	d.replaceRows(measured)
	return d.save(root)
}

// replaceRows keeps each row in the table that has its method. A row with a new name follows the row before it.
// The rows of a new command go to the table that has a part of it in CommandParts, or else to the last table.
func (d *Data) replaceRows(measured Run) {
	isReplaced := func(r *Run) bool { return r.Command == measured.Command }
	if len(d.Tables) == 0 {
		d.Tables = []*Table{{}}
	}
	if !slices.ContainsFunc(d.Runs(), isReplaced) {
		destination := d.Tables[len(d.Tables)-1]
		for _, t := range d.Tables {
			if slices.ContainsFunc(t.CommandParts, func(part string) bool { return strings.Contains(measured.Command, part) }) {
				destination = t
			}
		}
		destination.Runs = append(destination.Runs, &Run{Command: measured.Command})
	}
	var current *Run
	destinations := map[string]*Run{} // by row name: the command's first run in that row's table
	for _, t := range slices.Backward(d.Tables) {
		for _, run := range t.Runs {
			if !isReplaced(run) {
				continue
			}
			current = t.Runs[slices.IndexFunc(t.Runs, isReplaced)]
			for _, row := range run.Rows {
				destinations[row.Name] = current
			}
			run.Hardware = measured.Hardware
			run.Commit = measured.Commit
			run.Rows = nil
		}
	}
	for _, row := range measured.Rows {
		if run, ok := destinations[row.Name]; ok {
			current = run
		}
		current.Rows = append(current.Rows, row)
	}
	for _, t := range d.Tables {
		t.Runs = slices.DeleteFunc(t.Runs, func(r *Run) bool { return len(r.Rows) == 0 })
	}
}

// save writes the data file before the pages, so that an outdated selector does not lose a long measurement.
func (d *Data) save(root string) error {
	text, err := toml.Marshal(d)
	if err != nil {
		return fmt.Errorf("encode %s: %w", DataFile, err)
	}
	if err := os.WriteFile(filepath.Join(root, DataFile), append([]byte(dataHeader), text...), 0o644); err != nil {
		return err
	}
	pages, err := d.renderPages(root)
	if err != nil {
		return fmt.Errorf("the figures are saved, but the pages are stale: %w; correct %s and run `%s`", err, DataFile, updateCommand)
	}
	for name, page := range pages {
		if err := os.WriteFile(filepath.Join(root, name), []byte(page), 0o644); err != nil {
			return err
		}
	}
	return nil
}
