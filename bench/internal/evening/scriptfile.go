// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"embed"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// maxImages limits the queue of one Run.
	maxImages = 100
	// drawnPrefix precedes the seed of a script that is drawn from the trace's shares.
	drawnPrefix = "trace-"
)

//go:embed scripts/*.txt
var builtInScripts embed.FS

// scriptAction is a word of a script's line. bench/README.md describes each one.
type scriptAction struct {
	example   string // of its value, or "" if it takes none
	needsSDXL bool
	apply     func(step *scriptStep, value string) error
}

func listScriptActions() map[string]scriptAction {
	flag := func(needsSDXL bool, set func(*scriptStep)) scriptAction {
		return scriptAction{needsSDXL: needsSDXL, apply: func(step *scriptStep, _ string) error { set(step); return nil }}
	}
	return map[string]scriptAction{
		"text":       flag(false, func(s *scriptStep) { s.changesText = true }),
		"checkpoint": flag(false, func(s *scriptStep) { s.changesCheckpoint = true }),
		"cancel":     flag(false, func(s *scriptStep) { s.cancelsFirst = true }),
		"size":       flag(true, func(s *scriptStep) { s.changesSize = true }),
		"lora":       flag(true, func(s *scriptStep) { s.addsLoRA = true }),
		"no-lora":    flag(true, func(s *scriptStep) { s.removesLoRA = true }),
		"power-lora": flag(true, func(s *scriptStep) { s.addsLoRA, s.added.hasPowerLoRA = true, true }),
		"ipadapter":  flag(true, func(s *scriptStep) { s.added.hasIPAdapter = true }),
		"detailer":   flag(true, func(s *scriptStep) { s.added.hasDetailer = true }),
		"upscale":    flag(true, func(s *scriptStep) { s.upscales = true }),
		"scroll":     flag(true, func(s *scriptStep) { s.scrollsFirst = true }),
		"images":     {example: "4", apply: parseImages},
		"pause":      {example: "90s", apply: parsePause},
		"model":      {example: "klein", apply: parseModel},
		"guidance":   {example: "EasyCache", needsSDXL: true, apply: parseGuidance},
	}
}

func parseImages(step *scriptStep, value string) (err error) {
	if step.images, err = strconv.Atoi(value); err != nil || step.images < 1 || step.images > maxImages {
		return fmt.Errorf("give a number from 1 to %d", maxImages)
	}
	return nil
}

func parsePause(step *scriptStep, value string) (err error) {
	if step.pause, err = time.ParseDuration(value); err != nil || step.pause < editLead {
		return fmt.Errorf("give a duration of at least %v with its unit, such as 90s or 15m", editLead)
	}
	return nil
}

func parseModel(step *scriptStep, value string) error {
	step.model = value
	return requireOneOf(value, listScriptModels())
}

func parseGuidance(step *scriptStep, value string) error {
	step.guidance = value
	return requireOneOf(value, slices.Sorted(maps.Keys(guidanceInputs)))
}

func requireOneOf(value string, names []string) error {
	if !slices.Contains(names, value) {
		return fmt.Errorf("choose from %s", strings.Join(names, ", "))
	}
	return nil
}

// readScript returns the text of a built-in script, of one that is drawn from the trace, or else of the file name.
func readScript(name string) (string, error) {
	if text, err := builtInScripts.ReadFile("scripts/" + name + ".txt"); err == nil {
		return string(text), nil
	}
	digits, isDrawn := strings.CutPrefix(name, drawnPrefix)
	if seed, err := strconv.ParseUint(digits, 10, 64); isDrawn && err == nil {
		return drawScript(seed), nil
	}
	text, err := os.ReadFile(name)
	if err != nil {
		return "", fmt.Errorf("read the script: %w; give a file, or %sN for a random script with the seed N", err, drawnPrefix)
	}
	return string(text), nil
}

// loadScript returns the steps of the script that readScript finds.
func loadScript(name string) ([]scriptStep, error) {
	text, err := readScript(name)
	if err != nil {
		return nil, err
	}
	return parseScript(name, text)
}

// parseScript returns a step for each line "TITLE: ACTION ...". An error begins with the name and the line's number.
func parseScript(name, text string) (steps []scriptStep, err error) {
	previous := scriptStep{model: sdxlName}
	for i, line := range strings.Split(strings.TrimPrefix(text, "\uFEFF"), "\n") {
		line, _, _ = strings.Cut(line, "#")
		if strings.TrimSpace(line) == "" {
			continue
		}
		if previous, err = parseStep(line, previous); err != nil {
			return nil, fmt.Errorf("%s:%d: %w", name, i+1, err)
		}
		steps = append(steps, previous)
	}
	if len(steps) == 0 {
		return nil, fmt.Errorf("%s has no Run: add a line such as %q", name, "four seeds: images=4")
	}
	return steps, nil
}

// parseStep returns the step of one line. Before the first line, previous has no title.
func parseStep(line string, previous scriptStep) (scriptStep, error) {
	title, words, hasColon := strings.Cut(line, ":")
	step := scriptStep{title: strings.TrimSpace(title), model: previous.model, images: 1, pause: thinkTime}
	if !hasColon || step.title == "" {
		return step, fmt.Errorf("the line has no title: begin it with a title and a colon, as in %q", "four seeds: images=4")
	}
	actions := listScriptActions()
	var names []string
	for word := range strings.FieldsSeq(words) {
		name, value, hasValue := strings.Cut(word, "=")
		action, isKnown := actions[name]
		switch {
		case !isKnown:
			return step, fmt.Errorf("there is no action %q: %w", name, requireOneOf(name, slices.Sorted(maps.Keys(actions))))
		case slices.Contains(names, name):
			return step, fmt.Errorf("the action %s appears twice: remove one", name)
		case hasValue && action.example == "":
			return step, fmt.Errorf("%s takes no value: write only %s", word, name)
		case !hasValue && action.example != "":
			return step, fmt.Errorf("%s needs a value: write %[1]s=%s, for example", name, action.example)
		}
		if err := action.apply(&step, value); err != nil {
			return step, fmt.Errorf("%s is invalid: %w", word, err)
		}
		names = append(names, name)
	}
	for _, name := range names {
		if actions[name].needsSDXL && step.model != sdxlName {
			return step, fmt.Errorf("%s works only with SDXL, and the model is %s: add model=%s", name, step.model, sdxlName)
		}
	}
	return step, checkStep(step, previous, names)
}

// checkStep returns an error if a step's actions contradict each other or the previous step.
func checkStep(step, previous scriptStep, names []string) error {
	if step.addsLoRA && step.removesLoRA {
		return errors.New("no-lora undoes the LoRA of this line: remove one of them")
	}
	if !step.upscales {
		return nil
	}
	if previous.title == "" || previous.model != sdxlName || previous.upscales {
		return errors.New("upscale has no image to enlarge: put a Run with SDXL and without upscale before this line")
	}
	if i := slices.IndexFunc(names, func(name string) bool { return name != "upscale" && name != "pause" }); i >= 0 {
		return fmt.Errorf("upscale repeats the previous Run's first image unchanged: move %s to another line", names[i])
	}
	return nil
}
