// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rebalance

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// reconnectTime is how long a new leader moves no deployment back. Clients whose coordinator was
// lost in the middle of an image need that time to resume their runs.
const reconnectTime = 3 * time.Second

// formerPlan returns the plan that a deployment returns to, or nil. A stage that has lost a member
// keeps its plan, which is then also the former one.
func formerPlan(st *store.State, name string) *pb.Plan {
	p, spec := st.Plans[name].Value, st.Specs[name].Value
	if spec.GetRebalance() == reconcile.RebalanceNever || p.GetDeploymentId() != spec.GetId() {
		return nil
	}
	lacksMember := slices.ContainsFunc(store.Seats(p), func(s store.Seat) bool { return readiness.IsLostMember(st, s) })
	if p.GetFormer() == nil && lacksMember {
		return p
	}
	return p.GetFormer()
}

// mayReturn reports whether a deployment has a former plan, was placed before its kernel trials had
// finished, or is a client's and was placed while nodes were absent.
func mayReturn(st *store.State, name string) bool {
	p := st.Plans[name].Value
	return len(p.GetStages()) > 0 && (formerPlan(st, name) != nil || p.GetAwaitsTrials() ||
		st.Specs[name].Value.GetClient() != "" && len(p.GetBarred()) > 0)
}

// pendingReturn is the last decision about a deployment's return to its former plan.
type pendingReturn struct {
	reconcile.Return
	inputs returnInputs
	idle   bool // at the previous check
}

// returnInputs changes whenever a decision about a return may change.
type returnInputs struct {
	cluster                 fingerprint
	nexts, claims, flapping int
	newestClaim             int64 // revision; one claim may replace another between two checks
}

// returnInputsOf returns the inputs of a state in which the given number of nodes is flapping.
func returnInputsOf(st *store.State, flapping int) returnInputs {
	in := returnInputs{cluster: fingerprintOf(st), nexts: len(st.Nexts), claims: len(st.Claims), flapping: flapping}
	for _, e := range st.Claims {
		in.newestClaim = max(in.newestClaim, e.Revision)
	}
	return in
}

// ReturnToFormer moves idle deployments back to their former plans. It replaces a plan in place,
// so it needs no spare memory.
func (m *Mover) ReturnToFormer(ctx context.Context, st *store.State) {
	maps.DeleteFunc(m.returns, func(name string, _ *pendingReturn) bool { return !mayReturn(st, name) })
	// Exact returns go first, because they may free the memory that another exact return needs.
	for _, exact := range []bool{true, false} {
		moved := false
		for _, name := range slices.Sorted(maps.Keys(st.Plans)) {
			if !mayReturn(st, name) {
				continue
			}
			r := m.decideReturn(st, name)
			if r.Exact != exact || !r.Forget && !m.isDue(ctx, st, name, r) {
				continue
			}
			err := m.applyReturn(ctx, st, name, r)
			if err == nil {
				moved = true
				st, err = m.Store.ReadState(ctx)
			}
			if err != nil {
				r.inputs = returnInputs{}
				m.logFailure(name, err)
				return
			}
		}
		if moved {
			return
		}
	}
}

// decideReturn returns the decision for a deployment. It plans again only if the cluster has changed.
func (m *Mover) decideReturn(st *store.State, name string) *pendingReturn {
	r := m.returns[name]
	if r == nil {
		r = &pendingReturn{}
		m.returns[name] = r
	}
	if now := returnInputsOf(st, len(m.Monitor.Flapping())); now != r.inputs {
		r.inputs, r.Return = now, reconcile.PlanReturn(m.Snapshot(st), name)
	}
	return r
}

// hasReplicas reports whether a deployment has replicas that were added on demand.
func hasReplicas(st *store.State, name string) bool {
	return slices.ContainsFunc(st.Plans[name].Value.GetStages(), (*pb.Stage).GetOnDemand)
}

// isDue reports whether a deployment can return and was idle at two checks in a row. One check is
// not enough, because an image may consist of several runs that follow each other at once. A return
// unloads the on-demand replicas, so it also waits for the end of a queue that uses them.
func (m *Mover) isDue(ctx context.Context, st *store.State, name string, r *pendingReturn) bool {
	wasIdle := r.idle
	usesReplicas := hasReplicas(st, name) && m.yieldsToDemand(st, name)
	r.idle = len(r.Effects) > 0 && !usesReplicas && !m.inUse(ctx, st, name)
	return wasIdle && r.idle
}

func (m *Mover) applyReturn(ctx context.Context, st *store.State, name string, r *pendingReturn) error {
	r.idle = false
	if r.Forget {
		return store.ForgetFormer(ctx, m.Leadership, clusterstate.Before(st, name))
	}
	for _, e := range r.Effects {
		if err := m.Apply(ctx, m.Leadership, st, e); err != nil {
			return err
		}
	}
	return nil
}

// inUse reports whether a run is open on a deployment or on the other model of its pair. The agents
// know of runs that other coordinators drive.
func (m *Mover) inUse(ctx context.Context, st *store.State, name string) bool {
	spec := st.Specs[name].Value
	for _, name := range []string{name, cmp.Or(spec.GetSecond(), spec.GetFirst())} {
		p := st.Plans[name].Value
		if p == nil {
			continue
		}
		if m.InUse != nil && m.InUse(name, idleAfter) {
			return true
		}
		if slices.ContainsFunc(m.Stats(ctx, p), func(s *pb.StageStats) bool { return s.GetOpenRuns() > 0 }) {
			return true
		}
	}
	return false
}

// DescribeFormer returns a deployment's former plan for its status, or nil. With explain it finds
// the obstacle to the return, which may take a search for a plan.
func DescribeFormer(snapshot SnapshotFunc, st *store.State, name string, explain bool) *pb.FasterPlan {
	p := formerPlan(st, name)
	if p == nil {
		return nil
	}
	text := "it returns to its former plan on " + strings.Join(clusterstate.PlanNodes(p), ", ")
	if p.GetGeneration() != st.Specs[name].Value.GetGeneration() {
		text = "it is placed again for the nodes " + strings.Join(clusterstate.PlanNodes(p), ", ")
	}
	idle := "no image is in progress"
	if hasReplicas(st, name) {
		idle = "no image or queue is in progress"
	}
	if !explain {
		return fasterPlan(p, text+" when that is possible and "+idle)
	}
	switch r := reconcile.PlanReturn(snapshot(st), name); {
	case r.Forget:
		return nil
	case len(r.Effects) > 0 && !r.Exact:
		text = "it is placed again on the nodes that are back, as soon as " + idle
	case len(r.Effects) > 0:
		text += " as soon as " + idle
	case r.Obstacle != "":
		text += " later: " + r.Obstacle
	default:
		text += " when that is possible"
	}
	return fasterPlan(p, text)
}
