// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/bench/internal/harness"
)

func loadRuns(t *testing.T, name string) []scriptRun {
	t.Helper()
	steps, err := loadScript(name)
	if err != nil {
		t.Fatal(err)
	}
	return expandScript(steps, 0)
}

func TestAMistakeNamesItsLineAndItsFix(t *testing.T) {
	for text, want := range map[string]string{
		"# only a comment\n":             `my.txt has no Run: add a line such as "four seeds: images=4"`,
		"\n# a comment\nimages=4":        "my.txt:3: the line has no title: begin it with a title and a colon",
		"a:\nb: txet":                    `my.txt:2: there is no action "txet": choose from cancel, checkpoint,`,
		"a: images=0":                    "my.txt:1: images=0 is invalid: give a number from 1 to 100",
		"a: images":                      "my.txt:1: images needs a value: write images=4",
		"a: text=fox":                    "my.txt:1: text=fox takes no value: write only text",
		"a: text text":                   "my.txt:1: the action text appears twice: remove one",
		"a: pause=90":                    "my.txt:1: pause=90 is invalid: give a duration of at least 5s with its unit",
		"a: model=flux":                  "my.txt:1: model=flux is invalid: choose from sdxl, z-image,",
		"a: guidance=PAG":                "my.txt:1: guidance=PAG is invalid: choose from CFGOverride,",
		"a: model=klein\nb: detailer":    "my.txt:2: detailer works only with SDXL, and the model is klein: add model=sdxl",
		"a: lora no-lora":                "my.txt:1: no-lora undoes the LoRA of this line: remove one",
		"a: upscale":                     "my.txt:1: upscale has no image to enlarge: put a Run with SDXL",
		"a:\r\nb: upscale pause=9s text": "my.txt:2: upscale repeats the previous Run's first image unchanged: move text to",
	} {
		if _, err := parseScript("my.txt", text); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("%q: got %v, want %s", text, err, want)
		}
	}
}

func TestEachModelKeepsItsOwnEdits(t *testing.T) {
	file := filepath.Join(t.TempDir(), "my.txt")
	text := "a: power-lora detailer\nb: model=klein-gguf checkpoint # a comment\nc: model=sdxl ipadapter\nd: no-lora\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	var got []string
	parts := regexp.MustCompile(`Power Lora|FaceDetailer|IPAdapterAdvanced|UnetLoaderGGUF|variant1\.\w+`)
	for _, run := range loadRuns(t, file) {
		got = append(got, fmt.Sprint(slices.Sorted(slices.Values(parts.FindAllString(fmt.Sprint(run.prompts[0].build()), -1)))))
	}
	want := []string{
		"[FaceDetailer Power Lora]", "[UnetLoaderGGUF variant1.gguf]",
		"[FaceDetailer IPAdapterAdvanced Power Lora]", "[FaceDetailer IPAdapterAdvanced]",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

func TestASectionNamesTheFlagThatItLacks(t *testing.T) {
	for script, want := range map[string]string{
		"": "-script FILE", "packs": "-packs", "detailer": "-packs", "distilled": "", "short-queues": "", "no.txt": "trace-N",
	} {
		_, err := mixedScene{script: script}.loadRuns(&harness.Options{Parts: regexp.MustCompile("")})
		if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got %v, want an error with %q", script, err, want)
		}
	}
}

func TestDrawnScriptsHaveTheSharesOfTheTrace(t *testing.T) {
	var count, singles, texts, checkpoints, loras float64
	add := func(total *float64, isTrue bool) {
		if isTrue {
			*total++
		}
	}
	for seed := range 300 {
		for _, run := range loadRuns(t, fmt.Sprint(drawnPrefix, seed))[1:] {
			count++
			add(&singles, len(run.prompts) == 1)
			add(&texts, run.changesText)
			add(&checkpoints, run.changesCheckpoint)
			add(&loras, !run.prompts[0].hasNoLoRA)
		}
	}
	got := []float64{singles / count, texts / count, checkpoints / count, loras / count}
	for i, want := range []float64{0.43, 0.66, 0.23, 0.29} {
		if math.Abs(got[i]-want) > 0.04 {
			t.Errorf("share %d of %.2f: want %v", i, got, want)
		}
	}
	if first := drawScript(1); first != drawScript(1) || first == drawScript(2) {
		t.Error("a script does not follow from its seed")
	}
}
