// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Errors of forwards, beside *Fault and those of package runcore.
type (
	// InputError says what is wrong with what the client sent.
	InputError struct{ Err error }
	// MissingError is of a conditioning that is not kept here, or not any more.
	MissingError struct{ Digest string }
	// NotReadyError is of a deployment that does not run.
	NotReadyError struct{ Deployment, Why string }
	// WaitedError reports that a caller's context ended, and what the caller was waiting for.
	WaitedError struct {
		Err error
		For string
	}
	// DrivenError is of stages that another coordinator drives.
	DrivenError struct {
		Coordinator string // its node id
		Err         error
	}
	// FinalError is of a forward that was repeated, and failed each time.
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

// IsFinal says of an error, also of one that came over gRPC, that an endpoint has repeated
// the forward and gave it up: asking again is of no use.
func IsFinal(err error) bool {
	return slices.ContainsFunc(status.Convert(err).Details(), func(d any) bool {
		_, ok := d.(*pb.StageFault)
		return ok
	})
}

// IsStopping says of an error, also of one that came over gRPC, that an endpoint takes
// nothing any more because its process ends: another one, or the next, does.
func IsStopping(err error) bool {
	return errors.Is(err, errStopped) || status.Code(err) == codes.Unavailable && status.Convert(err).Message() == errStopped.Error()
}

var (
	// errStopped ends what is in flight when the server stops.
	errStopped = errors.New("the endpoint is stopping")
	// errCutOff sends clients on.
	errCutOff = errors.New("this coordinator reaches neither nodes nor other coordinators; ask another one")
	// errMoved has a forward look for the deployment of its name again.
	errMoved = errors.New("the deployment was recreated after the run began; start the run again")
	// errEnded ends the forwards of a run that its client ended.
	errEnded = errors.New("the run was ended")
)

// Fault is the error of a forward that a stage or a lost stage ended. It names
// the culprit.
type Fault struct {
	Deployment string
	Stage      int
	Node       string
	Blocks     string // "blocks 0-18"
	Kind       pb.StageFault_Kind
	Reason     string
}

func (f *Fault) Error() string {
	return fmt.Sprintf("deployment %s: stage %d on node %s (%s): %s", f.Deployment, f.Stage, f.Node, f.Blocks, f.Reason)
}

// fault is of a stage of a pipeline.
func (p *placed) fault(stage int, kind pb.StageFault_Kind, reason string) *Fault {
	s := p.stages[stage]
	blocks := fmt.Sprintf("blocks %d-%d", s.FirstBlock, s.FirstBlock+s.Blocks-1)
	if s.Blocks == 0 {
		blocks = "no blocks"
	}
	return &Fault{Deployment: p.Plan.Deployment, Stage: p.first + stage, Node: s.NodeName, Blocks: blocks, Kind: kind, Reason: reason}
}

// FullError says that no other run may begin.
type FullError struct{ Runs int }

func (e *FullError) Error() string {
	return fmt.Sprintf("%d runs are open, the limit of this endpoint; end one or wait", e.Runs)
}

// Blame says who kept forwards from getting on: a node, or the way from it to a peer.
// Nodes are named by their ids.
type Blame struct {
	Node        string
	Incarnation string // of the node's process: the next one is not to blame; empty: it is only suspected
	Peer        string // that the node did not reach; empty: the node itself is at fault
	Why         string // for people
	// Silent says that the node did not answer: when it does again, nothing is wrong with it.
	Silent bool
	// Alone says that nobody else answers the endpoint either: it may be cut off itself.
	Alone bool
}
