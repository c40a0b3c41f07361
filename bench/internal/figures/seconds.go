// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"fmt"
	"regexp"
	"strings"
	"time"
)

// computedSuffix follows a time that is derived from another one.
const computedSuffix = " (computed)"

var timeGroups = strings.NewReplacer(
	"{time}", `(?P<time>[\d.]+ m?s)`,
	"{baseline}", `(?P<baseline>[\d.]+ m?s)`,
	"{dispatcher}", `(?P<dispatcher>[\d.]+ m?s)`,
)

// timing holds the times of one row in seconds. A time that the row lacks is 0.
type timing struct {
	time       float64
	baseline   float64
	dispatcher float64 // with one ComfyUI per GPU
}

// readTiming returns the times that a pattern finds in a row. Headline.Times describes the pattern.
func readTiming(pattern string, row Row) (timing, error) {
	expression, err := regexp.Compile(timeGroups.Replace(pattern))
	if err != nil {
		return timing{}, err
	}
	seconds := map[string]float64{}
	for i, text := range expression.FindStringSubmatch(row.String()) {
		if duration, err := time.ParseDuration(strings.ReplaceAll(text, " ", "")); err == nil {
			seconds[expression.SubexpNames()[i]] = duration.Seconds()
		}
	}
	if seconds["time"] == 0 {
		return timing{}, fmt.Errorf("%q finds no time in %q", pattern, row)
	}
	return timing{time: seconds["time"], baseline: seconds["baseline"], dispatcher: seconds["dispatcher"]}, nil
}

// formatSeconds returns a time for a table's cell, or a dash for 0.
func formatSeconds(seconds float64) string {
	switch {
	case seconds == 0:
		return "–"
	case seconds < 0.5:
		return fmt.Sprintf("%.3f s", seconds)
	}
	return fmt.Sprintf("%.1f s", seconds)
}

// renderHeadlines returns the table of main figures for SummaryPage, and the table for README.
func renderHeadlines(headlines []Headline, entries []*entry) (mainTable, readmeTable string, err error) {
	mainTable = "| case | baseline | distorch |\n|---|--:|--:|\n"
	readmeTable = "| on simulated GPUs | ComfyUI alone | one ComfyUI per GPU | distorch |\n" +
		"|---|--:|--:|--:|\n"
	for _, h := range headlines {
		e, measured, err := h.findTiming(entries)
		if err != nil {
			return "", "", fmt.Errorf("headline %q: %w", h.Title, err)
		}
		if h.Group != "" {
			mainTable += formatCells("**"+h.Group+"**", "", "")
		}
		baseline := formatSeconds(measured.baseline)
		if h.IsBaselineComputed {
			baseline += computedSuffix
		}
		mainTable += formatCells(e.linkMethod(h.Title, detailsLink), baseline, formatSeconds(measured.time))
		if h.ReadmeTitle != "" {
			perGPU := formatSeconds(measured.dispatcher)
			if h.PerGPUFraction > 0 {
				perGPU = formatSeconds(measured.baseline*h.PerGPUFraction) + computedSuffix
			}
			readmeTable += formatCells(h.ReadmeTitle, baseline, perGPU, formatSeconds(measured.time))
		}
	}
	return mainTable, readmeTable, nil
}

// findTiming returns the headline's only row, and its times.
func (h Headline) findTiming(entries []*entry) (*entry, timing, error) {
	selected, err := h.findEntries(entries)
	if err != nil {
		return nil, timing{}, err
	}
	if len(selected) > 1 {
		return nil, timing{}, fmt.Errorf("%q selects %d rows instead of one", h.Row, len(selected))
	}
	measured, err := readTiming(h.Times, selected[0].Row)
	return selected[0], measured, err
}

// renderSlowerCases returns a table of the compared rows that took longer than their baseline.
func renderSlowerCases(comparisons []Comparison, entries []*entry) (string, error) {
	var table strings.Builder
	table.WriteString("| case | benchmark | baseline | distorch |\n|---|---|--:|--:|\n")
	heading := "" // waits for the group's first slower case
	for _, c := range comparisons {
		if c.Group != "" {
			heading = formatCells("**"+c.Group+"**", "", "", "")
		}
		lines, err := c.renderSlowerRows(entries)
		if err != nil {
			return "", fmt.Errorf("comparison %q: %w", c.Row, err)
		}
		if lines != "" {
			table.WriteString(heading)
			table.WriteString(lines)
			heading = ""
		}
	}
	return table.String(), nil
}

// renderSlowerRows returns a table line for each selected row that is slower than its baseline. It returns an error
// if no row is selected, so that renaming a row cannot hide a loss.
func (c Comparison) renderSlowerRows(entries []*entry) (lines string, err error) {
	name, err := regexp.Compile("^(?:" + c.Row + ")$")
	if err != nil {
		return "", err
	}
	hasSelectedRow := false
	for _, e := range entries {
		if e.section != c.Section || !name.MatchString(e.Name) {
			continue
		}
		hasSelectedRow = true
		measured, err := readTiming(c.Times, e.Row)
		if err != nil {
			return "", err
		}
		if measured.time > measured.baseline*(1+c.Tolerance) {
			title := name.ReplaceAllString(e.Name, "$1")
			benchmark := e.linkBenchmark(detailsLink)
			lines += formatCells(title, benchmark, formatSeconds(measured.baseline), formatSeconds(measured.time))
		}
	}
	if !hasSelectedRow {
		return "", fmt.Errorf("the section %q has no such row", c.Section)
	}
	return lines, nil
}
