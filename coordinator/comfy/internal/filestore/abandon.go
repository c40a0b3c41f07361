// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"context"
	"maps"
	"slices"
)

// A prompt abandons a result that its client will not download. A cached node gives several prompts one file, so the
// file may be evicted only when all of them have abandoned it.

// maxAwaitingPrompts limits Record.AwaitedBy. A file of more prompts stays until its download.
const maxAwaitingPrompts = 64

// Abandon stops retaining one output for a prompt. TrackDownloads makes that durable.
func (s *Store) Abandon(f file, promptID string) {
	prompts := map[string]bool{ShortHash(promptID): true}
	s.update(f, func(stored *storedFile) { s.removeAwaiting(stored, prompts) })
}

// AbandonResults is Abandon for all outputs of the prompts. TrackDownloads does the work, which may read records.
func (s *Store) AbandonResults(promptIDs ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.downloads.abandoned == nil {
		s.downloads.abandoned = map[string]bool{}
	}
	for _, id := range promptIDs {
		s.downloads.abandoned[ShortHash(id)] = true
	}
	s.wakeTracker()
}

// cancelAbandonment returns a prompt's entry for Record.AwaitedBy. A retried prompt has the same id, so a pending
// AbandonResults must not apply to its new results.
func (s *Store) cancelAbandonment(promptID string) (prompt string) {
	prompt = ShortHash(promptID)
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.downloads.abandoned, prompt)
	return prompt
}

// applyAbandonments carries out the pending calls of AbandonResults. It reports false if the outputs cannot be listed.
func (s *Store) applyAbandonments(ctx context.Context) bool {
	s.mu.Lock()
	isPending := len(s.downloads.abandoned) > 0
	s.mu.Unlock()
	if !isPending || s.AwaitIndex(ctx, file{Type: Output, Name: "any"}) != nil {
		return !isPending
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.loadRetentions(ctx, slices.Collect(maps.Values(s.files)))
	for _, stored := range s.files {
		s.removeAwaiting(stored, s.downloads.abandoned)
	}
	s.downloads.abandoned = nil
	return true
}

// removeAwaiting stops retaining a file for the prompts with the given hashes. s.mu is held.
func (s *Store) removeAwaiting(stored *storedFile, prompts map[string]bool) {
	isAbandoned := func(prompt string) bool { return prompts[prompt] }
	if !slices.ContainsFunc(stored.awaitedBy, isAbandoned) {
		return
	}
	if stored.awaitedBy = slices.DeleteFunc(slices.Clone(stored.awaitedBy), isAbandoned); len(stored.awaitedBy) == 0 {
		stored.retention = retentionNone
	}
	s.downloads.unsaved[stored.file] = true
	s.wakeTracker()
}
