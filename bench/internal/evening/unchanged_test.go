// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
)

// TestUnchangedPromptsDiffer checks that ComfyUI's cache can answer no prompt, and that no prompt has a node of the pack.
func TestUnchangedPromptsDiffer(t *testing.T) {
	for _, m := range append(eveningModels(), ltxModel()) {
		graphs, texts := map[string]bool{}, map[int]bool{firstText: true}
		for _, s := range unchangedScenes() {
			for i := range s.prompts + 1 { // the last one is only announced
				edits := s.edits(i)
				graph := fmt.Sprint(newTemplate(household.PromptWriter{}, m, edits).Graph)
				if graphs[graph] || strings.Contains(graph, "Distorch") {
					t.Errorf("%s, %s: prompt %d is repeated, or has a node of the pack", m.name, s.name, i)
				}
				if texts[edits.text] == s.hasNewTexts || len(fmt.Sprint(2+edits.text)) != 3 {
					t.Errorf("%s, %s: prompt %d has the text %d", m.name, s.name, i, edits.text)
				}
				graphs[graph], texts[edits.text] = true, true
			}
		}
	}
}

func TestSelectScenes(t *testing.T) {
	klein := eveningModels()[0]
	for _, c := range []struct {
		model       eveningModel
		parts, want string
	}{
		{klein, "", "first run8-equal run8-new local-on prepare-presses prepare-pause restart-1 restart-2 restart-3 restart-4 restart-5 local-off cold"},
		{ltxModel(), "", "first run8-equal run8-new"},
		{ltxModel(), "local", "first local-on local-off"},
		{klein, "warm", ""},
	} {
		scenes, err := c.model.selectScenes(&harness.Options{Parts: regexp.MustCompile(c.parts)})
		var names []string
		for _, s := range scenes {
			names = append(names, s.name)
		}
		if got := strings.Join(names, " "); got != c.want || (err != nil) != (c.want == "") {
			t.Errorf("%s with -parts %q: got %q, %v; want %q", c.model.name, c.parts, got, err, c.want)
		}
	}
}

func TestColdQueueHasItsOwnHousehold(t *testing.T) {
	for parts, want := range map[string]string{"cold": "[[cold]]", "equal": "[[first run8-equal]]", "equal|cold": "[[first run8-equal] [cold]]"} {
		scenes, err := ltxModel().selectScenes(&harness.Options{Parts: regexp.MustCompile(parts)})
		if err != nil {
			t.Fatal(err)
		}
		groups := splitByHousehold(scenes)
		names := make([][]string, len(groups))
		for i, group := range groups {
			for _, s := range group {
				names[i] = append(names[i], s.name)
			}
		}
		if got := fmt.Sprint(names); got != want {
			t.Errorf("-parts %q: got %s, want %s", parts, got, want)
		}
	}
}

// newUnchangedResult returns presses of Run without pauses. Each has the seconds of its prompts, which end with 1 s of saving.
func newUnchangedResult(presses ...[]int) *unchangedResult {
	result, now := &unchangedResult{outputs: []string{"a", "b"}}, time.Unix(0, 0)
	for _, prompts := range presses {
		press := comfyui.Timeline{Begin: now}
		for _, seconds := range prompts {
			press.Add(now, "executing", "KSampler")
			now = now.Add(time.Duration(seconds) * time.Second)
			press.Add(now.Add(-time.Second), "executing", "SaveImage")
			press.Add(now, "execution_success", "")
		}
		result.presses = append(result.presses, press)
	}
	return result
}

func TestUnchangedFigures(t *testing.T) {
	singles := newUnchangedResult([]int{12}, []int{10}, []int{10})
	alone := unchangedResults{"run8-new": newUnchangedResult([]int{10, 8}), "local-on": singles, "prepare-presses": singles, "prepare-pause": singles}
	both := unchangedResults{
		"run8-new":        newUnchangedResult([]int{10, 1, 10, 1, 10, 1, 10, 1}),
		"local-on":        newUnchangedResult([]int{11}, []int{30}, []int{10}),
		"prepare-presses": newUnchangedResult([]int{40}, []int{1}),
		"prepare-pause":   newUnchangedResult([]int{10}, []int{2}, []int{3}, []int{4}),
	}
	alone["cold"], both["cold"] = newUnchangedResult([]int{10, 8}), newUnchangedResult([]int{12, 8})
	both["run8-new"].served, both["local-on"].loads = 4, 1
	b := &eveningBench{Report: harness.NewReport(io.Discard), model: eveningModels()[0]}
	if err := b.reportUnchanged(alone, both); err != nil {
		t.Fatal(err)
	}
	rows := joinRows(b.Report)
	for _, want := range []string{
		"new texts: gain | 1.455 |  | 64.0 s (from 2 prompts) and 44.0 s",
		"Run × 8, cold: gain | 0.900 | ≥ 1 (missed) | 18.0 s and 20.0 s; 0 served",
		"cluster on ÷ ComfyUI alone | 1.100 | ≤ 1.01 (missed) |",
		"loads of a local model | 1 |  |",
		"without pauses: gain | 1.951 |  |",
		"the wait ÷ ComfyUI alone | 0.300 | ≤ 0.35 |",
	} {
		if !strings.Contains(rows, want) {
			t.Errorf("no row has %q:\n%s", want, rows)
		}
	}
	both["local-on"].outputs = []string{"a", "a"}
	if b.reportUnchanged(alone, both) == nil {
		t.Error("different pixels were accepted")
	}
	if b.reportUnchanged(both, both) == nil {
		t.Error("a reference with constant pixels was accepted")
	}
}

func TestParseCounters(t *testing.T) {
	const standInLog = "read a.safetensors\nload Flux2\ntrace 2.5\ncall 1.5\nforward \nout-of-memory 9\ncall 0.25\n"
	got := parseCounters("distorch: this prompt was sampled ahead on attic\nPrompt executed\n", standInLog)
	if want := (unchangedCounters{served: 1, loads: 2, traces: 1, traceSeconds: 2.5, forwards: 1, memoryErrors: 1, localSeconds: 1.75}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestListPacks(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "notes.txt"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := listPacks(dir); err == nil {
		t.Error("a folder without packs was accepted")
	}
	for _, name := range []string{".git", "pack"} {
		if err := os.Mkdir(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := listPacks(dir); err != nil || !slices.Equal(got, []string{filepath.Join(dir, "pack")}) {
		t.Errorf("got %v, %v", got, err)
	}
}
