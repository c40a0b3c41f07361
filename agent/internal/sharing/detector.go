// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"time"

	"github.com/distorch/distorch/model/tensor"
)

// These thresholds have not been tried on a real GPU. The durations are just below multiples of the 1 s between samples.
const (
	busyPercent = 50
	// busyTime is how long the evidence must last.
	busyTime = 1900 * time.Millisecond
	// settleTime is how long the driver's utilisation may still include the agent's work.
	settleTime = 900 * time.Millisecond
	// gameMemory is the growth of other programs' memory that indicates a game.
	gameMemory = tensor.GiB
	// gamePower is the part of its power limit that a GPU draws for a game. A browser or a video can keep it just as
	// busy, but at a low clock.
	gamePower = 0.4
	// gameClock is the part of the highest clock that indicates a game, on a GPU that reports no power.
	gameClock = 0.7
	// gameLoadTime is how long new memory counts as a game's, which takes it before the GPU becomes busy.
	gameLoadTime = 2 * time.Minute
	// memoryNoise is the largest change of memory that is ignored.
	memoryNoise = 256 * tensor.MiB
)

// Sample is the state of one GPU.
type Sample struct {
	At          time.Time
	Percent     int          // utilisation by all programs
	Used        tensor.Bytes // by all programs
	Power       float64      // as a part of the limit; 0 if it is unknown
	Clock       float64      // as a part of the highest; 0 if it is unknown
	HasOwnWork  bool         // the agent has used the GPU since the previous sample
	IsMeasuring bool         // a calibration or trial runs, whose memory counts as another program's
	IsSlowed    bool         // forwards are slow because the GPU is full
	Guest       *GuestUsage  // nil unless a child has the GPU; a local child reports no memory
}

// isUnderLoad reports whether the GPU works as hard as for a game. Without any reading, its utilisation must decide.
func (s Sample) isUnderLoad() bool {
	if s.Power > 0 {
		return s.Power >= gamePower
	}
	return s.Clock == 0 || s.Clock >= gameClock
}

// GPUDetector recognises another program's work on one GPU. The zero value is ready.
//
// Drivers do not reliably report utilisation by process. While the agent works, a busy GPU counts only if other programs
// have also taken more memory. While the agent is idle, a high power suffices instead.
type GPUDetector struct {
	workedAt, busySince time.Time
	hasRead             bool
	used, others        tensor.Bytes // at the last call of readOthers
	baseline            tensor.Bytes // of other programs when the GPU was last idle
	earlier             tensor.Bytes // of other programs before their recent growth
	earlierAt           time.Time    // when they last had no more than that
	guest               guestMemory
}

// Observe reports whether another program uses the GPU. readOthers returns the memory of other programs. It may
// start a process, so it is called only after a change.
func (d *GPUDetector) Observe(s Sample, readOthers func() tensor.Bytes) bool {
	if s.HasOwnWork || s.IsMeasuring || s.Guest != nil && s.Guest.HasWorked {
		d.workedAt = s.At
	}
	if s.IsMeasuring {
		d.busySince = time.Time{}
		return false
	}
	isBusy, isIdle := s.Percent >= busyPercent, s.At.Sub(d.workedAt) >= settleTime
	growth := d.guest.observe(s, isIdle && !isBusy)
	if s.Guest == nil {
		growth = d.measureGrowth(s, isIdle, isBusy, readOthers)
	} else {
		d.hasRead = false // readOthers counts the child as another program.
	}
	hasGrown := growth >= gameMemory || s.IsSlowed && growth > memoryNoise
	hasJustLoaded := s.Guest == nil && d.others-d.earlier >= gameMemory
	if isGame := hasGrown || isIdle && (s.isUnderLoad() || hasJustLoaded); !isBusy || !isGame {
		d.busySince = time.Time{}
		return false
	}
	if d.busySince.IsZero() {
		d.busySince = s.At
	}
	return s.At.Sub(d.busySince) >= busyTime
}

// measureGrowth returns how much memory other programs have taken since the GPU was last idle.
func (d *GPUDetector) measureGrowth(s Sample, isIdle, isBusy bool, readOthers func() tensor.Bytes) tensor.Bytes {
	// A reading during the agent's own allocations may be wrong, so a suspicious one is repeated.
	if !d.hasRead || max(s.Used-d.used, d.used-s.Used) > memoryNoise || !isIdle && !d.busySince.IsZero() {
		d.used, d.others = s.Used, readOthers()
	}
	// Without a quiet moment, a game's memory stays new for as long as it runs.
	if !d.hasRead || d.others <= d.earlier || !isBusy && s.At.Sub(d.earlierAt) >= gameLoadTime {
		d.earlier = d.others
	}
	if d.others <= d.earlier+memoryNoise {
		d.earlierAt = s.At
	}
	if !d.hasRead || isIdle && !isBusy {
		d.hasRead, d.baseline = true, d.others
	}
	return d.others - d.baseline
}
