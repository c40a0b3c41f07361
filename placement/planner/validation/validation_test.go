// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validation

import (
	"flag"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the tables of bench/forecast-validation.md")

// TestPublishedStepTimes limits the median error of one-GPU forecasts, and keeps the validation page current.
func TestPublishedStepTimes(t *testing.T) {
	all, err := Rows()
	if err != nil {
		t.Fatal(err)
	}
	var medians, details strings.Builder
	medians.WriteString("| table | rows | kind | median error | limit |\n|---|--:|---|--:|--:|\n")
	details.WriteString("\n| table | GPU | model | stored | precision | measured, s | forecast, s | error |\n|---|---|---|---|---|--:|--:|--:|\n")
	for _, table := range []struct {
		name  string
		kinds []string
		limit float64
	}{{"public", []string{"plain", "fast"}, 0.20}, {"held-out", []string{"plain", "fast"}, 0.25}, {"other", []string{"plain"}, 0.20}} {
		rows := slices.DeleteFunc(slices.Clone(all), func(r Row) bool { return r.Table != table.name })
		for _, kind := range table.kinds {
			ofKind := slices.DeleteFunc(slices.Clone(rows), func(r Row) bool { return r.Kind != kind })
			median, _ := Errors(ofKind)
			fmt.Fprintf(&medians, "| %s | %d | %s | %.1f %% | %.0f %% |\n", table.name, len(ofKind), kind, 100*median, 100*table.limit)
			if median > table.limit {
				t.Errorf("%s table, %s rows: the median error is %.1f %%, want at most %.0f %%", table.name, kind, 100*median, 100*table.limit)
			}
		}
		for _, m := range rows {
			fmt.Fprintf(&details, "| %s | %s | [%s](%s), %s | %s | %s | %.3g | %.3g | %+.0f %% |\n", table.name, m.GPU, m.Model, m.Source,
				m.Size(), m.Stored, m.Precision, m.Measured, m.Forecast, 100*m.RelativeError())
			if m.Program == "distorch" && math.Abs(m.RelativeError()) > 0.10 {
				t.Errorf("distorch's own step on %s takes %g s, and the forecast is %g s", m.GPU, m.Measured, m.Forecast)
			}
		}
	}
	t.Log("\n" + medians.String() + details.String())
	checkPage(t, medians.String()+details.String())
}

// checkPage compares the generated part of the validation page with tables, or rewrites it.
func checkPage(t *testing.T, tables string) {
	t.Helper()
	const name = "../../../bench/forecast-validation.md"
	const command = "go test ./placement/planner/validation -update"
	const begin, end = "<!-- step times: " + command + " -->\n", "<!-- end of step times -->\n"
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, found := strings.Cut(string(text), begin)
	_, after, closed := strings.Cut(rest, end)
	if !found || !closed {
		t.Fatalf("%s lacks the lines %q and %q", name, begin, end)
	}
	want := before + begin + "\n" + tables + "\n" + end + after
	if *update {
		err = os.WriteFile(name, []byte(want), 0o644)
	} else if want != string(text) {
		err = fmt.Errorf("%s is stale; %s rewrites it", name, command)
	}
	if err != nil {
		t.Error(err)
	}
}
