// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Errors of forwards, in addition to *Fault and the errors of package runcore.
type (
	// InputError reports an invalid request.
	InputError struct{ Err error }
	// MissingError reports that a conditioning is not in the cache.
	MissingError struct{ Digest string }
	// NotReadyError reports that a deployment is not running.
	NotReadyError struct{ Deployment, Why string }
	// WaitedError reports that a caller's context ended, and what the caller was waiting for.
	WaitedError struct {
		Err error
		For string
	}
	// DrivenError reports that another coordinator drives the stages.
	DrivenError struct {
		Coordinator string // its node id
		Err         error
	}
	// FinalError reports that retrying the forward cannot help.
	FinalError struct{ Err error }
)

func (e *InputError) Error() string { return e.Err.Error() }
func (e *InputError) Unwrap() error { return e.Err }

func (e *MissingError) Error() string {
	return fmt.Sprintf("conditioning %.16s is not cached here; send it again", e.Digest)
}

func (e *NotReadyError) Error() string {
	return fmt.Sprintf("deployment %s is not ready: %s", e.Deployment, e.Why)
}

func (e *WaitedError) Error() string {
	if e.For == "" {
		return e.Err.Error()
	}
	return e.Err.Error() + "; it waited for " + e.For
}
func (e *WaitedError) Unwrap() error { return e.Err }

func (e *DrivenError) Error() string { return e.Err.Error() }
func (e *DrivenError) Unwrap() error { return e.Err }

func (e *FinalError) Error() string { return e.Err.Error() }
func (e *FinalError) Unwrap() error { return e.Err }

// IsFinal reports whether an error with a gRPC status is a FinalError, which must not be retried.
func IsFinal(err error) bool {
	return slices.ContainsFunc(status.Convert(err).Details(), func(d any) bool {
		_, ok := d.(*pb.StageFault)
		return ok
	})
}

// IsStopping reports whether an error, local or received over gRPC, means that the endpoint is
// shutting down. The request can be retried at another coordinator or after the restart.
func IsStopping(err error) bool {
	return causeOf(err).GetCode() == pb.ErrorCause_STOPPING
}

var (
	// errStopped ends what is in flight when the server stops.
	errStopped = errors.New("the endpoint is stopping")
	// errCutOff makes clients fail over to another coordinator.
	errCutOff = errors.New("this coordinator reaches neither nodes nor other coordinators; ask another one")
	// errMoved makes a forward look up its deployment again. Pinned runs fail with it.
	errMoved = errors.New("the deployment was recreated after the run began; start the run again")
	// errEnded ends the forwards of a run that its client ended.
	errEnded = errors.New("the run was ended")
)

// Fault is the error of a forward that failed at a stage or lost one. It names the stage at fault.
type Fault struct {
	Deployment string
	Stage      int
	Node       string
	Blocks     string // "blocks 0-18"
	Kind       pb.StageFault_Kind
	Reason     string

	cause      *pb.ErrorCause // nil if the stage did not report the fault itself
	isRepeated bool           // the forward has failed on maxFailedPlans plans
}

func (f *Fault) Error() string {
	return fmt.Sprintf("deployment %s: stage %d on node %s (%s): %s", f.Deployment, f.Stage, f.Node, f.Blocks, f.Reason)
}

// describeDelay returns, in a user's words, the error after which a forward was repeated.
func describeDelay(err error) string {
	if f, ok := errors.AsType[*Fault](err); ok {
		return fmt.Sprintf("it was repeated, because node %s failed (%s)", f.Node, f.Reason)
	}
	return err.Error()
}

// driver returns the id of the other coordinator that drives the stage, or "".
func (f *Fault) driver() string {
	if f.cause.GetCode() != pb.ErrorCause_DRIVEN_BY_OTHER {
		return ""
	}
	return f.cause.Node
}

// newFault returns a Fault for a stage, given by its index in the pipeline.
func (p *pipeline) newFault(stage int, kind pb.StageFault_Kind, reason string) *Fault {
	s := p.stages[stage]
	blocks := fmt.Sprintf("blocks %d-%d", s.FirstBlock, s.FirstBlock+s.Blocks-1)
	if s.Blocks == 0 {
		blocks = "no blocks"
	}
	return &Fault{Deployment: p.Plan.Deployment, Stage: p.first + stage, Node: s.NodeName, Blocks: blocks, Kind: kind, Reason: reason}
}

// FullError reports that the limit on open runs is reached and none can be evicted.
type FullError struct{ Runs int }

func (e *FullError) Error() string {
	return fmt.Sprintf("%d runs are open, the limit of this endpoint; end one or wait", e.Runs)
}

// Blame reports a failed node, or a failed connection from it to a peer. Nodes are identified by
// their ids.
type Blame struct {
	Node        string
	Incarnation string // the process that failed; empty if the node is only suspected
	Peer        string // the node that it could not reach; empty if the node itself failed
	Why         string // for users
	// Silent means that the node did not answer. It is healthy as soon as it answers again.
	Silent bool
	// Alone means that no other node answered either, so the endpoint itself may be partitioned.
	Alone bool
	// Deployment is set to a deployment's id if the node works, but its on-demand replica refuses a graph
	// that the deployment's first pipeline computes.
	Deployment string
}
