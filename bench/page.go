// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"cmp"
	"fmt"
	"os"
	"runtime"
	"strings"

	"github.com/distorch/distorch/agent/device"
)

// figuresPage has one table row for each figure, below a bold source row that names the
// command and the hardware. It must end with a table.
const figuresPage = "docs/reference/benchmarks.md"

// replaceRows returns page with rows in the place of the rows that command measured
// before, on any hardware. The rows of a new command are appended to the last table.
func replaceRows(page, command, hardware string, rows []string) string {
	source := "| **`" + command + "`** |"
	var block, out strings.Builder
	fmt.Fprintf(&block, "%s | | **%s** |\n", source, hardware)
	for _, row := range rows {
		fmt.Fprintf(&block, "| %s |\n", row)
	}
	isOld := false
	for line := range strings.Lines(page) {
		if strings.HasPrefix(line, "| **") || !strings.HasPrefix(line, "|") {
			isOld = strings.HasPrefix(line, source)
		}
		if isOld {
			line = block.String()
			block.Reset() // The new rows take the place of the first old line only.
		}
		out.WriteString(line)
	}
	return out.String() + block.String()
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
