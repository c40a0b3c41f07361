// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package event

import (
	"fmt"
	"log/slog"
)

// PromptQueued is that the ComfyUI API took a prompt.
type PromptQueued struct {
	Prompt string `json:"prompt"` // id
	Queue  int    `json:"queue"`  // prompts that wait or run, with this one
}

// Kind implements Event.
func (PromptQueued) Kind() string { return "prompt_queued" }

// Level implements Event.
func (PromptQueued) Level() slog.Level { return slog.LevelInfo }

// Text implements Event.
func (e PromptQueued) Text() string {
	return fmt.Sprintf("prompt %s is queued, %d in all", e.Prompt, e.Queue)
}

// PromptBegan is that a ComfyUI worker runs a prompt.
type PromptBegan struct {
	Prompt  string `json:"prompt"`
	Worker  string `json:"worker"`            // name
	Repeats int    `json:"repeats,omitempty"` // workers were lost with it
	// ExpectedSeconds is the forecast time until the prompt ends. It is 0 without a forecast.
	ExpectedSeconds float64 `json:"expected_seconds,omitempty"`
}

// Kind implements Event.
func (PromptBegan) Kind() string { return "prompt_began" }

// Level implements Event.
func (PromptBegan) Level() slog.Level { return slog.LevelInfo }

// Text implements Event.
func (e PromptBegan) Text() string {
	return "prompt " + e.Prompt + " runs on " + e.Worker + expectedIn(e.ExpectedSeconds)
}

// PromptWaiting is the first forecast for a prompt that did not start at once.
type PromptWaiting struct {
	Prompt string `json:"prompt"`
	Reason string `json:"reason"` // as in GET /v1/prompts
	Why    string `json:"why"`    // the reason as a sentence
	// ExpectedSeconds is the forecast time until the prompt ends. It is 0 without a forecast.
	ExpectedSeconds float64 `json:"expected_seconds,omitempty"`
}

// Kind implements Event.
func (PromptWaiting) Kind() string { return "prompt_waiting" }

// Level implements Event.
func (PromptWaiting) Level() slog.Level { return slog.LevelInfo }

// Text implements Event.
func (e PromptWaiting) Text() string {
	return "prompt " + e.Prompt + " waits" + expectedIn(e.ExpectedSeconds) + ": " + e.Why
}

func expectedIn(s float64) string {
	if s <= 0 {
		return ""
	}
	return " and is expected to end in " + seconds(s)
}

// PromptFinished is the end of a prompt.
type PromptFinished struct {
	Prompt  string  `json:"prompt"`
	Worker  string  `json:"worker,omitempty"`
	Outcome Outcome `json:"outcome"`
	Seconds float64 `json:"seconds"` // since it was queued
	Queue   int     `json:"queue"`   // prompts that still wait or run
	Why     string  `json:"why,omitempty"`
	// Client is the name of the sender's token, else its address.
	Client string `json:"client,omitempty"`
	// WorkerSeconds is the part of Seconds for which the prompt held a worker.
	WorkerSeconds float64 `json:"worker_seconds,omitempty"`
}

// Kind implements Event.
func (PromptFinished) Kind() string { return "prompt_finished" }

// Level implements Event.
func (e PromptFinished) Level() slog.Level { return warnIf(e.Outcome == OutcomeFailed) }

// Text implements Event.
func (e PromptFinished) Text() string {
	text := fmt.Sprintf("prompt %s: %s after %s", e.Prompt, e.Outcome, seconds(e.Seconds))
	if e.Why != "" {
		text += ": " + e.Why
	}
	return text
}

// WorkerChanged is that a ComfyUI behind the API answers, or does not any more.
type WorkerChanged struct {
	Worker  string `json:"worker"` // name
	URL     string `json:"url"`
	Version string `json:"version,omitempty"` // of ComfyUI
	Lost    string `json:"lost,omitempty"`    // why; empty: it answers
}

// Kind implements Event.
func (WorkerChanged) Kind() string { return "worker_changed" }

// Level implements Event.
func (e WorkerChanged) Level() slog.Level { return warnIf(e.Lost != "") }

// Text implements Event.
func (e WorkerChanged) Text() string {
	if e.Lost != "" {
		return "ComfyUI worker " + e.Worker + " is gone: " + e.Lost
	}
	return "ComfyUI worker " + e.Worker + " answers at " + e.URL
}
