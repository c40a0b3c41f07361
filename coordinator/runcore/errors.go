// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"errors"
	"fmt"
)

// Errors with which a call is refused; the edge makes codes of them.
var (
	ErrBusy  = fmt.Errorf("%d forwards are in progress, the limit of a deployment; send this one again when one has ended", maxForwards)
	ErrEnded = errors.New("the run was ended")
)

// DeadlineError says what a forward waited for when its time was over.
type DeadlineError struct{ Waits string }

func (e *DeadlineError) Error() string {
	return "the forward's deadline has passed; it waited for " + e.Waits
}

// RejoinedError is of a run that may not change, and began without a node that shares a stage and
// is back: no plan will have its numerics again.
type RejoinedError struct{ Began, Now string }

func (e *RejoinedError) Error() string {
	return fmt.Sprintf("the image must stay identical, but it began with numerics %s while a node was absent; with that node they are %s: start it again", e.Began, e.Now)
}

// LacksError says that the newest plan cannot take the forward: it needs a LoRA
// that is not loaded, or a larger workload.
type LacksError struct {
	Epoch uint64
	Need  string
}

func (e *LacksError) Error() string {
	return fmt.Sprintf("the plan of epoch %d has no room for the forward's %s", e.Epoch, e.Need)
}

// NoRoomError says why the deployment cannot run at all.
type NoRoomError struct{ Why string }

func (e *NoRoomError) Error() string { return e.Why }

// FailedError is of a forward that a stage could not compute, each time.
type FailedError struct {
	Epoch uint64
	Stage int
	Node  string // its id
	Name  string
	Why   string
}

func (e *FailedError) Error() string {
	return fmt.Sprintf("stage %d on node %s failed %d times: %s", e.Stage, e.Name, maxFailures, e.Why)
}
