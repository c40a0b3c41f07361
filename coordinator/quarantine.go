// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// followTimeout bounds the wait for a written record to appear in the followed state.
const followTimeout = 5 * time.Second

func quarantineEntry(st *store.State, k health.Key) store.Entry[*pb.BlameRecord] {
	return st.Blames[store.NodeOf{Of: k.Node, Node: store.PeerPart(k.Subject)}]
}

// nodeQuarantine returns the record that marks an incarnation of a node as unreachable, or nil.
func nodeQuarantine(st *store.State, node, incarnation string) *pb.BlameRecord {
	if r := quarantineEntry(st, health.Key{Node: node}).Value; r.GetIncarnation() == incarnation {
		return r
	}
	return nil
}

// hasQuarantine reports whether a quarantine is in force. A record that has not expired is void
// when its cause is known to be over: the node restarted, its devices or the failing file changed,
// or a new source for a failed copy appeared.
func hasQuarantine(st *store.State, k health.Key) bool {
	e, n := quarantineEntry(st, k), st.Nodes[k.Node]
	r := e.Value
	if r == nil || r.GetIncarnation() != n.Value.GetIncarnation() || r.GetNodeRevision() != 0 && r.GetNodeRevision() != n.Revision {
		return false
	}
	switch kind := quarantineKind(st, r); {
	case kind == health.Link:
		return r.GetPeerIncarnation() == "" || r.GetPeerIncarnation() == st.Nodes[k.Subject].Value.GetIncarnation()
	case kind == health.Copy:
		for of, h := range st.Holders {
			if of.Of == k.Subject && h.Created > e.Revision {
				return false
			}
		}
	case r.GetFile() != "":
		for _, spec := range st.Specs {
			if spec.Value.GetId() == k.Subject {
				return st.Holders[store.NodeOf{Of: spec.Value.GetModel(), Node: k.Node}].Value.GetFile() == r.GetFile()
			}
		}
	}
	return true
}

// quarantineKind classifies a record. The store has no field for the kind.
func quarantineKind(st *store.State, r *pb.BlameRecord) health.Kind {
	switch {
	case r.GetPeer() == "":
		return health.Unreachable
	case r.GetDonor():
		return health.Donor
	case r.GetProbation() != nil || r.GetPeerIncarnation() != "":
		return health.Link
	case st.Models[r.GetPeer()].Value != nil:
		return health.Copy
	}
	return health.Load
}

// healthCluster converts a state for the failure detector.
func healthCluster(st *store.State) health.Cluster {
	out := health.Cluster{Nodes: make(map[string]string, len(st.Nodes)), LostDevices: map[string]int{}, Records: map[health.Key]health.Record{}}
	for id, e := range st.Nodes {
		out.Nodes[id] = e.Value.GetIncarnation()
		if lost := len(e.Value.GetLost()); lost > 0 {
			out.LostDevices[id] = lost
		}
	}
	for _, e := range st.Blames {
		r := e.Value
		k := health.Key{Node: r.GetNode(), Subject: r.GetPeer()}
		out.Records[k] = health.Record{
			Key: k, Kind: quarantineKind(st, r), Incarnation: r.GetIncarnation(), PeerIncarnation: r.GetPeerIncarnation(),
			Probation: r.GetProbation().AsDuration(), Revision: e.Revision,
		}
	}
	for _, p := range st.Plans {
		for _, l := range neighbours(p.Value) {
			if l[0] != l[1] && st.Nodes[l[0]].Value != nil && st.Nodes[l[1]].Value != nil {
				out.Links = append(out.Links, l)
			}
		}
	}
	slices.SortFunc(out.Links, func(a, b [2]string) int { return slices.Compare(a[:], b[:]) })
	out.Links = slices.Compact(out.Links)
	return out
}

// quarantinesForPlanning converts the records for package reconcile.
func quarantinesForPlanning(st *store.State) (out []reconcile.Blame) {
	for _, e := range st.Blames {
		r := e.Value
		if !hasQuarantine(st, health.Key{Node: r.GetNode(), Subject: r.GetPeer()}) {
			continue
		}
		out = append(out, reconcile.Blame{Node: r.GetNode(), Incarnation: r.GetIncarnation(), Peer: r.GetPeer(), PeerIncarnation: r.GetPeerIncarnation(), Why: r.GetWhy()})
	}
	return out
}

// quarantinesOf returns the quarantines that restrict a deployment's plans, in no order.
func quarantinesOf(st *store.State, spec *pb.DeploymentSpec, now time.Time) (out []*pb.Quarantine) {
	for _, e := range st.Blames {
		r := e.Value
		kind, subject := quarantineKind(st, r), r.GetPeer()
		ownFile := subject == spec.GetModel() || slices.ContainsFunc(spec.GetLoras(), func(l *pb.LoRA) bool { return l.GetId() == subject })
		if kind != health.Unreachable && kind != health.Link && subject != spec.GetId() && !ownFile || !hasQuarantine(st, health.Key{Node: r.GetNode(), Subject: subject}) {
			continue
		}
		// The writer's clock may be wrong, and an older one recorded no duration.
		duration := cmp.Or(r.GetDuration().AsDuration(), backoff.First)
		left := min(max(time.Unix(r.GetSinceUnix(), 0).Add(duration).Sub(now), 0), duration)
		out = append(out, &pb.Quarantine{
			Node: r.GetNode(), NodeName: nodeName(st, r.GetNode()), Kind: string(kind), Reason: quarantineReason(st, kind, r),
			RetrySeconds: left.Round(time.Second).Seconds(), RetryUnix: now.Add(left).Unix(),
		})
	}
	return out
}

func quarantineReason(st *store.State, kind health.Kind, r *pb.BlameRecord) string {
	what := map[health.Kind]string{
		health.Unreachable: "at " + st.Nodes[r.GetNode()].Value.GetAddress(),
		health.Link:        "does not reach node " + nodeName(st, r.GetPeer()),
		health.Copy:        "could not copy " + st.Models[r.GetPeer()].Value.GetName(),
		health.Load:        "failed",
		health.Donor:       "failed as a donor of RAM",
	}[kind]
	return "node " + nodeName(st, r.GetNode()) + " " + what + ": " + r.GetWhy()
}

// addQuarantines adds the quarantines to a deployment's status. The message of a deployment that
// has no plan gets the time of the next try.
func addQuarantines(st *store.State, d *pb.DeploymentStatus, flapping map[string]time.Duration) {
	now := time.Now()
	d.Quarantines = append(quarantinesOf(st, d.Spec, now), flappingQuarantines(st, flapping, now)...)
	slices.SortFunc(d.Quarantines, func(a, b *pb.Quarantine) int {
		return cmp.Or(cmp.Compare(a.NodeName, b.NodeName), cmp.Compare(a.Reason, b.Reason))
	})
	if len(d.Quarantines) > 0 && d.Message != "" && d.Message == d.Plan.GetInfeasible() {
		first := slices.MinFunc(d.Quarantines, func(a, b *pb.Quarantine) int { return cmp.Compare(a.RetrySeconds, b.RetrySeconds) })
		d.Message += "; " + view.NextTry(first.RetrySeconds)
	}
}

// parted returns the quarantine of a link that a plan needs, or nil.
func parted(st *store.State, p *pb.Plan) *reconcile.Blame {
	if len(st.Blames) == 0 {
		return nil
	}
	plan := planFromProto(p.GetDeployment(), p)
	return reconcile.Parted(quarantinesForPlanning(st), &plan)
}

// writeQuarantine stores a record, with the fields that extra has, and reports the outcome to the
// detector. It returns after the record has appeared in the followed state.
func (m *failureMonitor) writeQuarantine(ctx context.Context, st *store.State, q health.Record, extra *pb.BlameRecord) (err error) {
	defer func() { m.step(health.Written{Key: q.Key, OK: err == nil}) }()
	n := st.Nodes[q.Node].Value
	r := &pb.BlameRecord{
		Node: q.Node, Incarnation: q.Incarnation, Peer: q.Subject, PeerIncarnation: q.PeerIncarnation, Donor: q.Kind == health.Donor,
		Why: short(strings.TrimPrefix(q.Reason, "cannot be reached at "+n.GetAddress()+": "), maxMessage),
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
		m.Events.Emit(reachability(event.NodeUnreachable, n, st.Nodes[q.Subject].Value, r.Why))
	} else {
		m.Log.Info("node quarantined", "node", n.GetName(), "kind", q.Kind, "subject", q.Subject, "seconds", q.Duration.Seconds(), "reason", r.Why)
	}
	m.State.Await(ctx, followTimeout, func(st *store.State) bool { return st == nil || proto.Equal(quarantineEntry(st, q.Key).Value, r) })
	return nil
}

// liftQuarantine removes a record before it expires.
func (m *failureMonitor) liftQuarantine(ctx context.Context, q health.Record) {
	st := m.State.Latest()
	n := st.Nodes[q.Node].Value
	if err := store.Expire(ctx, m.Store, store.BlameKey(q.Node, q.Subject), q.Revision); err != nil {
		m.Log.Debug("cannot lift quarantine", "node", n.GetName(), "error", err)
		return
	}
	if q.Kind == health.Unreachable || q.Kind == health.Link {
		m.Events.Emit(reachability(event.NodeReachable, n, st.Nodes[q.Subject].Value, ""))
	}
}

// mayLift reports whether this coordinator may lift a quarantine: its own, or that of a coordinator
// that is gone. A live coordinator may not reach a node that this one reaches.
func (m *failureMonitor) mayLift(r *pb.BlameRecord) bool {
	if r.GetBy() == m.Address || m.Coordinators == nil || m.Gossip == nil {
		return true
	}
	self := m.Self
	return !slices.ContainsFunc(m.Coordinators(), func(o *pb.CoordinatorRecord) bool {
		return o.GetId() != self && slices.Contains(o.GetAddresses(), r.GetBy()) && !slices.Contains([]string{"failed", "left"}, m.Gossip(o.GetId()))
	})
}

// reachability returns the event for a node or, with a peer, for the peer as the node sees it.
func reachability(change event.NodeChange, n, peer *pb.NodeRecord, why string) event.NodeChanged {
	e := event.NodeChanged{On: nodename.Of(n.GetName(), n.GetId()), Change: change, Address: n.GetAddress(), Why: why}
	if peer != nil {
		e.On, e.Address, e.Peer, e.PeerID = nodename.Of(peer.GetName(), peer.GetId()), peer.GetAddress(), n.GetName(), n.GetId()
	}
	return e
}

// quarantineRevisions returns the number of records and the revision of the newest.
func quarantineRevisions(st *store.State) (count int, newest int64) {
	for _, e := range st.Blames {
		newest = max(newest, e.Revision)
	}
	return len(st.Blames), newest
}
