// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package quarantine interprets quarantine records, which exclude a failed node or link from plans
// for a time. The store calls such a record a BlameRecord.
//
// The coordinator and its subsystems import it and read these records only through it. It does no
// I/O. Package health decides on quarantines, and package monitor writes them.
package quarantine

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Entry returns the stored record of a key. Its value is nil if there is none.
func Entry(st *store.State, k health.Key) store.Entry[*pb.BlameRecord] {
	return st.Blames[store.NodeOf{Of: k.Node, Node: store.PeerPart(k.Subject)}]
}

// OfNode returns the record that marks an incarnation of a node as unreachable, or nil.
func OfNode(st *store.State, node, incarnation string) *pb.BlameRecord {
	if r := Entry(st, health.Key{Node: node}).Value; r.GetIncarnation() == incarnation {
		return r
	}
	return nil
}

// InForce reports whether a quarantine is in force. A record that has not expired is void
// when its cause is known to be over: the node restarted, its devices or the failing file changed,
// or a new source for a failed copy appeared.
func InForce(st *store.State, k health.Key) bool {
	e, n := Entry(st, k), st.Nodes[k.Node]
	r := e.Value
	if r == nil || r.GetIncarnation() != n.Value.GetIncarnation() || r.GetNodeRevision() != 0 && r.GetNodeRevision() != n.Revision {
		return false
	}
	switch kind := kindOf(st, r); {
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

// IsStall reports whether a record is about a node that answers, but makes no progress. Only such a
// quarantine of a whole node has no probation. r may be nil.
func IsStall(r *pb.BlameRecord) bool { return r != nil && r.GetPeer() == "" && r.GetProbation() == nil }

// kindOf classifies a record. The store has no field for the kind.
func kindOf(st *store.State, r *pb.BlameRecord) health.Kind {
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

// Cluster converts a state for the failure detector.
func Cluster(st *store.State) health.Cluster {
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
			Key: k, Kind: kindOf(st, r), Incarnation: r.GetIncarnation(), PeerIncarnation: r.GetPeerIncarnation(),
			Probation: r.GetProbation().AsDuration(), Revision: e.Revision,
		}
	}
	for _, p := range st.Plans {
		for _, l := range clusterstate.PlanLinks(p.Value) {
			if l[0] != l[1] && st.Nodes[l[0]].Value != nil && st.Nodes[l[1]].Value != nil {
				out.Links = append(out.Links, l)
			}
		}
	}
	slices.SortFunc(out.Links, func(a, b [2]string) int { return slices.Compare(a[:], b[:]) })
	out.Links = slices.Compact(out.Links)
	return out
}

// ForPlanning converts the records for package reconcile.
func ForPlanning(st *store.State) (out []reconcile.Blame) {
	for _, e := range st.Blames {
		r := e.Value
		if !InForce(st, health.Key{Node: r.GetNode(), Subject: r.GetPeer()}) {
			continue
		}
		out = append(out, reconcile.Blame{Node: r.GetNode(), Incarnation: r.GetIncarnation(), Peer: r.GetPeer(), PeerIncarnation: r.GetPeerIncarnation(), Why: r.GetWhy(), Stalled: IsStall(r)})
	}
	return out
}

// ofDeployment returns the quarantines that restrict a deployment's plans, in no order.
func ofDeployment(st *store.State, spec *pb.DeploymentSpec, now time.Time) (out []*pb.Quarantine) {
	for _, e := range st.Blames {
		r := e.Value
		kind, subject := kindOf(st, r), r.GetPeer()
		ownFile := subject == spec.GetModel() || slices.Contains(convert.HeldFiles(spec.GetRecorded()), subject) ||
			slices.ContainsFunc(spec.GetLoras(), func(l *pb.LoRA) bool { return l.GetId() == subject })
		if kind != health.Unreachable && kind != health.Link && subject != spec.GetId() && !ownFile || !InForce(st, health.Key{Node: r.GetNode(), Subject: subject}) {
			continue
		}
		duration := r.GetDuration().AsDuration() // It bounds the time left, because the writer's clock may be wrong.
		left := min(max(time.Unix(r.GetSinceUnix(), 0).Add(duration).Sub(now), 0), duration)
		out = append(out, &pb.Quarantine{
			Node: r.GetNode(), NodeName: clusterstate.NodeName(st, r.GetNode()), Kind: string(kind), Reason: reason(st, kind, r),
			RetrySeconds: left.Round(time.Second).Seconds(), RetryUnix: now.Add(left).Unix(),
		})
	}
	return out
}

func reason(st *store.State, kind health.Kind, r *pb.BlameRecord) string {
	what := map[health.Kind]string{
		health.Unreachable: "at " + st.Nodes[r.GetNode()].Value.GetAddress(),
		health.Link:        "does not reach node " + clusterstate.NodeName(st, r.GetPeer()),
		health.Copy:        "could not copy " + st.Models[r.GetPeer()].Value.GetName(),
		health.Load:        "failed",
		health.Donor:       "failed as a donor of RAM",
	}[kind]
	return "node " + clusterstate.NodeName(st, r.GetNode()) + " " + what + ": " + r.GetWhy()
}

// AddToStatus adds the quarantines to a deployment's status. The message of a deployment that
// has no plan gets the time of the next try.
func AddToStatus(st *store.State, d *pb.DeploymentStatus, flapping map[string]time.Duration) {
	now := time.Now()
	d.Quarantines = append(ofDeployment(st, d.Spec, now), ofFlappingNodes(st, flapping, now)...)
	slices.SortFunc(d.Quarantines, func(a, b *pb.Quarantine) int {
		return cmp.Or(cmp.Compare(a.NodeName, b.NodeName), cmp.Compare(a.Reason, b.Reason))
	})
	if len(d.Quarantines) > 0 && d.Message != "" && d.Message == d.Plan.GetInfeasible() {
		first := slices.MinFunc(d.Quarantines, func(a, b *pb.Quarantine) int { return cmp.Compare(a.RetrySeconds, b.RetrySeconds) })
		d.Message += "; " + view.NextTry(first.RetrySeconds)
	}
}

// OfPlanLink returns the quarantine of a link that a plan needs, or nil.
func OfPlanLink(st *store.State, p *pb.Plan) *reconcile.Blame {
	if len(st.Blames) == 0 {
		return nil
	}
	plan := convert.PlanFromProto(p.GetDeployment(), p)
	return reconcile.Parted(ForPlanning(st), &plan)
}

// Revisions returns the number of records and the revision of the newest.
func Revisions(st *store.State) (count int, newest int64) {
	for _, e := range st.Blames {
		newest = max(newest, e.Revision)
	}
	return len(st.Blames), newest
}

// FailureKey returns the key and kind of the quarantine that a node's failure report calls for.
func FailureKey(node, deploymentID, donor, file string) (health.Key, health.Kind) {
	if id, ok := store.CopiedID(file); ok {
		return health.Key{Node: node, Subject: id}, health.Copy
	}
	if donor != "" {
		return health.Key{Node: donor, Subject: deploymentID}, health.Donor
	}
	return health.Key{Node: node, Subject: deploymentID}, health.Load
}

// MarkLifted marks the failed nodes of a plan whose quarantine has ended.
func MarkLifted(st *store.State, p *reconcile.Plan) {
	for i := range p.Barred {
		b := &p.Barred[i]
		b.Lifted = b.Failed && !InForce(st, health.Key{Node: b.Node, Subject: p.DeploymentID})
	}
}

// ofFlappingNodes returns the registered nodes that are on hold after repeated outages.
func ofFlappingNodes(st *store.State, flapping map[string]time.Duration, now time.Time) (out []*pb.Quarantine) {
	for id, left := range flapping {
		if n := st.Nodes[id].Value; n != nil {
			out = append(out, &pb.Quarantine{
				Node: id, NodeName: n.GetName(), Kind: "flapping", Reason: fmt.Sprintf("node %s had several outages in a row", n.GetName()),
				RetrySeconds: left.Round(time.Second).Seconds(), RetryUnix: now.Add(left).Unix(),
			})
		}
	}
	return out
}
