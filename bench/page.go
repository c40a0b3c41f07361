// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"cmp"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/device"
)

// figuresPage has one table row for each figure. It must end with a table.
const figuresPage = "docs/reference/benchmarks.md"

// replaceRows returns page with rows in the place of the rows that command measured
// before. The rows of a new command are appended to the last table.
func replaceRows(page, command, hardware string, rows []string) string {
	cell := "| `" + command + "` |"
	isOld := func(line string) bool { return strings.Contains(line, cell) }
	lines := slices.Collect(strings.Lines(page))
	at := slices.IndexFunc(lines, isOld)
	if at < 0 {
		at = len(lines)
	}
	lines = slices.DeleteFunc(lines, isOld)
	for i, row := range rows {
		lines = slices.Insert(lines, at+i, fmt.Sprintf("| %s %s %s |\n", row, cell, hardware))
	}
	return strings.Join(lines, "")
}

// record writes the figures of one section into the page.
func record(command string, r *report) error {
	text, err := os.ReadFile(figuresPage)
	if err != nil {
		return fmt.Errorf("record the figures: %w; run this in the repository", err)
	}
	cpu := fmt.Sprintf("%s, %d CPUs, %s", cmp.Or(device.CPUModel(), runtime.GOARCH), runtime.NumCPU(), best())
	return os.WriteFile(figuresPage, []byte(replaceRows(string(text), command, cmp.Or(r.gpu, cpu), r.rows)), 0o644)
}
