// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

const detailsHeader = "<!-- Generated. Do not edit. To update it, change " + DataFile + " and run: " + updateCommand + ` -->

# Measurements

This page has the measured figures with their methods. Only figures that users notice have a target, and the other rows explain them. The page ends with the [missed targets](#missed-targets). [Benchmarks](../docs/reference/benchmarks.md) has the main figures in seconds, and the limits of the simulation.

A bold row gives the command, the hardware and the commit of the rows below it. That commit has the measured code, or is the first that recorded the figures. **Later code has not been measured.**

Unless a method says otherwise, two sides run in alternating order after one warm-up round. A run that names no PyTorch version used 2.15 or 2.16. A ratio is the median over nine or more rounds, and a time is one side's median.
`

var (
	onlyFlag    = regexp.MustCompile(`.*-only \^(.*)\$.*`)
	suitePrefix = regexp.MustCompile(`.*go run \./bench `)
	notInAnchor = regexp.MustCompile(`[^\pL\pN_\-]`)
)

// entry is a row with its place in the data.
type entry struct {
	Row
	run     *Run
	section string
	reason  string // why the method is favourable, or ""
}

func (e *entry) isMissed() bool { return strings.HasSuffix(e.Target, MissedSuffix) }

// linkMethod returns text as a link to the entry's section. page is the path of detailsPage, or "" on that page.
func (e *entry) linkMethod(text, page string) string {
	anchor := notInAnchor.ReplaceAllString(strings.ReplaceAll(strings.ToLower(e.section), " ", "-"), "")
	return fmt.Sprintf("[%s](%s#%s)", text, page, anchor)
}

// linkBenchmark returns the short name of the entry's command as a link to its section.
func (e *entry) linkBenchmark(page string) string {
	name := suitePrefix.ReplaceAllString(onlyFlag.ReplaceAllString(e.run.Command, "$1"), "")
	return e.linkMethod("`"+name+"`", page)
}

// listEntries returns all rows in order. A favourable method marks a row's target as missed.
func (d *Data) listEntries() (entries []*entry, err error) {
	section := ""
	for _, t := range d.Tables {
		section = cmp.Or(t.Section, section)
		first := len(entries)
		for _, run := range t.Runs {
			for _, row := range run.Rows {
				entries = append(entries, &entry{Row: row, run: run, section: section})
			}
		}
		for _, mark := range t.Favourable {
			marked, err := mark.findEntries(entries[first:])
			if err != nil {
				return nil, err
			}
			for _, e := range marked {
				e.reason = mark.Reason
				if e.Target != "" {
					e.Target = strings.TrimSuffix(e.Target, MissedSuffix) + MissedSuffix
				}
			}
		}
	}
	return entries, nil
}

func (s Selector) findEntries(entries []*entry) (found []*entry, err error) {
	name, err := regexp.Compile("^(?:" + s.Row + ")$")
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if e.run.Command == s.Command && name.MatchString(e.Name) {
			found = append(found, e)
		}
	}
	if len(found) == 0 {
		return nil, fmt.Errorf("`%s` has no row %q", s.Command, s.Row)
	}
	return found, nil
}

// renderPages returns the new text of each page by path. It reads the hand-written parts from the repository at root.
func (d *Data) renderPages(root string) (map[string]string, error) {
	entries, err := d.listEntries()
	if err != nil {
		return nil, err
	}
	mainTable, readmeTable, err := renderHeadlines(d.Headlines, entries)
	if err != nil {
		return nil, err
	}
	slowerTable, err := renderSlowerCases(slices.DeleteFunc(slices.Clone(d.Comparisons), d.awaitsFirstRun), entries)
	if err != nil {
		return nil, err
	}
	own, worstCases, err := d.listTargets(entries)
	if err != nil {
		return nil, err
	}
	targets := slices.Concat(own, worstCases)
	readme, err := os.ReadFile(filepath.Join(root, ReadmePage))
	if err != nil {
		return nil, err
	}
	oldSummary, err := os.ReadFile(filepath.Join(root, SummaryPage))
	if err != nil {
		return nil, err
	}
	summary := replaceBlock(string(oldSummary), "main figures", mainTable)
	summary = replaceBlock(summary, "slower cases", slowerTable)
	summary = replaceBlock(summary, "missed targets", renderMissCount(targets))
	return map[string]string{
		ReadmePage:  replaceBlock(string(readme), "times", readmeTable),
		SummaryPage: summary,
		detailsPage: d.renderDetails(entries) + renderWorstCases(worstCases) + "\n## Missed targets\n\n" + renderMisses(targets),
	}, nil
}

// awaitsFirstRun reports whether a comparison's section has a method but no run.
func (d *Data) awaitsFirstRun(c Comparison) bool {
	return slices.ContainsFunc(d.Tables, func(t *Table) bool { return t.Section == c.Section && len(t.Runs) == 0 })
}

// replaceBlock replaces a generated block of page. It appends a missing block, so a page without it is stale.
func replaceBlock(page, name, text string) string {
	begin, end := fmt.Sprintf("<!-- %s: %s -->\n", name, updateCommand), fmt.Sprintf("<!-- end of %s -->\n", name)
	before, _, _ := strings.Cut(page, begin)
	_, after, _ := strings.Cut(page, end)
	return before + begin + text + end + after
}

// renderMissCount returns the sentence of SummaryPage that counts the missed targets.
func renderMissCount(targets []*entry) string {
	misses := 0
	for _, e := range targets {
		if e.isMissed() {
			misses++
		}
	}
	return fmt.Sprintf("Of %d figures with a target, [%d count as missed](%s#missed-targets).\n",
		len(targets), misses, detailsLink)
}

// renderMisses returns a table of the rows that miss by their value, and one of those with a favourable method.
func renderMisses(targets []*entry) string {
	var byValue, byMethod []string
	for _, e := range targets {
		benchmark := e.linkBenchmark("")
		target := strings.TrimSuffix(e.Target, MissedSuffix)
		if e.reason != "" {
			byMethod = append(byMethod, formatCells(benchmark, e.Name, e.Value, target, e.reason))
		} else if e.isMissed() {
			byValue = append(byValue, formatCells(benchmark, e.Name, e.Value, target))
		}
	}
	text := fmt.Sprintf("Of %d figures with a target, %d miss it:\n\n| benchmark | figure | measured | target |\n|---|---|--:|---|\n%s",
		len(targets), len(byValue), strings.Join(byValue, ""))
	if len(byMethod) > 0 {
		text += fmt.Sprintf("\nAnother %d count as missed whatever their value, because their method is favourable:\n\n"+
			"| benchmark | figure | measured | target | reason |\n|---|---|--:|---|---|\n%s", len(byMethod), strings.Join(byMethod, ""))
	}
	return text
}

// renderDetails returns detailsPage without its worst cases and missed targets. entries is the result of listEntries.
func (d *Data) renderDetails(entries []*entry) string {
	var page strings.Builder
	page.WriteString(detailsHeader)
	for _, t := range d.Tables {
		if t.Section != "" {
			fmt.Fprintf(&page, "\n## %s\n", t.Section)
		}
		fmt.Fprintf(&page, "\n%s\n\n", strings.TrimSpace(t.Method))
		if len(t.Runs) == 0 {
			page.WriteString("No run has been recorded.\n")
			continue
		}
		page.WriteString("| figure | measured | target | details |\n|---|--:|---|---|\n")
		for _, run := range t.Runs {
			command := "`" + run.Command + "`"
			if run.Command == "" {
				command = "command not recorded"
			}
			commit := cmp.Or(run.Commit, "not recorded")
			fmt.Fprintf(&page, "| **%s** | | | **%s; commit %s** |\n", command, run.Hardware, commit)
			for _, e := range entries[:len(run.Rows)] {
				details := e.Details
				if e.reason != "" {
					details = strings.TrimPrefix(details+"<br>", "<br>") + "**Favourable method:** " + e.reason
				}
				page.WriteString(formatCells(e.Name, e.Value, e.Target, details))
			}
			entries = entries[len(run.Rows):]
		}
	}
	return page.String()
}

// formatCells returns one line of a Markdown table.
func formatCells(cells ...string) string {
	for i, cell := range cells {
		cells[i] = strings.ReplaceAll(cell, "|", `\|`)
	}
	return "| " + strings.Join(cells, " | ") + " |\n"
}
