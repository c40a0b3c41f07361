// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import (
	"errors"
	"fmt"
)

// Errors with which a call is refused. The gRPC and HTTPS servers map them to status codes.
var (
	ErrBusy  = fmt.Errorf("%d forwards are in progress, the limit of a deployment; send this one again when one has ended", maxForwards)
	ErrEnded = errors.New("the run was ended")
)

// DeadlineError reports what a forward was waiting for when its deadline passed.
type DeadlineError struct{ Waits string }

func (e *DeadlineError) Error() string {
	return "the forward's deadline has passed; it waited for " + e.Waits
}

// RejoinedError reports that an exact run began while a member of a stage was absent, and that the
// member is back. No plan will have the run's numerics class again.
type RejoinedError struct{ Began, Now string }

func (e *RejoinedError) Error() string {
	return fmt.Sprintf("the image must stay identical, but it began with numerics %s while a node was absent; with that node they are %s: start it again", e.Began, e.Now)
}

// LacksError reports that the newest plan cannot run the forward, which needs a LoRA that is not
// loaded or a larger workload.
type LacksError struct {
	Epoch uint64
	Need  string
}

func (e *LacksError) Error() string {
	return fmt.Sprintf("the plan of epoch %d has no room for the forward's %s", e.Epoch, e.Need)
}

// NoReplicaError reports that a forward accepts only the replica on a node that has no working one.
type NoReplicaError struct{ Node string }

func (e *NoReplicaError) Error() string {
	return fmt.Sprintf("node %.80q has no working replica of the deployment; check that node, or let another one compute", e.Node)
}

// NoRoomError reports why the deployment cannot run at all.
type NoRoomError struct{ Why string }

func (e *NoRoomError) Error() string { return e.Why }

// FailedError reports that a forward failed maxFailures times on one plan. It describes the last
// failure.
type FailedError struct {
	Epoch uint64
	Stage int
	Node  string // node id
	Name  string
	Why   string
}

func (e *FailedError) Error() string {
	return fmt.Sprintf("stage %d on node %s failed %d times: %s", e.Stage, e.Name, maxFailures, e.Why)
}
