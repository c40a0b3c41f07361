// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"errors"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/internal/modelfiles"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// setWanted replaces the wanted plans of a deployment, or of its next plan, by the views of p. It needs f.mu.
//
// On-demand replicas join and leave a plan within its epoch, and must not make other stages load
// again. So the node loads views of the plan: one with its ordinary stages, and one for each stage
// that is reported under a name of its own.
func (f *Reconciler) setWanted(p *pb.Plan) {
	f.deleteWanted(p.Deployment, p.Beside)
	isOrdinary := func(s *pb.Stage) bool { return !s.OnDemand || s.Node == f.NodeID && s.ReportedAs == "" }
	view := viewOf(p, isOrdinary)
	f.want[NameOf(view)] = view
	if e := p.GetEviction(); e.GetInRam() != nil && len(e.Replicas) > 0 { // they stay loaded as they were before the eviction
		p = proto.CloneOf(e.InRam)
		p.Stages = append(p.Stages, e.Replicas...)
		if slices.ContainsFunc(e.Replicas, isOrdinary) {
			f.want[NameOf(view)] = viewOf(p, isOrdinary)
		}
	}
	for _, own := range p.Stages {
		if own.Node == f.NodeID && own.ReportedAs != "" {
			f.want[own.ReportedAs] = viewOf(p, func(s *pb.Stage) bool { return s == own })
		}
	}
}

// continuesReplica reports whether a later view, which may be nil, has the on-demand replica of an earlier one. The
// replica's load then goes on. A model that is evicted in every prompt would otherwise never get its replica.
func continuesReplica(later, earlier *pb.Plan) bool {
	n := len(earlier.Stages)
	if n == 0 || len(later.GetStages()) != n || later.DeploymentId != earlier.DeploymentId || later.Generation != earlier.Generation {
		return false
	}
	a, b := earlier.Stages[n-1], later.Stages[n-1]
	return a.OnDemand && b.OnDemand && a.Device == b.Device && a.Stored == b.Stored
}

// errPreempted cancels the load of a replica, which the next pass repeats. A node loads one plan at a
// time, and no request waits for a replica.
var errPreempted = errors.New("a request waits for another load")

// maxPreemptions limits how often the load of one replica is cancelled in a row. It would otherwise never
// end beside models that evict each other in every prompt.
const maxPreemptions = 2

// isReplicaView reports whether this node's stages in a view belong to an on-demand replica.
func isReplicaView(p *pb.Plan) bool { return len(p.Stages) > 0 && p.Stages[len(p.Stages)-1].OnDemand }

// hasNewAwaitedPlan reports whether a plan that requests wait for has arrived during the current pass. It needs f.mu.
func (f *Reconciler) hasNewAwaitedPlan() bool {
	for name, p := range f.want {
		if !p.Beside && !isReplicaView(p) && !samePlan(p, f.converging[name]) && len(OwnSeats(p, f.NodeID, f.Incarnation)) > 0 {
			return true
		}
	}
	return false
}

// orderLoads returns the sorted names of views, with the on-demand replicas last.
func orderLoads(want map[string]*pb.Plan) (names []string) {
	var replicas []string
	for _, name := range slices.Sorted(maps.Keys(want)) {
		if isReplicaView(want[name]) {
			replicas = append(replicas, name)
		} else {
			names = append(names, name)
		}
	}
	return append(names, replicas...)
}

// deleteWanted removes all views of a deployment's plan, or of its next plan. It needs f.mu.
func (f *Reconciler) deleteWanted(deployment string, isNext bool) {
	maps.DeleteFunc(f.want, func(_ string, p *pb.Plan) bool { return p.Deployment == deployment && p.Beside == isNext })
}

// viewOf returns a plan with only some of its stages. Empty stages keep their indices unchanged.
func viewOf(p *pb.Plan, isIncluded func(*pb.Stage) bool) *pb.Plan {
	if n := len(p.Stages); n == 0 || !p.Stages[n-1].OnDemand {
		return p
	}
	view, end := proto.CloneOf(p), 0
	for i, s := range p.Stages {
		if isIncluded(s) {
			end = i + 1
		} else {
			view.Stages[i] = &pb.Stage{Pipeline: s.Pipeline}
		}
	}
	view.Stages = view.Stages[:end]
	return view
}

// moveBetweenViews gives each replaced stage to the view that has its device now. The second GPU of a
// node changes its view when it leaves a group and becomes a replica.
func (f *Reconciler) moveBetweenViews(want map[string]*pb.Plan) {
	for name, h := range maps.Clone(f.loaded) {
		p := want[name]
		if h.serves(p) || h.staysInRAM(p) || p != nil && p.Relieves == h.Plan.Epoch {
			continue
		}
		for i, seat := range slices.Backward(h.Seats) {
			if f.hasDevice(p, seat.Device) {
				continue
			}
			if to := f.findReceiver(want, h, seat.Device); to != nil {
				to.Stages, to.Seats = append(to.Stages, h.Stages[i]), append(to.Seats, seat)
				h.Stages, h.Seats = slices.Delete(h.Stages, i, i+1), slices.Delete(h.Seats, i, i+1)
				h.retire()
				to.retire()
			}
		}
	}
}

// findReceiver returns the predecessor of the view that will load the model of h on a device, and creates it
// if necessary. It returns nil if there is no such view, or if its predecessor has other weights.
func (f *Reconciler) findReceiver(want map[string]*pb.Plan, h *Deployment, device string) *Deployment {
	for name, p := range want {
		if p.Beside || p.Relieves == h.Plan.Epoch || !f.isSuccessor(p, h.Plan) || !f.hasDevice(p, device) {
			continue
		}
		to := f.loaded[name]
		if to == nil {
			to = &Deployment{Plan: h.Plan, Versions: h.Versions, isRetired: true}
			f.loaded[name] = to
		}
		if !to.failed && !to.serves(p) && f.isSuccessor(p, to.Plan) && maps.EqualFunc(to.Versions, h.Versions, modelfiles.Version.Same) {
			return to
		}
	}
	return nil
}

// hasDevice reports whether a plan, which may be nil, computes on a device of this node.
func (f *Reconciler) hasDevice(p *pb.Plan, device string) bool {
	return slices.ContainsFunc(OwnSeats(p, f.NodeID, f.Incarnation), func(s store.Seat) bool { return s.Device == device })
}
