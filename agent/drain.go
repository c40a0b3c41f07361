// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// drainPollInterval is how often a draining node checks for remaining deployments.
	drainPollInterval = 500 * time.Millisecond
	// drainCallTimeout limits each query and each write during a drain.
	drainCallTimeout = 3 * time.Second
	// maxMissedPolls is the number of consecutive failed queries after which the node assumes that no
	// coordinator will move its deployments.
	maxMissedPolls = 3
)

// Drain moves this node's deployments to other nodes, like `distorch drain`, and returns when that
// is done or ctx ends. Requests continue meanwhile. Runs of deployments that fit nowhere else
// finish here. The node gets no new stages until the process restarts.
func (a *Agent) Drain(ctx context.Context) {
	if !a.registered.Load() {
		return
	}
	withDrainTimeout(ctx, func(ctx context.Context) {
		a.publish(ctx, func(r *pb.NodeRecord) { r.Stopping = true })
	})
	tick := time.NewTicker(drainPollInterval)
	defer tick.Stop()
	var look drainState
	for said := false; ; {
		var staying []*pb.Staying
		var err error
		withDrainTimeout(ctx, func(ctx context.Context) { staying, err = a.staying(ctx) })
		if look.isDone(staying, err, a.serve.Empty() && a.groups.Empty(), a.serve.Running() || a.groups.Running()) {
			return
		}
		if !said {
			said = true
			a.cfg.Events.Emit(event.NodeChanged{On: a.eventSource(), Change: event.NodeDrained, Why: "its agent is shutting down"})
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			for _, s := range staying {
				a.log.Warn("drain timed out; the deployment is placed again after this process exits", "deployment", s.GetDeployment(), "reason", s.GetReason())
			}
			return
		}
	}
}

// drainState counts consecutive failed queries during a drain.
type drainState struct{ missed int } // questions without an answer, in a row

// isDone reports whether nothing more will move. empty means that the node has no stages or
// shards, and running that it has open runs.
func (l *drainState) isDone(staying []*pb.Staying, err error, empty, running bool) bool {
	if err != nil {
		l.missed++
		return empty || l.missed >= maxMissedPolls && !running
	}
	l.missed = 0
	moves := slices.ContainsFunc(staying, func(s *pb.Staying) bool { return s.GetReason() == "" })
	return len(staying) == 0 && empty || !moves && !running
}

func (a *Agent) staying(ctx context.Context) ([]*pb.Staying, error) {
	if a.cfg.Staying == nil {
		return nil, nil
	}
	return a.cfg.Staying(ctx)
}

// withDrainTimeout calls do with a deadline of drainCallTimeout.
func withDrainTimeout(ctx context.Context, do func(context.Context)) {
	ctx, cancel := context.WithTimeout(ctx, drainCallTimeout)
	defer cancel()
	do(ctx)
}
