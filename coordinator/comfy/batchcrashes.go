// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"errors"
	"fmt"
)

// maxCrashingPrompts is the number of prompts of a batch that may fail in a row because their workers
// were lost. The batch is then paused, or a workflow that crashes ComfyUI would crash it for days.
const maxCrashingPrompts = 3

// workerLostType is the PromptError.Type of a prompt that has used all of its attempts.
const workerLostType = "WorkerLost"

// countCrash counts the outcome of a batch's prompt, and pauses the batch at maxCrashingPrompts.
func (r *batchRunner) countCrash(e *entry, outcome error) {
	if e.batch == "" {
		return
	}
	failure, ok := errors.AsType[*PromptError](outcome)
	b := r.batches
	b.mu.Lock()
	if ok && failure.Type == workerLostType {
		b.crashes[e.batch]++
	} else {
		delete(b.crashes, e.batch)
	}
	isDue := ok && failure.Type == workerLostType && b.crashes[e.batch] >= maxCrashingPrompts
	b.mu.Unlock()
	if !isDue {
		return
	}
	b.control.Lock()
	defer b.control.Unlock()
	r.log.Warn("pausing a batch whose prompts crash their workers", "batch", e.batch)
	reason := fmt.Sprintf("the workers were lost with %d prompts in a row; check their logs before you resume the batch", maxCrashingPrompts)
	if err := b.store.Pause(e.batch, reason); err != nil {
		r.log.Warn("cannot pause the batch", "batch", e.batch, "error", err)
	}
	r.applyPause(e.batch)
}

// forgetCrashes restarts the count of a batch.
func (b *batches) forgetCrashes(id string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.crashes, id)
}

// problemOf returns why a batch's prompts cannot be queued, or "".
func (b *batches) problemOf(id string) string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.problems[id]
}
