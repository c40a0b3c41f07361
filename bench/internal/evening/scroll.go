// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	scrolledCheckpoints = 40
	// The user stays at every eighth name long enough for a child to begin loading it, and also at the last one.
	namesPerHesitation = 8
	glanceTime         = 300 * time.Millisecond
	hesitationTime     = 2 * time.Second
)

// scroll reports the prompt with one checkpoint after another. They are links to the prompt's own file, because an
// agent would need minutes of CPU time to hash as many files.
func (h *eveningHome) scroll(ctx context.Context, prompt scriptPrompt) error {
	model := scriptWorkload.findModel(prompt.checkpoint)
	original := model.diffusion[0]
	for i := 1; i <= scrolledCheckpoints; i++ {
		model.diffusion[0] = original + modelFile(fmt.Sprint("-link", i))
		if err := os.Symlink(original.pathIn(h.files), model.diffusion[0].pathIn(h.inComfyUI("models"))); err != nil {
			return err
		}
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
