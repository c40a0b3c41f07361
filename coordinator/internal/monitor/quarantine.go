// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package monitor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// QuarantineFailures quarantines the nodes at fault for the failures that agents report for a plan.
// It returns whether it wrote a record.
func (m *Monitor) QuarantineFailures(ctx context.Context, st *store.State, p *pb.Plan) (wrote bool, err error) {
	for _, s := range store.Seats(p) {
		o := clusterstate.Observation(st, p, s)
		// The node's record rules out a repetition of Unlike, and Refused is the fault of a client's graph.
		if o.GetState() != pb.Observed_FAILED || o.GetUnlike() || o.GetRefused() {
			continue
		}
		key, kind := quarantine.FailureKey(s.GetNode(), p.GetDeploymentId(), o.GetDonor(), o.GetFile())
		n, registered := st.Nodes[key.Node]
		if !registered || quarantine.InForce(st, key) {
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

// followTimeout bounds the wait for a written record to appear in the followed state.
const followTimeout = 5 * time.Second

// writeQuarantine stores a record, with the fields that extra has, and reports the outcome to the
// detector. It returns after the record has appeared in the followed state.
func (m *Monitor) writeQuarantine(ctx context.Context, st *store.State, q health.Record, extra *pb.BlameRecord) (err error) {
	defer func() { m.step(health.Written{Key: q.Key, OK: err == nil}) }()
	n := st.Nodes[q.Node].Value
	r := &pb.BlameRecord{
		Node: q.Node, Incarnation: q.Incarnation, Peer: q.Subject, PeerIncarnation: q.PeerIncarnation, Donor: q.Kind == health.Donor,
		Why: plaintext.Truncate(strings.TrimPrefix(q.Reason, "cannot be reached at "+n.GetAddress()+": "), clusterstate.MaxMessage, "…"),
		By:  m.Address, SinceUnix: time.Now().Unix(), Duration: durationpb.New(q.Duration), NodeRevision: extra.GetNodeRevision(), File: extra.GetFile(),
	}
	if q.Probation > 0 {
		r.Probation = durationpb.New(q.Probation)
	}
	if err := store.PutFor(ctx, m.Store, store.BlameKey(q.Node, q.Subject), r, q.Duration); err != nil {
		if ctx.Err() == nil {
			m.Log.Warn("cannot record quarantine", "node", n.GetName(), "kind", q.Kind, "error", err)
		}
		return err
	}
	if q.Kind == health.Unreachable || q.Kind == health.Link {
		e := reachabilityEvent(event.NodeUnreachable, n, st.Nodes[q.Subject].Value, r.Why)
		e.Stalled = quarantine.IsStall(r)
		m.Events.Emit(e)
	} else {
		m.Log.Info("node quarantined", "node", n.GetName(), "kind", q.Kind, "subject", q.Subject, "seconds", q.Duration.Seconds(), "reason", r.Why)
	}
	m.State.Await(ctx, followTimeout, func(st *store.State) bool { return st == nil || proto.Equal(quarantine.Entry(st, q.Key).Value, r) })
	return nil
}

// liftQuarantine removes a record before it expires.
func (m *Monitor) liftQuarantine(ctx context.Context, q health.Record) {
	st := m.State.Latest()
	n := st.Nodes[q.Node].Value
	if err := store.Expire(ctx, m.Store, store.BlameKey(q.Node, q.Subject), q.Revision); err != nil {
		m.Log.Debug("cannot lift quarantine", "node", n.GetName(), "error", err)
		return
	}
	if q.Kind == health.Unreachable || q.Kind == health.Link {
		m.Events.Emit(reachabilityEvent(event.NodeReachable, n, st.Nodes[q.Subject].Value, ""))
	}
}

// MayLift reports whether this coordinator may lift a quarantine: its own, or that of a coordinator
// that is gone. A live coordinator may not reach a node that this one reaches.
func (m *Monitor) MayLift(r *pb.BlameRecord) bool {
	if r.GetBy() == m.Address || m.Coordinators == nil || m.Gossip == nil {
		return true
	}
	self := m.Self
	return !slices.ContainsFunc(m.Coordinators(), func(o *pb.CoordinatorRecord) bool {
		return o.GetId() != self && slices.Contains(o.GetAddresses(), r.GetBy()) && !slices.Contains([]string{"failed", "left"}, m.Gossip(o.GetId()))
	})
}

// reachabilityEvent returns the event for a node or, with a peer, for the peer as the node sees it.
func reachabilityEvent(change event.NodeChange, n, peer *pb.NodeRecord, why string) event.NodeChanged {
	e := event.NodeChanged{On: nodename.Of(n.GetName(), n.GetId()), Change: change, Address: n.GetAddress(), Why: why}
	if peer != nil {
		e.On, e.Address, e.Peer, e.PeerID = nodename.Of(peer.GetName(), peer.GetId()), peer.GetAddress(), n.GetName(), n.GetId()
	}
	return e
}
