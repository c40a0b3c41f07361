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

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/bench/internal/harness"
)

// TestMixedScript checks that an edit lasts, and that only the upscale repeats a seed.
func TestMixedScript(t *testing.T) {
	var got []string
	for _, run := range loadRuns(t, "mixed") {
		graph, line := fmt.Sprint(run.prompts[0].build()), fmt.Sprint(run.pause, " text ", run.prompts[0].text, " seeds")
		for _, prompt := range run.prompts {
			line += fmt.Sprint(" ", prompt.seed)
		}
		for _, part := range []string{"LoraLoader", "1216", "Upscale", "variant1", "Distorch"} {
			if strings.Contains(graph, part) {
				line += " " + part
			}
		}
		if run.cancelsFirst {
			line += fmt.Sprint(", after cancelling text ", run.cancelled.text, " with seed ", run.cancelled.seed)
		}
		got = append(got, line)
	}
	want := []string{
		"20s text 100 seeds 1",
		"20s text 101 seeds 2",
		"20s text 101 seeds 3 4 5 6",
		"20s text 102 seeds 7",
		"20s text 102 seeds 8 LoraLoader",
		"20s text 103 seeds 10 LoraLoader 1216, after cancelling text 102 with seed 9",
		"20s text 103 seeds 11 12 LoraLoader 1216",
		"20s text 103 seeds 11 LoraLoader 1216 Upscale",
		"20s text 103 seeds 13 LoraLoader 1216 variant1",
		"20s text 104 seeds 14 LoraLoader 1216 variant1",
		"15m0s text 105 seeds 15 LoraLoader 1216 variant1",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

func TestAGuidanceNodeLastsForOneRun(t *testing.T) {
	for _, run := range loadRuns(t, "awkward") {
		graphs := fmt.Sprint(buildGraphs(listPrompts([]scriptRun{run})))
		for class := range guidanceInputs {
			if has := strings.Contains(graphs, class); has != (class == run.guidance) {
				t.Errorf("%s: has %s: %v", run.title, class, has)
			}
		}
	}
}

func TestEachSizeIsTracedWithOneRowAndWithTwo(t *testing.T) {
	var got []string
	for _, p := range listTracingPrompts(loadRuns(t, "mixed")) {
		got = append(got, fmt.Sprint(p.isPortrait, p.isUpscaled, p.cfg == 1))
	}
	want := []string{"false false false", "false false true", "true false false", "true false true", "true true false", "true true true"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

func TestCacheSeparatesBaselinesByGPUsAndScript(t *testing.T) {
	runs, cache := loadRuns(t, "mixed"), t.TempDir()
	b := &scriptBaselines{options: &harness.Options{}, runs: runs[:2], cache: cache}
	if err := writeJSON(b.locateBaseline(simulatedPC{rtx3060}), playedBaseline{Waits: []float64{20, 14}}); err != nil {
		t.Fatal(err)
	}
	if played, isFound := b.find(simulatedPC{rtx3060}); !isFound || sum(played.Waits) != 34 {
		t.Errorf("got %v, %v; want the stored waits", played, isFound)
	}
	other := &scriptBaselines{options: b.options, runs: runs[1:3], cache: cache}
	_, hasOtherGPUs := b.find(simulatedPC{rtx3060, rtx3060})
	_, hasOtherScript := other.find(simulatedPC{rtx3060})
	if hasOtherGPUs || hasOtherScript {
		t.Errorf("found a baseline for other GPUs (%v) or another script (%v)", hasOtherGPUs, hasOtherScript)
	}
}

// TestMixedFigures has a worst Run that is neither the longest one nor the one with the longest delay.
func TestMixedFigures(t *testing.T) {
	setup := mixedHousehold{
		title: "home", alternative: simulatedPC{rtx3060}, alternativeTitle: "dispatcher", maxToAlternative: 0.8, maxLastToAlone: 0.62,
	}
	r := mixedReport{
		Report: harness.NewReport(io.Discard), scene: mixedScene{mixedHousehold: setup}, runs: loadRuns(t, "mixed"),
		alone: playedBaseline{Waits: []float64{40, 5, 55}}, alternative: playedBaseline{Waits: []float64{40, 5, 35}},
	}
	r.reportWaits([]playedRun{{seconds: 44, agentSeconds: 3}, {seconds: 6, routes: []string{"here"}}, {seconds: 10, otherSeconds: 30}})
	var peaks peakRAM
	peaks.add(2, processRAM{"ComfyUI's " + nameDescendant("python\x00child/program.py"), 5e8})
	peaks.add(1, processRAM{"ComfyUI", 9e8})
	peaks.add(1, processRAM{"ComfyUI", 7e8})
	peaks.add(3, processRAM{"a helper", 1e6})
	r.reportRAM(&peaks)
	rows := joinRows(r.Report)
	for _, want := range []string{
		"home: total wait ÷ the dispatcher's | 0.750 | ≤ 0.8 | alone 100.0 s, dispatcher 80.0 s, distorch 60.0 s; agents' GPU time 3.0 s; other programs used 0.50 cores",
		"home: total wait ÷ ComfyUI alone | 0.600 |  | 60.0 s and 100.0 s",
		"home: last Run ÷ ComfyUI alone | 0.182 | ≤ 0.62 | 10.0 s and 55.0 s",
		"home: worst Run ÷ ComfyUI alone | 1.200 |  | 6.0 s and 5.0 s; second text: here",
		"| ComfyUI 0.90 GB, ComfyUI's child 0.50 GB",
	} {
		if !strings.Contains(rows, want) {
			t.Errorf("no row has %q:\n%s", want, rows)
		}
	}
}

func TestRoutesFollowTheQueue(t *testing.T) {
	const text = `{
		"a": {"prompt": [12, "a", {}], "distorch": {"samplers": {
			"4": {"route": "here", "engine": "comfyui"}, "6": {"route": "together", "engine": "agent"}}}},
		"b": {"prompt": [9, "b", {}], "distorch": {"samplers": {
			"4": {"route": "elsewhere", "engine": "comfyui"}, "6": {"route": "elsewhere", "engine": "comfyui"}}}},
		"c": {"prompt": [10, "c", {}]}}`
	var history routeHistory
	if err := json.Unmarshal([]byte(text), &history); err != nil {
		t.Fatal(err)
	}
	if got, want := history.listRoutes(), []string{"elsewhere", "unknown", "here+together (agent)"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
