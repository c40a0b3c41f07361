// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// listTargets returns the entries that have a target of their own, and one entry for each worst case.
func (d *Data) listTargets(entries []*entry) (own, worstCases []*entry, err error) {
	for _, w := range d.WorstCases {
		worst, err := w.findWorst(entries)
		if err != nil {
			return nil, nil, fmt.Errorf("worst case %q: %w", w.Title, err)
		}
		worstCases = append(worstCases, worst)
	}
	return slices.DeleteFunc(slices.Clone(entries), func(e *entry) bool { return e.Target == "" }), worstCases, nil
}

// findWorst returns a copy of the worst selected entry, with the title and the target of w. If its value meets that
// target, a favourable method of any selected entry still makes it a miss.
func (w WorstCase) findWorst(entries []*entry) (*entry, error) {
	name, err := regexp.Compile("^(?:" + w.Row + ")$")
	if err != nil {
		return nil, err
	}
	relation, sign := "≥", 1.0
	if w.IsMax {
		relation, sign = "≤", -1
	}
	var worst *entry
	var minMargin float64
	var reason string
	for _, e := range entries {
		if e.section != w.Section || !name.MatchString(e.Name) {
			continue
		}
		value, err := strconv.ParseFloat(e.Value, 64)
		if err != nil {
			return nil, fmt.Errorf("row %q: %w", e.Name, err)
		}
		if margin := sign * (value - w.Limit); worst == nil || margin < minMargin {
			worst, minMargin = e, margin
		}
		reason = cmp.Or(reason, e.reason)
	}
	if worst == nil {
		return nil, errors.New("it selects no row")
	}
	if minMargin < 0 {
		reason = ""
	}
	row := Row{Name: w.Title, Value: worst.Value, Target: fmt.Sprint(relation, " ", w.Limit), Details: worst.Name}
	if minMargin < 0 || reason != "" {
		row.Target += MissedSuffix
	}
	return &entry{Row: row, run: worst.run, section: worst.section, reason: reason}, nil
}

// renderWorstCases returns the section of detailsPage that names the row behind each worst case.
func renderWorstCases(worstCases []*entry) string {
	var section strings.Builder
	section.WriteString("\n## Worst cases\n\nEach figure is the worst value of many rows above, which share its target.\n\n" +
		"| figure | measured | target | benchmark | worst row |\n|---|--:|---|---|---|\n")
	for _, e := range worstCases {
		section.WriteString(formatCells(e.Name, e.Value, e.Target, e.linkBenchmark(""), e.Details))
	}
	return section.String()
}
