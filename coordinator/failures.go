// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// observationOf returns what a seat's node reports about this very plan, or nil.
func observationOf(st *store.State, p *pb.Plan, s store.Seat) *pb.Observed {
	o := st.Observed[store.NodeOf{Of: store.Observing(p.GetDeployment(), p.GetBeside()), Node: s.GetNode()}].Value
	if o.GetEpoch() != p.GetEpoch() || o.GetDeploymentId() != p.GetDeploymentId() || o.GetIncarnation() != s.GetIncarnation() {
		return nil
	}
	return o
}

// failureKey returns the key and kind of the quarantine that a node's failure report calls for.
func failureKey(node, deploymentID, donor, file string) (health.Key, health.Kind) {
	if id, ok := store.CopiedID(file); ok {
		return health.Key{Node: node, Subject: id}, health.Copy
	}
	if donor != "" {
		return health.Key{Node: donor, Subject: deploymentID}, health.Donor
	}
	return health.Key{Node: node, Subject: deploymentID}, health.Load
}

// quarantineFailures quarantines the nodes at fault for the failures that agents report for a plan.
// It returns whether it wrote a record.
func (m *failureMonitor) quarantineFailures(ctx context.Context, st *store.State, p *pb.Plan) (wrote bool, err error) {
	for _, s := range store.Seats(p) {
		o := observationOf(st, p, s)
		if o.GetState() != pb.Observed_FAILED || o.GetUnlike() { // the node's record rules out a repetition of the latter
			continue
		}
		key, kind := failureKey(s.GetNode(), p.GetDeploymentId(), o.GetDonor(), o.GetFile())
		n, registered := st.Nodes[key.Node]
		if !registered || hasQuarantine(st, key) {
			continue
		}
		extra := &pb.BlameRecord{}
		if kind != health.Copy {
			extra.NodeRevision, extra.File = n.Revision, o.GetFile()
		}
		failure := health.Failure{
			Key: key, Kind: kind, Incarnation: n.Value.GetIncarnation(), Attempt: fmt.Sprint(p.GetDeploymentId(), "/", p.GetEpoch()), Reason: o.GetMessage(),
		}
		for _, a := range m.step(failure) {
			if q, ok := a.(health.Quarantine); ok {
				failed := m.writeQuarantine(ctx, st, q.Record, extra)
				wrote, err = wrote || failed == nil, errors.Join(err, failed)
			}
		}
	}
	return wrote, err
}

// snapshotForSettling quarantines new failures and returns the snapshot to write plans from. It
// returns false after it has written a record: the state with that record is settled next.
func (c *Coordinator) snapshotForSettling(ctx context.Context, st *store.State) (s reconcile.Snapshot, ok bool) {
	wrote, recorded := false, true
	for _, p := range st.Plans {
		w, err := c.monitor.quarantineFailures(ctx, st, p.Value)
		wrote, recorded = wrote || w, recorded && err == nil
	}
	if wrote {
		return s, false
	}
	s = c.snapshot(st)
	for i := range s.Observed {
		// Every failure has had its quarantine by now, so a failure without one is over.
		o := &s.Observed[i]
		key, _ := failureKey(o.Node, o.DeploymentID, o.Donor, o.File)
		o.Lifted = o.Failed && recorded && !hasQuarantine(st, key)
	}
	return s, true
}

// markLifted marks the failed nodes of a plan whose quarantine has ended.
func markLifted(st *store.State, p *reconcile.Plan) {
	for i := range p.Barred {
		b := &p.Barred[i]
		b.Lifted = b.Failed && !hasQuarantine(st, health.Key{Node: b.Node, Subject: p.DeploymentID})
	}
}
