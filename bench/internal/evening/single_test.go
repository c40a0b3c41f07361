// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/distorch/distorch/bench/internal/harness"
)

// TestSingleRowsDiffer checks that each prompt has its own row and its own text.
func TestSingleRowsDiffer(t *testing.T) {
	report := harness.NewReport(io.Discard)
	for _, setup := range singleHouseholds() {
		for _, s := range setup.scenes {
			for i := range s.minGains {
				s.report(report, setup.title, i, singleBaseline{1, 1}, routeResult{seconds: []float64{1}})
				if text := fmt.Sprint(2+firstText+i, " birches"); !strings.Contains(fmt.Sprint(s.buildPrompt(i)), text) {
					t.Errorf("%s, %s: prompt %d lacks the text %q", setup.name, s.model.name, i, text)
				}
			}
		}
	}
	names := map[string]bool{}
	for _, row := range report.Rows {
		if names[row.Name] {
			t.Errorf("two rows have the name %q", row.Name)
		}
		names[row.Name] = true
	}
}

func TestSingleFigures(t *testing.T) {
	report := harness.NewReport(io.Discard)
	s := singleScene{eveningModel{title: "WAN"}, []float64{1.6, 1.6, 1.75}}
	counters := parseCounters("", "forward \ndivided 0.5\nforward \ndivided 1.5\nforward \n")
	for i := range s.minGains {
		s.report(report, "two GPUs", i, singleBaseline{First: 20, Warm: 17}, routeResult{seconds: []float64{10}, unchangedCounters: counters})
	}
	rows := joinRows(report)
	for _, want := range []string{
		"WAN on two GPUs, the first prompt: gain | 2.000 | ≥ 1.6 | alone 20.00 s, distorch 10.00 s",
		"WAN on two GPUs, the second prompt: gain | 1.700 | ≥ 1.6 | alone 17.00 s",
		"a warm prompt: gain | 1.700 | ≥ 1.75 (missed) | alone 17.00 s, distorch 10.00 s; 2 of 3 forwards divided by tokens, each with 1.00 s of CPU time",
	} {
		if !strings.Contains(rows, want) {
			t.Errorf("no row has %q:\n%s", want, rows)
		}
	}
}
