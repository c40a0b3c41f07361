// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sharing decides when an agent leaves its PC to the owner. Policy, PCPolicy and GPUDetector are pure.
// WatchGPUs and WatchComfyUI collect their input. UnloadComfyUI gets the GPU's memory back from the owner's idle
// ComfyUI.
//
// Only the packages agent and guest import it.
package sharing

import (
	"time"

	"github.com/distorch/distorch/internal/base/pausefile"
)

const (
	// quietTime is how long an automatic pause outlasts the owner's last use of the GPU.
	quietTime = 2 * time.Minute
	// finishTimeout limits how long open runs delay an automatic pause.
	finishTimeout = time.Minute
)

// Pause is the state of a node. The zero value means that it takes work.
type Pause struct {
	pausefile.Status
	Since       time.Time
	IsFinishing bool // the runs that were open at its start may finish
}

// IsUnloaded reports whether the node must hold no model.
func (p Pause) IsUnloaded() bool { return p.Cause != "" && !p.IsFinishing }

// Input is the situation of a node at one moment.
type Input struct {
	Now         time.Time
	IsRequested bool             // by `distorch pause`
	IsExempt    bool             // from automatic pauses
	Use         pausefile.Status // the owner's use of the GPU, if it was seen just now
	OpenRuns    int
	EndedRuns   int // since the agent started
	// IgnoresGames is true after the owner's "Share anyway". A busy GPU then causes no pause.
	IgnoresGames bool
}

// Policy is the state machine of a node's pause. The zero value is ready.
type Policy struct {
	pause      Pause
	use        pausefile.Status
	usedAt     time.Time
	finishedAt int // Input.EndedRuns at which the runs of a finishing pause have ended
}

// Step returns the pause for the next input.
func (p *Policy) Step(in Input) Pause {
	isIgnored := func(use pausefile.Status) bool {
		return in.IsExempt || in.IgnoresGames && use.Cause == pausefile.CauseGPUBusy
	}
	if isIgnored(p.use) || in.Now.Sub(p.usedAt) >= quietTime {
		p.use = pausefile.Status{}
	}
	if in.Use.Cause != "" && !isIgnored(in.Use) {
		// ComfyUI also keeps the GPU busy. The more specific cause stays, so that the record does not alternate.
		if p.usedAt = in.Now; p.use.Cause == "" || in.Use.Cause == pausefile.CauseComfyUI {
			p.use = in.Use
		}
	}
	status := p.use
	if in.IsRequested {
		status = pausefile.Status{Cause: pausefile.CauseOwner, Detail: "its owner ran `distorch pause`"}
	}
	switch {
	case status.Cause == "":
		p.pause = Pause{}
	case p.pause.Cause == "":
		p.pause, p.finishedAt = Pause{Since: in.Now, IsFinishing: true}, in.EndedRuns+in.OpenRuns
	}
	if in.IsRequested || in.EndedRuns >= p.finishedAt || in.Now.Sub(p.pause.Since) >= finishTimeout {
		p.pause.IsFinishing = false
	}
	p.pause.Status = status
	return p.pause
}
