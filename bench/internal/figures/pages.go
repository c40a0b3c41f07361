// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"cmp"
	"fmt"
	"path"
	"regexp"
	"strings"
	"time"
)

const detailsHeader = "<!-- Generated. Do not edit. To update it, change " + DataFile + " and run: " + updateCommand + ` -->

# Measurements

This page has every measured figure with its method. A bold row gives the command and the hardware of the rows below it. [Benchmarks](benchmarks.md) has the main figures, the missed targets and the common method.
`

var (
	onlyFlag    = regexp.MustCompile(`.*-only \^(.*)\$.*`)
	notInAnchor = regexp.MustCompile(`[^\pL\pN_\-]`)
	timeGroups  = strings.NewReplacer("{time}", `(?P<time>[\d.]+ m?s)`, "{baseline}", `(?P<baseline>[\d.]+ m?s)`)
)

// entry is a row with its place in the data.
type entry struct {
	Row
	run     *Run
	section string
	reason  string // why the method is favourable, or ""
}

func (e *entry) isMissed() bool { return strings.HasSuffix(e.Target, MissedSuffix) }

// linkMethod returns text as a link to the entry's section.
func (e *entry) linkMethod(text string) string {
	anchor := notInAnchor.ReplaceAllString(strings.ReplaceAll(strings.ToLower(e.section), " ", "-"), "")
	return fmt.Sprintf("[%s](%s#%s)", text, path.Base(detailsPage), anchor)
}

// listEntries returns all rows in order. Rows with a favourable method have a missed target.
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
				e.Target, e.reason = strings.TrimSuffix(e.Target, MissedSuffix)+MissedSuffix, mark.Reason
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

// renderPages returns both pages by path. summary is the present text of SummaryPage.
func (d *Data) renderPages(summary string) (map[string]string, error) {
	entries, err := d.listEntries()
	if err != nil {
		return nil, err
	}
	headlines := []string{"| case | time | baseline | target |\n|---|--:|--:|---|\n"}
	for _, h := range d.Headlines {
		lines, err := h.render(entries)
		if err != nil {
			return nil, fmt.Errorf("headline %q: %w", h.Title, err)
		}
		headlines = append(headlines, lines)
	}
	summary = replaceBlock(summary, "main figures", strings.Join(headlines, ""))
	summary = replaceBlock(summary, "missed targets", renderMisses(entries))
	return map[string]string{SummaryPage: summary, detailsPage: d.renderDetails(entries)}, nil
}

// replaceBlock replaces a generated block of page. It appends a missing block, so a page without it is stale.
func replaceBlock(page, name, text string) string {
	begin, end := fmt.Sprintf("<!-- %s: %s -->\n", name, updateCommand), fmt.Sprintf("<!-- end of %s -->\n", name)
	before, _, _ := strings.Cut(page, begin)
	_, after, _ := strings.Cut(page, end)
	return before + begin + text + end + after
}

func (h Headline) render(entries []*entry) (lines string, err error) {
	found, err := h.findEntries(entries)
	if err != nil {
		return "", err
	}
	if len(found) > 1 {
		return "", fmt.Errorf("%q selects %d rows instead of one", h.Row, len(found))
	}
	e, status := found[0], ""
	times, err := h.readTimes(e.Row)
	if err != nil {
		return "", err
	}
	switch {
	case h.HasNoTarget || e.Target == "":
	case e.isMissed():
		status = "missed"
	default:
		status = "met"
	}
	if h.Group != "" {
		lines = formatCells("**"+h.Group+"**", "", "", "")
	}
	return lines + formatCells(e.linkMethod(h.Title), times["time"], times["baseline"], status), nil
}

// readTimes returns the row's "time" and "baseline" in seconds.
func (h Headline) readTimes(row Row) (map[string]string, error) {
	pattern, err := regexp.Compile(timeGroups.Replace(h.Times))
	if err != nil {
		return nil, err
	}
	times := map[string]string{}
	for i, text := range pattern.FindStringSubmatch(row.String()) {
		if d, err := time.ParseDuration(strings.ReplaceAll(text, " ", "")); err == nil {
			format := "%.1f s"
			if d < time.Second {
				format = "%.3f s"
			}
			times[pattern.SubexpNames()[i]] = fmt.Sprintf(format, d.Seconds())
		}
	}
	if times["time"] == "" {
		return nil, fmt.Errorf("%q finds no time in %q", h.Times, row)
	}
	return times, nil
}

// renderMisses returns a table of the rows that miss by their value, and one of those with a favourable method.
func renderMisses(entries []*entry) string {
	var byValue, byMethod []string
	targets := 0
	for _, e := range entries {
		if e.Target != "" {
			targets++
		}
		benchmark := e.linkMethod("`" + strings.TrimPrefix(onlyFlag.ReplaceAllString(e.run.Command, "$1"), "go run ./bench ") + "`")
		target := strings.TrimSuffix(e.Target, MissedSuffix)
		if e.reason != "" {
			byMethod = append(byMethod, formatCells(benchmark, e.Name, e.Value, target, e.reason))
		} else if e.isMissed() {
			byValue = append(byValue, formatCells(benchmark, e.Name, e.Value, target))
		}
	}
	return fmt.Sprintf(`Of %d figures with a target, %d miss it:

| benchmark | figure | measured | target |
|---|---|--:|---|
%s
Another %d count as missed whatever their value, because their method is favourable:

| benchmark | figure | measured | target | reason |
|---|---|--:|---|---|
%s`, targets, len(byValue), strings.Join(byValue, ""), len(byMethod), strings.Join(byMethod, ""))
}

// renderDetails returns detailsPage. entries is the result of listEntries.
func (d *Data) renderDetails(entries []*entry) string {
	var page strings.Builder
	page.WriteString(detailsHeader)
	for _, t := range d.Tables {
		if t.Section != "" {
			fmt.Fprintf(&page, "\n## %s\n", t.Section)
		}
		fmt.Fprintf(&page, "\n%s\n\n| figure | measured | target | details |\n|---|--:|---|---|\n", strings.TrimSpace(t.Method))
		for _, run := range t.Runs {
			command := "`" + run.Command + "`"
			if run.Command == "" {
				command = "command not recorded"
			}
			fmt.Fprintf(&page, "| **%s** | | | **%s** |\n", command, run.Hardware)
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
