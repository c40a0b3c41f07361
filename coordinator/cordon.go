// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Cordon keeps new stages off a node, moves those away that it has, or lets them on it
// again, and tells which deployments it still has.
func (c *Coordinator) Cordon(ctx context.Context, req *pb.CordonRequest) (*pb.CordonResponse, error) {
	if err := operatorAlone(ctx); err != nil {
		return nil, toStatus(err)
	}
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	if req.GetLift() && req.GetDrain() {
		return nil, toStatus(invalid("a node is drained, or its cordon is lifted: not both"))
	}
	id, name, err := member(st, req.GetNode())
	if err != nil {
		return nil, toStatus(err)
	}
	if !req.GetLook() {
		if st, err = c.cordon(ctx, st, id, name, req); err != nil {
			return nil, toStatus(err)
		}
	}
	return &pb.CordonResponse{Node: name, NodeId: id, Staying: c.left(ctx, st, id)}, nil
}

// left are the deployments that a node still has, and why.
func (c *Coordinator) left(ctx context.Context, st *store.State, node string) (out []*pb.Staying) {
	for _, s := range reconcile.Left(c.snapshot(st), node) {
		stay := &pb.Staying{Deployment: s.Deployment}
		if s.Err != nil {
			stay.Reason = s.Err.Error()
		}
		out = append(out, stay)
	}
	for _, name := range c.driven(ctx, st, node) {
		out = append(out, &pb.Staying{Deployment: name})
	}
	return out
}

// Staying tells a node that is being stopped, by its id, which deployments it still has, and why.
func (c *Coordinator) Staying(ctx context.Context, node string) ([]*pb.Staying, error) {
	st, err := c.cfg.Store.ReadState(ctx)
	if err != nil {
		return nil, toStatus(err)
	}
	return c.left(ctx, st, node), nil
}

// drained says whether what runs on a node is to leave it: an operator wants that, or the
// node was told to end.
func drained(st *store.State, node string) bool {
	return st.Cordons[node].Value.GetDrain() || st.Nodes[node].Value.GetStopping()
}

// driven are the deployments whose next plans have taken over, and that some endpoint
// still uses on a node: a step that is under way ends where it began. One that does not answer
// may have it, until plans do without the node.
func (c *Coordinator) driven(ctx context.Context, st *store.State, node string) (names []string) {
	n := st.Nodes[node].Value
	if n == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statsTimeout) // for all of them
	defer cancel()
	for _, name := range slices.Sorted(maps.Keys(st.Plans)) {
		p := st.Plans[name].Value
		if p.GetRelieves() == 0 || slices.ContainsFunc(store.Seats(p), func(s store.Seat) bool { return s.GetNode() == node }) {
			continue
		}
		res, err := c.agents.Stats(ctx, n.GetAddress(), node, &pb.StageStatsRequest{DeploymentId: p.GetDeploymentId()})
		silent := false
		switch status.Code(err) {
		case codes.Unavailable, codes.DeadlineExceeded:
			c.Suspect(node)
			silent = nodeQuarantine(st, node, n.GetIncarnation()) == nil
		}
		if silent || len(res.GetStages()) > 0 {
			names = append(names, name)
		}
	}
	return names
}

// cordon writes what was asked for, and returns the state with it. A node that is drained
// stays so when it is cordoned again.
func (c *Coordinator) cordon(ctx context.Context, st *store.State, id, name string, req *pb.CordonRequest) (*store.State, error) {
	now := st.Cordons[id].Value
	var err error
	switch {
	case req.GetLift() && now.GetKubernetes():
		return nil, invalid("Kubernetes gives the machine of node %s no pods; `kubectl uncordon` with the machine's name ends that, here too", name)
	case req.GetLift() && now == nil, !req.GetLift() && now != nil && (now.Drain || !req.GetDrain()):
		return st, nil
	case req.GetLift():
		err = store.Delete(ctx, c.cfg.Store, store.CordonKey(id), 0)
	default:
		_, err = store.Put(ctx, c.cfg.Store, store.CordonKey(id), &pb.CordonRecord{Name: name, Drain: req.GetDrain(), SinceUnix: time.Now().Unix()})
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
	c.cfg.Events.Emit(event.NodeChanged{On: nodename.Of(name, id), Change: change})
	return c.cfg.Store.ReadState(ctx)
}

// member finds a node of the cluster by its name or id, whether or not it is there.
func member(st *store.State, name string) (id, known string, err error) {
	for n, e := range st.Names {
		if id, err := identity.NodeIDOf(e.Value.GetValue()); err == nil && (n == name || id == name) {
			return id, n, nil
		}
	}
	n, err := named(st, name)
	return n.GetId(), n.GetName(), err
}

// leaving says whether a deployment has a part on a node that is drained.
func leaving(st *store.State, deployment string) bool {
	for _, s := range store.Seats(st.Plans[deployment].Value) {
		if drained(st, s.GetNode()) || slices.ContainsFunc(s.GetTiers(), func(t *pb.BlockTier) bool { return drained(st, t.GetNode()) }) {
			return true
		}
	}
	return false
}

// vacate has plans loaded for deployments that are to leave a drained node, beside those
// that serve, which they take the places of between two steps.
func (m *mover) vacate(ctx context.Context, st *store.State) {
	var snapshot *reconcile.Snapshot
	for _, name := range slices.Sorted(maps.Keys(st.Plans)) {
		if st.Nexts[name].Value != nil || !leaving(st, name) || !m.Status(st, name).Ready {
			continue
		}
		w := m.watch(ctx, st, name, false)
		now := shapeOf(st)
		if now == w.tried && time.Now().Before(w.again) {
			continue // what fits nowhere is not tried all the time
		}
		w.tried, w.again = now, time.Now().Add(lookEvery)
		if snapshot == nil {
			s := m.Snapshot(st)
			snapshot = &s
		}
		b := reconcile.Faster(*snapshot, name)
		if b == nil || b.Leaves == "" || !b.Beside {
			continue
		}
		model := store.Unchanged(store.ModelKey(b.Plan.Model), st.Models[b.Plan.Model].Revision)
		_, err := store.WriteNext(ctx, m.Leadership, before(st, name), planToProto(&b.Plan), model)
		m.told(name, err)
		if err == nil {
			snapshot.Nexts = append(snapshot.Nexts, b.Plan) // the next one finds its memory taken
		}
	}
}
