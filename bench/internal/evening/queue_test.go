// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
)

func findScene(t *testing.T, name string) dispatchScene {
	t.Helper()
	scenes := dispatchScenes()
	i := slices.IndexFunc(scenes, func(s dispatchScene) bool { return s.name == name })
	if i < 0 {
		t.Fatalf("there is no scene %s", name)
	}
	return scenes[i]
}

// TestQueuePromptsDiffer checks that ComfyUI's cache can answer no prompt, and that each row has its own name.
func TestQueuePromptsDiffer(t *testing.T) {
	labels := map[string]bool{}
	for _, s := range dispatchScenes() {
		if labels[s.title] || len(s.pcs) > maxPCs {
			t.Errorf("%s has the label of another scene, or too many PCs", s.name)
		}
		labels[s.title] = true
		graphs := map[string]bool{}
		for i, prompt := range s.workload.buildQueue(0, 1+queueLength+s.prompts) {
			graph := fmt.Sprint(prompt)
			if graphs[graph] || strings.Contains(graph, "Distorch") {
				t.Errorf("%s: prompt %d is repeated, or has a node of the pack", s.name, i)
			}
			graphs[graph] = true
		}
	}
}

func TestSixModelsAreNewToEveryGPU(t *testing.T) {
	s := findScene(t, "six-models")
	models := map[modelFile]bool{}
	for i := range 1 + s.prompts {
		file := s.workload.findModel(i).diffusion[0]
		if models[file] || !slices.Contains(s.workload.listFiles(), file) {
			t.Errorf("the file %s of prompt %d is repeated or not provided", file, i)
		}
		models[file] = true
	}
}

func TestOnlyEqualBaselinesAreReused(t *testing.T) {
	cache := newBaselineCache()
	measured := findScene(t, "klein")
	cache.alone[measured.aloneKey()] = aloneResult{promptSeconds: 7}
	cache.dispatched[measured.dispatcherKey()] = dispatcherResult{}
	var complete, withAlone []string
	for _, s := range dispatchScenes() {
		reference, isComplete := cache.find(s)
		if isComplete {
			complete = append(complete, s.name)
		} else if reference.promptSeconds > 0 {
			withAlone = append(withAlone, s.name)
		}
	}
	if got, want := fmt.Sprint(complete, withAlone), "[klein one-pc] [unequal-second-pc]"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestQueueFigures(t *testing.T) {
	const line = "[INFO] distorch: this prompt was sampled ahead on attic/cuda:0"
	reference := baselines{aloneResult: aloneResult{promptSeconds: 8, savingSeconds: 0.5}}
	for i := range 32 {
		prompt := comfyui.DispatchedPrompt{Server: i % 2, Seconds: float64(8 * (1 + i/2))}
		reference.dispatched.Dispatched = append(reference.dispatched.Dispatched, prompt)
	}
	r := harness.NewReport(io.Discard)
	for _, name := range []string{"one-pc", "unequal-first-pc", "unequal-second-pc", "six-models"} {
		s := findScene(t, name)
		for _, length := range s.listLengths() {
			result := queueResult{served: countServed(line + "\n" + line + ", 2 misses\nPrompt executed\n"), traces: 1}
			result.Begin = time.Unix(0, 0)
			result.End = time.Unix(int64(5*length), 0)
			result.Succeeded = length
			s.report(r, reference, result)
		}
	}
	rows := joinRows(r)
	for _, want := range []string{
		"in one PC, Run × 8: gain | 1.600 |  | alone 64.0 s, dispatcher 32.0 s, distorch 40.0 s",
		"prompts: ComfyUI 6, attic/cuda:0 2;",
		// ComfyUI computes four prompts and saves eight, in 34 s.
		"in one PC, Run × 8: speed ÷ the dispatcher's | 0.800 |  | saving in 0.50 s limits it to 0.941; " +
			"the dispatcher's prompts: [4 4]",
		"delayed by 1 traces",
		// The other GPU computes 17 prompts in 127.5 s, and ComfyUI needs 128.5 s for the rest.
		"Run × 32: speed ÷ the dispatcher's | 0.800 | ≥ 0.95 (missed) | saving in 0.50 s limits it to 0.996",
	} {
		if !strings.Contains(rows, want) {
			t.Errorf("no row has %q:\n%s", want, rows)
		}
	}
}
