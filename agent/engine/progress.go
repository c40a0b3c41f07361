// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package engine

import "errors"

// Causes of ErrLost. An error has at most one of them in its chain.
var (
	ErrWorkerFrozen = errors.New("its process is frozen")
	ErrWorkerExited = errors.New("its process ended")
	ErrHung         = errors.New("it hangs")
)

// ProgressCounter is a Session that shows progress within a segment.
type ProgressCounter interface {
	// Progress returns a counter without a unit. It grows while the device works, and stands still
	// while the device is idle or hung. It does not block.
	Progress() uint64
}

// ProgressOf returns a session's progress counter, or 0 if it has none.
func ProgressOf(s Session) uint64 {
	if counter, ok := s.(ProgressCounter); ok {
		return counter.Progress()
	}
	return 0
}

// LossNotifier is a Supervised session that reports the loss of its worker even while it is idle.
type LossNotifier interface {
	// OnLoss sets the function that is called when the worker is lost, or at once if it already is.
	// The function must not block.
	OnLoss(notify func())
}
