// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamhost

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement/planner/streamplan"
	"github.com/distorch/distorch/store"
)

const (
	// minGain is the factor by which the forecast must improve before a working stream moves.
	minGain = 1.1
	// retryInterval separates the attempts to place a stream that is waiting.
	retryInterval = time.Second
)

// startPlaced places the stream, and places it again whenever the usable nodes change.
func (h *Host) startPlaced(ctx context.Context) error {
	seen := h.describeNodes(h.pool.State.Latest())
	if err := h.place(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	done := make(chan struct{})
	go func() { defer close(done); h.follow(ctx, seen) }()
	h.stop = func() { cancel(); <-done }
	return nil
}

func (h *Host) follow(ctx context.Context, seen string) {
	var retry <-chan time.Time
	for ctx.Err() == nil {
		st, newer, err := h.pool.State.Wait(ctx)
		if err != nil {
			return
		}
		if now := h.describeNodes(st); now != seen {
			seen, retry = now, nil
			if err := h.place(ctx); err != nil && ctx.Err() == nil {
				h.reportUnplaced(st, err)
				retry = time.After(retryInterval)
			}
		}
		select {
		case <-newer:
		case <-retry:
			seen = ""
		case <-ctx.Done():
		}
	}
}

func (h *Host) reportUnplaced(st *store.State, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.layout.Notes = []string{"waiting for a node: " + status.Convert(err).Message()}
	h.layout.IsWaiting = slices.ContainsFunc(h.sites, func(s *site) bool { // a drained node still works
		return !hasStages(st, s) || slices.ContainsFunc(s.part.NodeIDs, func(id string) bool { return !isReachable(st, id) })
	})
}

// describeNodes returns a text that changes when the stream may need another layout.
func (h *Host) describeNodes(st *store.State) string {
	var text []byte
	for _, id := range slices.Sorted(maps.Keys(st.Nodes)) {
		if n := st.Nodes[id].Value; isUsable(st, id) {
			text = fmt.Appendln(text, id, n.GetIncarnation(), len(n.GetDevices()), st.Cordons[id].Revision, st.Links[id].Created)
		}
	}
	for _, s := range h.sites {
		if !hasStages(st, s) {
			text = fmt.Appendln(text, s.spec.Name)
		}
	}
	return fmt.Sprintln(string(text), len(st.Holders))
}

func isReachable(st *store.State, node string) bool {
	n := st.Nodes[node].Value
	return n != nil && quarantine.OfNode(st, node, n.Incarnation) == nil && !clusterstate.IsPaused(st, node)
}

func isUsable(st *store.State, node string) bool {
	return isReachable(st, node) && !clusterstate.TakesNoWork(st.Nodes[node].Value) && !clusterstate.IsDraining(st, node)
}

func hasStages(st *store.State, s *site) bool {
	return st.Specs[s.spec.Name].Value != nil && len(st.Plans[s.spec.Name].Value.GetStages()) > 0
}

func (s *site) usableNodes(st *store.State) []string {
	return slices.DeleteFunc(slices.Clone(s.part.NodeIDs), func(id string) bool { return !isUsable(st, id) })
}

func (s *site) isIntact(st *store.State) bool {
	return hasStages(st, s) && len(s.usableNodes(st)) == len(s.part.NodeIDs)
}

// runs reports whether a site's spec suits a part as it is. The leader itself replaces a plan's lost nodes.
func (s *site) runs(st *store.State, part streamplan.Part) bool {
	return s.part.Caches == part.Caches && slices.Equal(slices.Sorted(slices.Values(s.usableNodes(st))), slices.Sorted(slices.Values(part.NodeIDs)))
}

// intactSite returns the site of a deployment if it works, or nil.
func (h *Host) intactSite(st *store.State, name string) *site {
	if i := slices.IndexFunc(h.sites, func(s *site) bool { return s.spec.Name == name && s.isIntact(st) }); i >= 0 {
		return h.sites[i]
	}
	return nil
}

// place plans the stream on the present nodes. A working layout stays unless the plan is clearly better.
func (h *Host) place(ctx context.Context) error {
	select {
	case h.pool.placing <- struct{}{}:
		defer func() { <-h.pool.placing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	ctx, cancel := context.WithTimeout(ctx, placeTimeout)
	defer cancel()
	st, err := h.pool.Store.ReadState(ctx)
	if err != nil {
		return err
	}
	old := h.Layout()
	isLost := func(name string) bool { return h.intactSite(st, name) == nil }
	hasLostSampler := slices.ContainsFunc(old.Samplers, isLost)
	h.hasLostSampler = h.hasLostSampler || hasLostSampler
	plan, err := h.plan(st, old)
	if !hasLostSampler && !isLost(old.Decoder) && (old.Standby == "" || !isLost(old.Standby)) && (err != nil || !h.isWorthMoving(st, old, plan)) {
		old.IsWaiting, old.Notes = false, h.notes
		h.publish(old)
		return nil
	}
	if err != nil {
		return err
	}
	return h.apply(ctx, st, plan)
}

// isWorthMoving reports whether a working stream should take another plan. A quick replay changes the frames, so such
// a stream moves its samplers only if it has lost one before.
func (h *Host) isWorthMoving(st *store.State, old streamer.Layout, plan *streamplan.Plan) bool {
	keepsSamplers := len(plan.Samplers) == 1 && h.intactSite(st, old.Samplers[0]).runs(st, plan.Samplers[0])
	isBetter := plan.FPS > minGain*old.ForecastFPS || plan.Standby != nil && old.Standby == ""
	return isBetter && (keepsSamplers || h.hasLostSampler || !h.Config.IsQuick())
}

// plan counts the stream's own memory as free, and that of other streams as used.
func (h *Host) plan(st *store.State, old streamer.Layout) (*streamplan.Plan, error) {
	spec := h.Config.Spec
	req := reconcile.StreamRequest{
		Model: convert.SpecFromProto(h.Model.Name, h.Model), Decoder: convert.SpecFromProto(h.Decoder.Name, h.Decoder),
		Steps: h.Config.Steps(), StepPipeline: spec.StepPipeline, Standby: spec.Standby,
	}
	for _, name := range append(slices.Clone(old.Samplers), old.Standby) {
		if s := h.intactSite(st, name); s != nil && req.Keep == nil {
			req.Keep = s.part.NodeIDs
		}
	}
	req.Model.Excludes = h.failedNodes(st)
	req.Decoder.Excludes = req.Model.Excludes
	isGone := func(name string) bool {
		return st.Specs[name].Value == nil || slices.ContainsFunc(h.sites, func(s *site) bool { return s.spec.Name == name })
	}
	alone := h.pool.Snapshot(st)
	alone.Specs = slices.DeleteFunc(alone.Specs, func(s reconcile.Spec) bool { return isGone(s.Name) })
	alone.Plans = slices.DeleteFunc(alone.Plans, func(p reconcile.Plan) bool { return isGone(p.Deployment) })
	shared := alone
	shared.Specs = slices.Clone(alone.Specs)
	for i, s := range shared.Specs {
		if st.Specs[s.Name].Value.Client == modelcache.StreamClient && s.Cache != nil && s.Cache.ClaimedAt != 0 {
			shared.Specs[i].Cache = nil
		}
	}
	var plan *streamplan.Plan
	var err, aloneErr error
	if panicked := shared.Try(h.Model.Name, func() {
		if plan, err = reconcile.PlanStream(shared, req); err != nil {
			_, aloneErr = reconcile.PlanStream(alone, req)
		}
	}); panicked != nil {
		return nil, status.Error(codes.Internal, panicked.Error())
	}
	if err == nil {
		return plan, nil
	}
	if aloneErr == nil {
		return nil, status.Errorf(codes.ResourceExhausted, "stream %s does not fit beside the running streams; stop one, or use a smaller size or window: %v", spec.Name, err)
	}
	return nil, status.Errorf(codes.FailedPrecondition, "stream %s fits nowhere with sink %d and window %d at %dx%d: %v", spec.Name, spec.GetSink(), spec.Window, spec.Width, spec.Height, err)
}

// failedNodes returns the nodes that could not load one of the stream's deployments. A node counts until it restarts,
// or until the leader has placed that deployment on it again.
func (h *Host) failedNodes(st *store.State) []string {
	for _, s := range h.sites {
		p := st.Plans[s.spec.Name].Value
		for _, stage := range p.GetStages() {
			delete(h.failed, stage.Node)
		}
	}
	for _, s := range h.sites {
		for _, b := range st.Plans[s.spec.Name].Value.GetBarred() {
			if b.Failed && !hasStages(st, s) {
				h.failed[b.Node] = st.Nodes[b.Node].Value.GetIncarnation()
			}
		}
	}
	maps.DeleteFunc(h.failed, func(id, incarnation string) bool {
		return st.Nodes[id].Value == nil || st.Nodes[id].Value.Incarnation != incarnation
	})
	return slices.Sorted(maps.Keys(h.failed))
}

// apply gives each part of a plan a deployment. It reuses those that have the weights on one of the part's nodes.
func (h *Host) apply(ctx context.Context, st *store.State, plan *streamplan.Plan) (err error) {
	parts := append([]streamplan.Part{plan.Decoder}, plan.Samplers...) // a sampler that offloads fills its device
	if plan.Standby != nil {
		parts = append(parts, *plan.Standby)
	}
	reused := make([]*site, len(parts))
	for _, s := range slices.Clone(h.sites) {
		for i, part := range parts {
			overlaps := slices.ContainsFunc(part.NodeIDs, func(id string) bool { return slices.Contains(s.part.NodeIDs, id) })
			if overlaps && reused[i] == nil && (i == 0) == (s.spec.Model == h.Decoder.Model) && st.Specs[s.spec.Name].Value != nil {
				reused[i] = s
				break
			}
		}
		if !slices.Contains(reused, s) {
			h.remove(s)
		}
	}
	l, base := streamer.Layout{ForecastFPS: plan.FPS, Notes: plan.Notes}, h.Decoder
	for i, s := range reused {
		if s == nil || !s.runs(st, parts[i]) {
			if s, err = h.deploy(ctx, st, base, parts[i], s); err != nil {
				return err
			}
		}
		switch s.part, base = parts[i], h.Model; {
		case i == 0:
			l.Decoder = s.spec.Name
		case i > len(plan.Samplers):
			l.Standby = s.spec.Name
		default:
			l.Samplers = append(l.Samplers, slices.Repeat([]string{s.spec.Name}, s.part.Caches)...)
		}
	}
	h.notes = plan.Notes
	h.publish(l)
	return nil
}
