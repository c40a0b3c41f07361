// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"log/slog"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// planWriter performs the effects of package reconcile as fenced writes.
type planWriter struct {
	events event.Sink
	log    *slog.Logger

	mu       sync.Mutex
	term     *store.Leadership // in which revision was written
	revision int64             // of the newest plan
}

// isAheadOf reports whether a state lacks a plan that was written in this term.
func (w *planWriter) isAheadOf(l *store.Leadership, st *store.State) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.term == l && w.revision > st.Revision
}

func (w *planWriter) recordRevision(l *store.Leadership, revision int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.term != l || revision > w.revision {
		w.term, w.revision = l, revision
	}
}

func (w *planWriter) apply(ctx context.Context, l *store.Leadership, st *store.State, e reconcile.Effect) error {
	if e.Model != "" {
		return w.writeCorrectedGraph(ctx, l, st.Models[e.Model], e.Graph, e.Why)
	}
	if e.Plan == nil {
		if err := store.DeletePlan(ctx, l, st.Plans[e.Deployment]); err != nil {
			return err
		}
		w.events.Emit(event.PlanChanged{Deployment: e.Deployment, Cause: e.Cause, Why: e.Why})
		return nil
	}
	if e.Amends {
		err := store.AmendReplicas(ctx, l, clusterstate.Before(st, e.Deployment), convert.PlanToProto(e.Plan))
		if err == nil {
			w.log.Info("replicas changed", "deployment", e.Deployment, "epoch", e.Plan.Epoch, "reason", e.Why)
		}
		return err
	}
	model := store.Unchanged(store.ModelKey(e.Plan.Model), st.Models[e.Plan.Model].Revision) // whose graph the plan names
	conditions := []store.Condition{model}
	if eviction := e.Plan.Eviction; eviction != nil && !eviction.Waiting {
		conditions = append(conditions, store.NotClaimedSince(modelcache.EntryName(st.Specs[e.Deployment].Value), st.Revision))
	}
	written, err := store.Replace(ctx, l, clusterstate.Before(st, e.Deployment), convert.PlanToProto(e.Plan), conditions...)
	if err != nil {
		return err
	}
	w.recordRevision(l, written.Revision)
	w.events.Emit(planChanged(written.Value, e))
	return nil
}

func planChanged(p *pb.Plan, e reconcile.Effect) event.PlanChanged {
	out := convert.PlanEvent(p)
	out.Cause, out.Trigger, out.Why, out.NoRoom = e.Cause, e.Trigger, e.Why, p.GetInfeasible()
	out.FailedNode, out.FailedDevice, out.Stalled = e.FailedNode, e.FailedDevice, e.Stalled
	out.PlannerFailed = p.GetPlannerFailed()
	return out
}

// writeCorrectedGraph stores the graph that this version builds for a model.
func (w *planWriter) writeCorrectedGraph(ctx context.Context, l *store.Leadership, e store.Entry[*pb.ModelRecord], g *graph.Model, why string) error {
	r := proto.CloneOf(e.Value)
	r.Graph = wire.ToProto(g)
	key := store.ModelKey(r.GetId())
	if _, err := store.Fenced(ctx, l, key, r, store.Unchanged(key, e.Revision)); err != nil {
		return err
	}
	w.log.Info("graph of a model corrected", "model", r.GetId(), "name", r.GetName(), "reason", why)
	return nil
}
