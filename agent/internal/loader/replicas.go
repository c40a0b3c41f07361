// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"maps"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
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
	for _, own := range p.Stages {
		if own.Node == f.NodeID && own.ReportedAs != "" {
			f.want[own.ReportedAs] = viewOf(p, func(s *pb.Stage) bool { return s == own })
		}
	}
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
