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
	// memoryNoise is the largest change of memory that is ignored.
	memoryNoise = 256 * tensor.MiB
)

// Sample is the state of one GPU.
type Sample struct {
	At          time.Time
	Percent     int          // utilisation by all programs
	Used        tensor.Bytes // by all programs
	HasOwnWork  bool         // the agent has used the GPU since the previous sample
	IsMeasuring bool         // a calibration or trial runs, whose memory counts as another program's
	IsSlowed    bool         // forwards are slow because the GPU is full
	Guest       *GuestUsage  // nil unless a guest child has the GPU
}

// GPUDetector recognises another program's work on one GPU. The zero value is ready.
//
// Drivers do not reliably report utilisation by process. So a busy GPU counts by itself only while the agent is
// idle. While the agent works, other programs must also have taken more memory.
type GPUDetector struct {
	workedAt, busySince time.Time
	hasRead             bool
	used, others        tensor.Bytes // at the last call of readOthers
	baseline            tensor.Bytes // of other programs when the GPU was last idle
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
	if hasGrown := growth >= gameMemory || s.IsSlowed && growth > memoryNoise; !isBusy || !isIdle && !hasGrown {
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
	if !d.hasRead || isIdle && !isBusy {
		d.hasRead, d.baseline = true, d.others
	}
	return d.others - d.baseline
}
