// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"google.golang.org/grpc"

	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/event/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Events tells of a node, a plan and a step; one node does not answer.
func (f *fakeServer) Events(req *pb.EventsRequest, stream grpc.ServerStreamingServer[pb.EventsResponse]) error {
	j := &event.Journal{}
	j.Emit(event.NodeChanged{On: nodename.Of("a", "n-a"), Change: event.NodeJoined, Address: "10.0.0.1:7800"})
	j.Emit(event.PlanChanged{Deployment: "flux", Epoch: 2, Cause: event.CauseLeft, Why: "node zoe left the cluster", Nodes: []string{"a", "b"}})
	j.Emit(event.ForwardDone{Deployment: "flux", Step: 3, Outcome: event.OutcomeDone, Seconds: 0.25})
	return wire.Tell(stream.Context(), j, "coordinator 10.0.0.1:7801", req, func(r *pb.EventsResponse) error {
		r.Silent = []string{"node zoe: it cannot be reached"}
		return stream.Send(r)
	})
}
