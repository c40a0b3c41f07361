// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
)

// TestRoutePromptsDiffer checks that ComfyUI's cache can answer no prompt, and that only a remote scene lacks a file.
func TestRoutePromptsDiffer(t *testing.T) {
	for _, setup := range routeHouseholds() {
		common, _ := setup.listFiles()
		graphs := map[string]bool{}
		for _, s := range setup.scenes {
			for i, prompt := range s.workload.buildQueue(firstPrompt, s.prompts+2) {
				graph := fmt.Sprint(prompt)
				if graphs[graph] || strings.Contains(graph, "Distorch") {
					t.Errorf("%s, %s: prompt %d is repeated, or has a node of the pack", setup.name, s.name, i)
				}
				graphs[graph] = true
			}
			if file := s.workload.findModel(firstPrompt).diffusion[0]; slices.Contains(common, file) == s.isRemote {
				t.Errorf("%s, %s: ComfyUI has the files %v, and the scene needs %s", setup.name, s.name, common, file)
			}
		}
	}
}

func TestOnlyEqualRouteBaselinesShareAFile(t *testing.T) {
	s := routeScene{workload: workload{model: "klein"}, prompts: 3}
	batch := s
	batch.workload.batch = 4
	renamed := s
	renamed.title = "another title"
	name := s.nameBaseline(rtx3060, "")
	others := []string{batch.nameBaseline(rtx3060, ""), s.nameBaseline(rtx4090, ""), s.nameBaseline(rtx3060, "packs")}
	sdxl := routeScene{workload: workload{model: "sdxl"}}
	if sdxl.nameBaseline(rtx3060, "") == sdxl.withCFGSplit().nameBaseline(rtx3060, "") {
		t.Error("MultiGPU CFG Split has the baseline of ComfyUI alone")
	}
	if renamed.nameBaseline(rtx3060, "") != name || slices.Contains(others, name) {
		t.Errorf("the name %s depends on the title, or is among %v", name, others)
	}
}

func TestRouteFigures(t *testing.T) {
	const sidebar = `{"route": {"next": {"route": "together", "reason": "It is faster.",
		"times": [{"label": "Together", "seconds": 5, "is_measured": true}]}}}`
	var status comfyui.LookaheadStatus
	if err := json.Unmarshal([]byte(sidebar), &status); err != nil {
		t.Fatal(err)
	}
	report := harness.NewReport(io.Discard)
	reportAs := func(label string, s routeScene) routeReport { return routeReport{report, s, label} }
	newResult := func(counters unchangedCounters) routeResult {
		return routeResult{seconds: []float64{20}, unchangedCounters: counters}
	}
	warm := routeResult{seconds: []float64{9, 5, 4}, route: status.Route.Next}
	bothPCs := [2]float64{1, 1}
	reportAs("shared", routeScene{minGain: 1.7}).reportGain([]float64{7, 9}, newResult(unchangedCounters{}), warm)
	reportAs("node", routeScene{}).reportCFGSplit([]float64{10}, []float64{9, 6, 5})
	reportAs("silent", routeScene{minGain: 0.99}).reportGain([]float64{20}, warm, newResult(unchangedCounters{}))
	reportAs("remote", routeScene{}).reportRestart(newResult(unchangedCounters{agentSeconds: [2]float64{0, 1}}))
	split := routeScene{forbidsLoading: true}
	if err := reportAs("split", split).reportFirstRun(newResult(unchangedCounters{agentSeconds: bothPCs})); err != nil {
		t.Error(err)
	}
	for name, counters := range map[string]unchangedCounters{
		"a local step": {agentSeconds: bothPCs, forwards: 2},
		"a local load": {agentSeconds: bothPCs, loads: 1},
		"one PC":       {agentSeconds: [2]float64{0, 1}},
	} {
		if reportAs(name, split).reportFirstRun(newResult(counters)) == nil {
			t.Errorf("a first Run with %s gives no error", name)
		}
	}
	if got, want := warm.describeRoute(), `route together: "It is faster."; Together 5.0 s (measured)`; !strings.HasPrefix(got, want) {
		t.Errorf("the route is described as %s, want %s", got, want)
	}
	rows := joinRows(report)
	for _, want := range []string{
		"shared: gain | 1.600 | ≥ 1.7 (missed) | alone 8.00 s, distorch 5.00 s; the first Run 20.0 s",
		"node: wait with MultiGPU CFG Split ÷ without | 0.600 |",
		"silent: gain | 1.000 | ≥ 0.99 |",
		"remote: local steps after a restart | 0 |  |",
		"split: the first Run | 20.0 s |  | ComfyUI had 0 loads",
	} {
		if !strings.Contains(rows, want) {
			t.Errorf("no row has %q:\n%s", want, rows)
		}
	}
}
