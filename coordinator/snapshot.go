// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"time"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/records"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// snapshot converts the records that decisions are made from.
func (c *Coordinator) snapshot(st *store.State) reconcile.Snapshot {
	s := reconcile.Snapshot{
		Protocol: c.protocol(), Models: c.graphs.ForPlanning(st), Blames: quarantine.ForPlanning(st),
		Pipelines: c.allCoordinators((*pb.CoordinatorRecord).GetPipelines), Islands: c.allCoordinators((*pb.CoordinatorRecord).GetIslands),
		Replicas: c.allCoordinators((*pb.CoordinatorRecord).GetReplicas),
	}
	names, digests := modelfiles.Names(st), map[string]string{}
	for i := range s.Models {
		m := &s.Models[i]
		m.Name, m.FileBytes, digests[m.ID] = names[m.ID], st.Models[m.ID].Value.GetFileBytes(), m.Digest
	}
	for id, e := range st.Nodes {
		n := convert.NodeFromProto(id, e, st.Links[id].Value)
		n.Cordoned, n.Drained, n.Stopping = st.Cordons[id].Value != nil, records.IsDraining(st, id), e.Value.GetStopping()
		n.Kubernetes = st.Cordons[id].Value.GetKubernetes()
		s.Nodes = append(s.Nodes, n)
	}
	s.Holders = modelfiles.Holders(st)
	for name, e := range st.Specs {
		spec := c.specForPlanning(st, name, e.Value)
		spec.Cache = c.cache.Use(st, e.Value)
		s.Specs = append(s.Specs, spec)
	}
	for name, e := range st.Plans {
		p := convert.PlanFromProto(name, e.Value)
		p.Graph = convert.PlanGraph(st, e, digests[p.Model])
		quarantine.MarkLifted(st, &p)
		s.Plans = append(s.Plans, p)
	}
	for name, e := range st.Nexts {
		s.Nexts = append(s.Nexts, convert.PlanFromProto(name, e.Value))
	}
	s.Coming, s.Flapping = c.presence.Pending(st, time.Now()), c.monitor.FlappingSet()
	for _, n := range records.Absent(st) {
		s.Absent = append(s.Absent, reconcile.Barred{Node: n.GetId(), Name: n.GetName()})
	}
	for of, e := range st.Observed {
		o := e.Value
		ungiven, _ := store.CopiedID(o.GetFile())
		s.Observed = append(s.Observed, reconcile.Observed{
			Deployment: of.Of, DeploymentID: o.GetDeploymentId(), Node: of.Node, Incarnation: o.GetIncarnation(),
			Epoch: o.GetEpoch(), Failed: o.GetState() == pb.Observed_FAILED && !o.GetRefused(), Refused: o.GetRefused(), Message: records.Truncate(o.GetMessage(), records.MaxMessage),
			Device: o.GetDevice(), Donor: o.GetDonor(), File: o.GetFile(), Ungiven: ungiven, Unlike: o.GetUnlike(),
		})
	}
	return s
}

// specForPlanning converts a spec, with the model that its block table describes if it has one.
func (c *Coordinator) specForPlanning(st *store.State, name string, p *pb.DeploymentSpec) reconcile.Spec {
	spec := convert.SpecFromProto(name, p)
	spec.ComfyUI = clientMachine(st, p.GetClient())
	if spec.Recorded != nil {
		spec.Recorded.Model = c.tables.Get(p.GetRecorded()).Model
	}
	return spec
}

// snapshotForReconcile quarantines new failures and returns the snapshot to write plans from. It
// returns false after it has written a record: the state with that record is settled next.
func (c *Coordinator) snapshotForReconcile(ctx context.Context, st *store.State) (s reconcile.Snapshot, ok bool) {
	wrote, recorded := false, true
	for _, p := range st.Plans {
		w, err := c.monitor.QuarantineFailures(ctx, st, p.Value)
		wrote, recorded = wrote || w, recorded && err == nil
	}
	if wrote {
		return s, false
	}
	s = c.snapshot(st)
	for i := range s.Observed {
		// Every failure has had its quarantine by now, so a failure without one is over.
		o := &s.Observed[i]
		key, _ := quarantine.FailureKey(o.Node, o.DeploymentID, o.Donor, o.File)
		o.Lifted = o.Failed && recorded && !quarantine.InForce(st, key)
	}
	return s, true
}
