// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	scrolledCheckpoints = 40
	// At every eighth name, the user stays long enough for a child to begin loading it.
	namesPerHesitation = 8
	glanceTime         = 300 * time.Millisecond
	hesitationTime     = 2 * time.Second
)

// scrollWorkload has another file for each hesitation. Forty files would need minutes of hashing.
var scrollWorkload = workload{model: sdxlName, variants: scrolledCheckpoints / namesPerHesitation}

// listScriptFiles returns the model files that distorch sees in a script.
func listScriptFiles(runs []scriptRun) []modelFile {
	files := listPromptFiles(listPrompts(runs))
	if slices.ContainsFunc(runs, func(run scriptRun) bool { return run.scrollsFirst }) {
		files = append(files, scrollWorkload.listFiles()...)
		slices.Sort(files)
	}
	return slices.Compact(files)
}

// scroll reports a prompt with one checkpoint after another. The last one is not the prompt's own.
func (h *eveningHome) scroll(ctx context.Context, prompt scriptPrompt) error {
	for i := 1; i <= scrolledCheckpoints; i++ {
		model := scrollWorkload.findModel(prompt.checkpoint + 1 + i)
		if err := h.postEdit(ctx, newTemplate(household.PromptWriter{}, model, prompt.templateEdits).Graph); err != nil {
			return err
		}
		if i%namesPerHesitation == 0 {
			backoff.Sleep(ctx, hesitationTime)
		} else {
			backoff.Sleep(ctx, glanceTime)
		}
	}
	return nil
}
