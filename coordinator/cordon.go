// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"time"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// cordonService cordons and drains nodes at an operator's request.
type cordonService struct {
	reader    *stateReader
	snapshots *snapshotter
	stats     *statsReader
	store     *store.Store
	events    event.Sink
}

// cordon implements [Coordinator.Cordon].
func (c *cordonService) cordon(ctx context.Context, req *pb.CordonRequest) (*pb.CordonResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	st, err := c.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	if req.GetLift() && req.GetDrain() {
		return nil, toStatus(invalid("cannot drain and uncordon a node at the same time"))
	}
	id, name, err := findMember(st, req.GetNode())
	if err != nil {
		return nil, toStatus(err)
	}
	if !req.GetLook() {
		if st, err = c.writeCordon(ctx, st, id, name, req); err != nil {
			return nil, toStatus(err)
		}
	}
	return &pb.CordonResponse{Node: name, NodeId: id, Staying: c.remainingDeployments(ctx, st, id)}, nil
}

// remainingDeployments returns the deployments that are still on a node, with the reasons.
func (c *cordonService) remainingDeployments(ctx context.Context, st *store.State, node string) (out []*pb.Staying) {
	for _, s := range reconcile.Left(c.snapshots.snapshot(st), node) {
		stay := &pb.Staying{Deployment: s.Deployment}
		if s.Err != nil {
			stay.Reason = s.Err.Error()
		}
		out = append(out, stay)
	}
	for _, name := range c.stats.supersededInUse(ctx, st, node) {
		out = append(out, &pb.Staying{Deployment: name})
	}
	return out
}

// staying implements [Coordinator.Staying].
func (c *cordonService) staying(ctx context.Context, node string) ([]*pb.Staying, error) {
	st, err := c.store.ReadState(ctx)
	if err != nil {
		return nil, toStatus(err)
	}
	return c.remainingDeployments(ctx, st, node), nil
}

// writeCordon applies a request and returns the resulting state. A drained node stays
// drained when it is cordoned again.
func (c *cordonService) writeCordon(ctx context.Context, st *store.State, id, name string, req *pb.CordonRequest) (*store.State, error) {
	now := st.Cordons[id].Value
	var err error
	switch {
	case req.GetLift() && now.GetKubernetes():
		return nil, invalid("the machine of node %s is cordoned in Kubernetes; run `kubectl uncordon` with the machine's name, which also uncordons the node", name)
	case req.GetLift() && now == nil, !req.GetLift() && now != nil && (now.Drain || !req.GetDrain()):
		return st, nil
	case req.GetLift():
		err = store.Delete(ctx, c.store, store.CordonKey(id), 0)
	default:
		_, err = store.Put(ctx, c.store, store.CordonKey(id), &pb.CordonRecord{Name: name, Drain: req.GetDrain(), SinceUnix: time.Now().Unix()})
	}
	if err != nil {
		return nil, err
	}
	change := event.NodeCordoned
	switch {
	case req.GetLift():
		change = event.NodeUncordoned
	case req.GetDrain():
		change = event.NodeDrained
	}
	c.events.Emit(event.NodeChanged{On: nodename.Of(name, id), Change: change})
	return c.store.ReadState(ctx)
}
