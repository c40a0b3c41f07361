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

	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Cordon cordons, drains or uncordons a node, and returns the deployments that are still on it.
func (c *Coordinator) Cordon(ctx context.Context, req *pb.CordonRequest) (*pb.CordonResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	st, err := c.read(ctx)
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
		if st, err = c.cordon(ctx, st, id, name, req); err != nil {
			return nil, toStatus(err)
		}
	}
	return &pb.CordonResponse{Node: name, NodeId: id, Staying: c.remainingDeployments(ctx, st, id)}, nil
}

// remainingDeployments returns the deployments that are still on a node, with the reasons.
func (c *Coordinator) remainingDeployments(ctx context.Context, st *store.State, node string) (out []*pb.Staying) {
	for _, s := range reconcile.Left(c.snapshot(st), node) {
		stay := &pb.Staying{Deployment: s.Deployment}
		if s.Err != nil {
			stay.Reason = s.Err.Error()
		}
		out = append(out, stay)
	}
	for _, name := range c.supersededInUse(ctx, st, node) {
		out = append(out, &pb.Staying{Deployment: name})
	}
	return out
}

// Staying returns the deployments that are still on a stopping node, with the reasons.
func (c *Coordinator) Staying(ctx context.Context, node string) ([]*pb.Staying, error) {
	st, err := c.cfg.Store.ReadState(ctx)
	if err != nil {
		return nil, toStatus(err)
	}
	return c.remainingDeployments(ctx, st, node), nil
}

// supersededInUse returns the deployments whose previous plan an endpoint still uses on a node,
// because a step ends where it began. An unresponsive node counts as in use until it is
// quarantined.
func (c *Coordinator) supersededInUse(ctx context.Context, st *store.State, node string) (names []string) {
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
			silent = quarantine.OfNode(st, node, n.GetIncarnation()) == nil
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
		return nil, invalid("the machine of node %s is cordoned in Kubernetes; run `kubectl uncordon` with the machine's name, which also uncordons the node", name)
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

// findMember finds a node by name or id, whether or not it is registered.
func findMember(st *store.State, name string) (id, known string, err error) {
	for n, e := range st.Names {
		if id, err := identity.NodeIDOf(e.Value.GetValue()); err == nil && (n == name || id == name) {
			return id, n, nil
		}
	}
	n, err := findNode(st, name)
	return n.GetId(), n.GetName(), err
}

// unfinishedDrains maps a deployment's id to the ids of the drained nodes that it is leaving.
// A drain is finished once the deployment is ready without these nodes, or is unloaded from
// the model cache.
type unfinishedDrains map[string][]string

// next returns the drains that are unfinished in st. A node that is only being stopped is
// not listed, because its process ends as soon as its stages are gone.
func (d unfinishedDrains) next(st *store.State) unfinishedDrains {
	if len(st.Cordons) == 0 {
		return nil
	}
	out := unfinishedDrains{}
	for name, e := range st.Plans {
		plan, id := e.Value, e.Value.GetDeploymentId()
		if eviction := plan.GetEviction(); eviction != nil && !eviction.GetWaiting() {
			continue // `distorch drain` has reported that nothing runs there
		}
		var nodes []string
		for _, s := range store.Seats(plan) {
			nodes = append(nodes, s.GetNode())
			for _, t := range s.GetTiers() {
				nodes = append(nodes, t.GetNode())
			}
		}
		if ready, _, _ := readiness.Check(st, &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: plan}); !ready {
			nodes = append(nodes, d[id]...)
		}
		nodes = slices.DeleteFunc(nodes, func(node string) bool {
			return !st.Cordons[node].Value.GetDrain() || st.Nodes[node].Value.GetStopping()
		})
		if slices.Sort(nodes); len(nodes) > 0 {
			out[id] = slices.Compact(nodes)
		}
	}
	return out
}

// kubernetesPollInterval is how often Kubernetes is asked for cordoned machines.
const kubernetesPollInterval = 3 * time.Second

// followKubernetesCordons drains the nodes whose machines are cordoned in Kubernetes, and lifts
// that when they are uncordoned. An operator's own cordons stay.
func (c *Coordinator) followKubernetesCordons(ctx context.Context) {
	if c.cfg.OutOfService == nil {
		return
	}
	for told := false; backoff.Sleep(ctx, kubernetesPollInterval); {
		names, err := c.cfg.OutOfService(ctx)
		if st := c.state.Latest(); err == nil && st != nil {
			err = c.syncCordons(ctx, st, names)
		}
		if err != nil && ctx.Err() == nil && !told {
			c.log.Warn("cannot list the machines that Kubernetes has cordoned; use `distorch drain` to move deployments off such a machine", "error", err)
		}
		told = err != nil
	}
}

// syncCordons writes or deletes cordons so that they match the names of the unschedulable nodes.
func (c *Coordinator) syncCordons(ctx context.Context, st *store.State, out []string) error {
	for id, e := range st.Nodes {
		name, cordon := e.Value.GetName(), st.Cordons[id]
		change, why := event.NodeDrained, "its machine is cordoned in Kubernetes"
		var err error
		switch gone := slices.Contains(out, name); {
		case gone && cordon.Value == nil:
			_, err = store.Put(ctx, c.cfg.Store, store.CordonKey(id), &pb.CordonRecord{Name: name, Drain: true, SinceUnix: time.Now().Unix(), Kubernetes: true})
		case !gone && cordon.Value.GetKubernetes():
			change, why = event.NodeUncordoned, "its machine was uncordoned in Kubernetes"
			err = store.Delete(ctx, c.cfg.Store, store.CordonKey(id), cordon.Revision)
		default:
			continue
		}
		if err != nil {
			return err
		}
		c.cfg.Events.Emit(event.NodeChanged{On: nodename.Of(name, id), Change: change, Why: why})
	}
	return nil
}
