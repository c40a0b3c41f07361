// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/faults"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// maxFailedPlans is the number of plans on which one forward may fail. A forward that crashes a worker process causes
// a new plan each time, so the limit of attempts on one plan never ends it.
const maxFailedPlans = 3

// refusedError is the error of a graph that a stage has refused to compute.
type refusedError struct {
	message string
	fault   *pb.NodeFault // nil if no stage is known
}

func (e *refusedError) Error() string { return e.message }

func newRefusedError(why error) *refusedError {
	e := &refusedError{message: why.Error()}
	if f, ok := errors.AsType[*Fault](why); ok {
		e.fault = faults.New(faults.Compute, f.Node, f.Reason)
		e.fault.Final = true
	}
	return e
}

// NodeFaultOf returns the failure of a reachable node that has ended a forward, or nil. The error may be local or
// received over gRPC.
func NodeFaultOf(err error) *pb.NodeFault {
	if fault := localNodeFault(err); fault != nil {
		return fault
	}
	return transport.CauseOf(err).GetFault()
}

func localNodeFault(err error) *pb.NodeFault {
	if refused, ok := errors.AsType[*refusedError](err); ok {
		return refused.fault
	}
	f, ok := errors.AsType[*Fault](err)
	if !ok || f.Kind != pb.StageFault_ENGINE && f.Kind != pb.StageFault_FRAME_REFUSED {
		return nil
	}
	switch f.cause.GetCode() {
	case pb.ErrorCause_OUT_OF_MEMORY: // Another program may release its memory soon, so this is not final.
		return faults.New(faults.Memory, f.Node, f.Reason)
	case pb.ErrorCause_DEVICE_LOST:
		fault := faults.New(faults.Device, f.Node, f.Reason)
		fault.Final = f.isRepeated
		return fault
	case pb.ErrorCause_CODE_UNSPECIFIED:
		fault := faults.New(faults.Compute, f.Node, f.Reason)
		_, fault.Final = errors.AsType[*FinalError](err)
		return fault
	}
	return nil
}

// failRepeated counts the plan of a failed attempt, and ends the calls that have failed on maxFailedPlans plans.
func (o *owner) failRepeated(f *attempt, fault *Fault) {
	for _, c := range o.calls {
		if c.key == f.forward && !slices.Contains(c.failedEpochs, f.Epoch) {
			c.failedEpochs = append(c.failedEpochs, f.Epoch)
		}
	}
	repeated := *fault
	repeated.isRepeated = true
	isExhausted := func(c *call) bool { return c.key == f.forward && len(c.failedEpochs) >= maxFailedPlans }
	o.failCalls(isExhausted, &FinalError{&repeated})
}
