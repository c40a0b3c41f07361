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

const (
	benchmarksPage   = "docs/reference/benchmarks.md"
	measurementsPage = "bench/measurements.md"
)

var (
	// generatedPart matches text that a test rewrites, with the comments around it.
	generatedPart = regexp.MustCompile(`(?s)<!-- [^>]*-update[^>]*-->.*?<!-- end of [^>]*-->`)
	// sourceRow matches a row of measurementsPage with the command and hardware of the rows below it.
	sourceRow = regexp.MustCompile(`^\| \*\*([^|]+)\*\* \| \| \| \*\*[^|]+\*\* \|$`)
	// figureRow matches the other rows of measurementsPage: figure, value, target and details.
	figureRow = regexp.MustCompile(`^\| ([^|*]+) \| ([^|]+) \|[^|]*\|(.*)\|$`)
	// preciseTime matches a time with three or more digits that does not end in 0. Two pages
	// are unlikely to share one by chance.
	preciseTime = regexp.MustCompile(`\b(?:[1-9]\d*\.\d+[1-9]|0\.0*[1-9]\d+[1-9]|[1-9]\d+\.?[1-9]) m?s\b`)
	// quotedTime matches a time with a decimal point.
	quotedTime = regexp.MustCompile(`\b\d+\.\d+ m?s\b`)
	// benchmarkCPU matches the processors that the benchmarks ran on.
	benchmarkCPU = regexp.MustCompile(`EPYC|Xeon`)
)

// TestManual checks that each measured figure has one source.
func TestManual(t *testing.T) {
	checkMeasuredFigures(t, handWrittenPages(t))
}

// handWrittenPages returns README.md, CONTRIBUTING.md and the pages of docs and bench by path,
// without generated pages and generated parts.
func handWrittenPages(t *testing.T) map[string]string {
	t.Helper()
	pages := map[string]string{}
	sources(t, func(name string, _ fs.FileInfo) {
		inManual := name == "README.md" || name == "CONTRIBUTING.md" || strings.HasPrefix(name, "docs/") || path.Dir(name) == "bench"
		isGenerated := name == measurementsPage || name == "docs/reference/cli.md" || name == "docs/reference/configuration.md"
		if inManual && !isGenerated && path.Ext(name) == ".md" {
			pages[name] = generatedPart.ReplaceAllString(contents(t, name), "")
		}
	})
	return pages
}

// measuredTimes returns the precise times in measurementsPage. It checks that every figure has
// a command and hardware, and only one row.
func measuredTimes(t *testing.T, page string) map[string]bool {
	t.Helper()
	seen, times := map[string]bool{}, map[string]bool{}
	command := ""
	page, _, _ = strings.Cut(page, "\n## Worst cases\n") // The sections from there on repeat rows.
	for line := range strings.SplitSeq(page, "\n") {
		source, row := sourceRow.FindStringSubmatch(line), figureRow.FindStringSubmatch(line)
		switch {
		case !strings.HasPrefix(line, "| ") || strings.HasPrefix(line, "| figure |"):
			command = ""
		case source != nil:
			command = source[1]
		case row == nil || command == "":
			t.Errorf("%s: %q is not a figure below a row with its command and hardware", measurementsPage, line)
		case seen[row[1]+command]:
			t.Errorf("%s has two rows for %q of %s", measurementsPage, row[1], command)
		default:
			seen[row[1]+command] = true
			for _, time := range preciseTime.FindAllString(row[2]+" "+row[3], -1) {
				times[time] = true
			}
		}
	}
	if len(seen) < 100 || len(times) < 20 {
		t.Fatalf("found only %d figures and %d times in %s", len(seen), len(times), measurementsPage)
	}
	return times
}

func checkMeasuredFigures(t *testing.T, pages map[string]string) {
	times := measuredTimes(t, contents(t, measurementsPage))
	for name, text := range pages {
		prose := fenced.ReplaceAllString(text, "")
		// README.md may quote current figures if it links to their source.
		if name == "README.md" && strings.Contains(text, benchmarksPage) {
			for _, time := range quotedTime.FindAllString(prose, -1) {
				if !times[time] && !strings.Contains(contents(t, benchmarksPage), "| "+time+" |") {
					t.Errorf("%s quotes %s, which is not a current figure of %s", name, time, benchmarksPage)
				}
			}
			continue
		}
		for _, time := range preciseTime.FindAllString(prose, -1) {
			if times[time] {
				t.Errorf("%s repeats the measured time %s; link to %s instead", name, time, measurementsPage)
			}
		}
		if cpu := benchmarkCPU.FindString(prose); cpu != "" {
			t.Errorf("%s mentions an %s CPU; put measurements into bench/figures.toml", name, cpu)
		}
	}
}
