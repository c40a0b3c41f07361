// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"io/fs"
	"path"
	"regexp"
	"strings"
	"testing"
)

const benchmarksPage = "docs/reference/benchmarks.md"

var (
	// generatedPart matches text that a test rewrites, with the comments around it.
	generatedPart = regexp.MustCompile(`(?s)<!-- [^>]*-update[^>]*-->.*?<!-- end of [^>]*-->`)
	// figureRow matches a row of benchmarksPage: figure, value, details, command and hardware.
	figureRow = regexp.MustCompile(`(?m)^\| (.+?) \| (.+?) \| .*? \| (.*) \| ([^|]*) \| ([^|]*) \|$`)
	// preciseTime matches a time with three or more digits that does not end in 0. Two pages
	// are unlikely to share one by chance.
	preciseTime = regexp.MustCompile(`\b(?:[1-9]\d*\.\d+[1-9]|0\.0*[1-9]\d+[1-9]|[1-9]\d+\.?[1-9]) m?s\b`)
	// benchmarkCPU matches the processors that the benchmarks ran on.
	benchmarkCPU = regexp.MustCompile(`EPYC|Xeon`)
)

// TestManual checks that each measured figure has one source.
func TestManual(t *testing.T) {
	checkMeasuredFigures(t, handWrittenPages(t))
}

// handWrittenPages returns README.md, CONTRIBUTING.md and the pages below docs by path,
// without generated pages and generated parts.
func handWrittenPages(t *testing.T) map[string]string {
	t.Helper()
	pages := map[string]string{}
	sources(t, func(name string, _ fs.FileInfo) {
		inManual := name == "README.md" || name == "CONTRIBUTING.md" || strings.HasPrefix(name, "docs/")
		isGenerated := path.Dir(name) == "docs/hardware" || name == "docs/reference/cli.md" || name == "docs/reference/configuration.md"
		if inManual && !isGenerated && path.Ext(name) == ".md" {
			pages[name] = generatedPart.ReplaceAllString(contents(t, name), "")
		}
	})
	return pages
}

func checkMeasuredFigures(t *testing.T, pages map[string]string) {
	seen, times := map[string]bool{}, map[string]bool{}
	for _, row := range figureRow.FindAllStringSubmatch(pages[benchmarksPage], -1) {
		figure, value, details, command, hardware := row[1], row[2], row[3], row[4], row[5]
		if figure == "figure" {
			continue
		}
		if command == "" || hardware == "" {
			t.Errorf("%s: %q lacks its command or its hardware", benchmarksPage, figure)
		}
		if seen[figure+command] {
			t.Errorf("%s has two rows for %q of %s", benchmarksPage, figure, command)
		}
		seen[figure+command] = true
		for _, time := range preciseTime.FindAllString(value+" "+details, -1) {
			times[time] = true
		}
	}
	if len(seen) < 100 || len(times) < 20 {
		t.Fatalf("found only %d figures and %d times in %s", len(seen), len(times), benchmarksPage)
	}
	for name, text := range pages {
		// README.md may quote headline figures if it links to their source.
		if name == benchmarksPage || name == "README.md" && strings.Contains(text, benchmarksPage) {
			continue
		}
		prose := fenced.ReplaceAllString(text, "")
		for _, time := range preciseTime.FindAllString(prose, -1) {
			if times[time] {
				t.Errorf("%s repeats the measured time %s; link to %s instead", name, time, benchmarksPage)
			}
		}
		if cpu := benchmarkCPU.FindString(prose); cpu != "" {
			t.Errorf("%s mentions an %s CPU; put measurements into %s", name, cpu, benchmarksPage)
		}
	}
}
