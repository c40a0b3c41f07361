// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
)

// TestEveningPromptsDiffer checks that ComfyUI's cache can answer no prompt, and which scene needs the text encoder.
func TestEveningPromptsDiffer(t *testing.T) {
	for _, m := range eveningModels() {
		graphs, texts, newTexts := map[string]bool{}, map[int]bool{}, map[string]int{}
		var edits templateEdits
		for _, s := range m.scenes() {
			for range s.prompts {
				edits = s.nextEdits(edits)
				graph := fmt.Sprint(newTemplate(household.PromptWriter{}, m, edits).Graph)
				if graphs[graph] {
					t.Errorf("%s, %s: a prompt is repeated", m.name, s.name)
				}
				if !texts[edits.text] {
					newTexts[s.name]++
				}
				graphs[graph], texts[edits.text] = true, true
			}
		}
		if newTexts["warm"] != 0 || newTexts["edited"] != 2 {
			t.Errorf("%s has these numbers of new texts: %v", m.name, newTexts)
		}
	}
}

// newSceneResult returns a scene that samples and then saves for the given seconds.
func newSceneResult(sampling, saving int64) *sceneResult {
	s := &sceneResult{}
	s.Begin = time.Unix(0, 0)
	s.Add(s.Begin, "executing", "KSampler")
	s.Add(time.Unix(sampling, 0), "executing", "SaveImage")
	s.Add(time.Unix(sampling+saving, 0), "execution_success", "")
	s.pcs[0].compute = float64(sampling)
	return s
}

func TestEveningFigures(t *testing.T) {
	b := &eveningBench{Report: harness.NewReport(io.Discard), model: eveningModels()[0], bytes: 4e9}
	one := eveningResult{scenes: map[string]*sceneResult{"first": newSceneResult(9, 1), "warm": newSceneResult(50, 1)}}
	two := eveningResult{
		scenes: map[string]*sceneResult{"first": newSceneResult(10, 1)},
		copied: copyEnd{time.Unix(40, 0), eveningUsage{sent: 4e9, pcs: [2]pcUsage{{agent: 99}, {agent: 8}}}},
	}
	b.reportFigures(one, two)
	two.isFetched = true
	b.reportCopy(two)
	rows := joinRows(b.Report)
	for _, want := range []string{
		"the first prompt: two PCs ÷ one | 1.100 |  |",
		"the link's time | 1.250 |  |",
		"the link's time | never |  |",
	} {
		if !strings.Contains(rows, want) {
			t.Errorf("no row has %q:\n%s", want, rows)
		}
	}
}

func TestCompareValues(t *testing.T) {
	if relative, largest, err := compareValues([]float64{3, 3}, []float64{3, 4}); math.Abs(relative-0.2) > 1e-9 || largest != 1 || err != nil {
		t.Errorf("got %v, %v, %v; want 0.2 and 1", relative, largest, err)
	}
	for _, pair := range [][2][]float64{{{0, 0}, {0, 0}}, {{1}, {1, 2}}, {{math.NaN(), 2}, {1, 2}}, {}} {
		if _, _, err := compareValues(pair[0], pair[1]); err == nil {
			t.Errorf("%v and %v were accepted", pair[0], pair[1])
		}
	}
}

func joinRows(r *harness.Report) string {
	var lines []string
	for _, row := range r.Rows {
		lines = append(lines, row.String())
	}
	return strings.Join(lines, "\n")
}
