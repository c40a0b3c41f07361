// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package event

import (
	"fmt"
	"log/slog"

	"github.com/distorch/distorch/internal/base/nodename"
)

// Outcome of a forward or a prompt.
type Outcome string

// Outcomes.
const (
	OutcomeDone      Outcome = "done"
	OutcomeFailed    Outcome = "failed"
	OutcomeCancelled Outcome = "cancelled" // by its client, or the client is gone
	OutcomeRefused   Outcome = "refused"   // what was asked cannot be: nothing was tried
)

// ForwardDone is the end of one forward, as its client sees it.
type ForwardDone struct {
	Deployment    string  `json:"deployment"`
	Epoch         uint64  `json:"epoch,omitempty"`
	Run           string  `json:"run"`
	Step          uint32  `json:"step"`
	Branch        uint32  `json:"branch"`
	Outcome       Outcome `json:"outcome"`
	Seconds       float64 `json:"seconds"`
	QueuedSeconds float64 `json:"queued_seconds"` // of it, waiting for a slot
	Repeats       int     `json:"repeats,omitempty"`
	Parts         []Part  `json:"parts,omitempty"` // in order of the stages
	Why           string  `json:"why,omitempty"`   // it has no output
}

// Part is what one stage did for a forward.
type Part struct {
	Stage int `json:"stage"` // of the plan; a forward passes those of one pipeline
	nodename.On
	ComputeSeconds float64 `json:"compute_seconds"`
	WaitingSeconds float64 `json:"waiting_seconds"` // for the device
}

// Kind implements Event.
func (ForwardDone) Kind() string { return "forward_done" }

// Level implements Event.
func (e ForwardDone) Level() slog.Level {
	if e.Outcome == OutcomeFailed {
		return slog.LevelWarn
	}
	if e.Outcome == OutcomeDone && e.Repeats > 0 { // the run continues after a retry or a failover
		return slog.LevelInfo
	}
	return slog.LevelDebug
}

// Text implements Event.
func (e ForwardDone) Text() string {
	text := fmt.Sprintf("%s step %d: %s in %s", e.Deployment, e.Step+1, e.Outcome, seconds(e.Seconds))
	if e.Repeats == 1 {
		text += ", repeated once"
	} else if e.Repeats > 1 {
		text += fmt.Sprintf(", repeated %d times", e.Repeats)
	}
	if e.Why != "" {
		text += ": " + e.Why
	}
	return text
}

// ForwardRepeated is that a forward begins again, since its plan was lost.
type ForwardRepeated struct {
	Deployment string `json:"deployment"`
	Run        string `json:"run"`
	Step       uint32 `json:"step"`
	Why        string `json:"why"`
}

// Kind implements Event.
func (ForwardRepeated) Kind() string { return "forward_repeated" }

// Level implements Event.
func (ForwardRepeated) Level() slog.Level { return slog.LevelInfo }

// Text implements Event.
func (e ForwardRepeated) Text() string {
	return fmt.Sprintf("%s step %d is repeated: %s", e.Deployment, e.Step+1, e.Why)
}

// RunBegan is that a client began a picture on an endpoint.
type RunBegan struct {
	Deployment string `json:"deployment"`
	Run        string `json:"run"`
}

// Kind implements Event.
func (RunBegan) Kind() string { return "run_began" }

// Level implements Event.
func (RunBegan) Level() slog.Level { return slog.LevelDebug }

// Text implements Event.
func (e RunBegan) Text() string { return "a run of " + e.Deployment + " began" }

// RunEnded is that a run ended, with or without its client.
type RunEnded struct {
	Deployment string `json:"deployment"`
	Run        string `json:"run"`
	Why        string `json:"why,omitempty"` // empty: its client ended it
}

// Kind implements Event.
func (RunEnded) Kind() string { return "run_ended" }

// Level implements Event.
func (RunEnded) Level() slog.Level { return slog.LevelDebug }

// Text implements Event.
func (e RunEnded) Text() string {
	if e.Why == "" {
		return "a run of " + e.Deployment + " ended"
	}
	return "a run of " + e.Deployment + " ended: " + e.Why
}
