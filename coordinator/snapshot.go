// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"time"

	"github.com/distorch/distorch/coordinator/internal/blocktables"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/panics"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// snapshotter converts states into the input of package reconcile.
type snapshotter struct {
	graphs   *convert.ModelCache
	tables   *blocktables.Cache
	presence *presenceTracker
	monitor  *monitor.Monitor
	cache    *modelcache.Cache
	guard    *panics.Guard
}

// snapshot converts the records that decisions are made from.
func (sn *snapshotter) snapshot(st *store.State) reconcile.Snapshot {
	s := reconcile.Snapshot{
		Models: sn.graphs.Models(st.Models), Blames: quarantine.ForPlanning(st), OnPanic: sn.guard.Report,
	}
	migrate.CompleteModels(s.Models, st)
	names := modelfiles.Names(st)
	for i := range s.Models {
		m := &s.Models[i]
		m.Name, m.FileBytes = names[m.ID], st.Models[m.ID].Value.GetFileBytes()
	}
	for id, e := range st.Nodes {
		n := convert.NodeFromProto(id, e, st.Links[id].Value)
		n.Cordoned, n.Drained, n.Stopping = st.Cordons[id].Value != nil, clusterstate.IsDraining(st, id), e.Value.GetStopping()
		n.Kubernetes = st.Cordons[id].Value.GetKubernetes()
		for of, c := range st.Copies {
			if of.Node == id && c.Value.GetError() != "" {
				n.FailedCopies = append(n.FailedCopies, of.Of)
			}
		}
		s.Nodes = append(s.Nodes, n)
	}
	s.Holders = modelfiles.Holders(st)
	for name, e := range st.Specs {
		spec := sn.specForPlanning(st, name, e.Value)
		spec.Cache = sn.cache.Use(st, e.Value)
		s.Specs = append(s.Specs, spec)
	}
	for name, e := range st.Plans {
		p := convert.PlanFromProto(name, e.Value)
		quarantine.MarkLifted(st, &p)
		s.Plans = append(s.Plans, p)
	}
	for name, e := range st.Nexts {
		s.Nexts = append(s.Nexts, convert.PlanFromProto(name, e.Value))
	}
	s.Coming, s.Flapping = sn.presence.pending(st, time.Now()), sn.monitor.FlappingSet()
	for _, n := range clusterstate.Absent(st) {
		s.Absent = append(s.Absent, reconcile.Barred{Node: n.GetId(), Name: n.GetName()})
	}
	for of, e := range st.Observed {
		o := e.Value
		ungiven, _ := store.CopiedID(o.GetFile())
		s.Observed = append(s.Observed, reconcile.Observed{
			Deployment: of.Of, DeploymentID: o.GetDeploymentId(), Node: of.Node, Incarnation: o.GetIncarnation(),
			Epoch: o.GetEpoch(), Failed: o.GetState() == pb.Observed_FAILED && !o.GetRefused(), Refused: o.GetRefused(), Message: plaintext.Truncate(o.GetMessage(), clusterstate.MaxMessage, "…"),
			Device: o.GetDevice(), Donor: o.GetDonor(), File: o.GetFile(), Ungiven: ungiven, Unlike: o.GetUnlike(),
		})
	}
	return s
}

// specForPlanning converts a spec, with the model that its block table describes if it has one.
func (sn *snapshotter) specForPlanning(st *store.State, name string, p *pb.DeploymentSpec) reconcile.Spec {
	spec := convert.SpecFromProto(name, p)
	spec.ComfyUI = clientMachine(st, p.GetClient())
	if spec.Recorded != nil {
		spec.Recorded.Model = sn.tables.Get(p.GetRecorded()).Model
	}
	return spec
}
