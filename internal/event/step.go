// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package event

import (
	"fmt"
	"log/slog"
)

// StepSlow reports a step that took much longer than the steps before it.
type StepSlow struct {
	Deployment      string  `json:"deployment"`
	Run             string  `json:"run"`
	Step            uint32  `json:"step"` // from 0
	Seconds         float64 `json:"seconds"`
	ExpectedSeconds float64 `json:"expected_seconds"`
	Cause           string  `json:"cause"` // for users, such as "den computed 2.1 s longer than usual"
}

// Kind implements Event.
func (StepSlow) Kind() string { return "step_slow" }

// Level implements Event.
func (StepSlow) Level() slog.Level { return slog.LevelInfo }

// Text implements Event.
func (e StepSlow) Text() string {
	return fmt.Sprintf("%s step %d took %s instead of %s: %s", e.Deployment, e.Step+1, seconds(e.Seconds), seconds(e.ExpectedSeconds), e.Cause)
}
