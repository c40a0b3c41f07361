// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rebalance

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// MayBeSlowed is a cheap test that is true whenever reconcile.IsSlowed is.
func MayBeSlowed(st *store.State, name string) bool {
	for _, s := range st.Plans[name].Value.GetStages() {
		limit := reconcile.MinSlowdown * cmp.Or(s.GetForecast().GetCorrection(), 1)
		isSlow := func(f *pb.Feedback) bool { return f.GetRatio() >= limit }
		for _, d := range st.Nodes[s.GetNode()].Value.GetDevices() {
			if d.GetName() == s.GetDevice() && !d.GetUnified() && (d.GetSlowdown() > 1 || limit <= 1 || slices.ContainsFunc(d.GetFeedback(), isSlow)) {
				return true
			}
		}
	}
	return false
}

// isSlowed is reconcile.IsSlowed for a state.
func (m *Mover) isSlowed(st *store.State, name string) (isSlowed, mayChangeClass bool) {
	if !MayBeSlowed(st, name) {
		return false, false
	}
	return reconcile.IsSlowed(m.Snapshot(st), name)
}

// leaveSlowedGPUs starts the moves of deployments whose GPU has slowed down. Unlike Search, it waits neither for a
// confirmation, nor for the cooldown, nor for idleAfter.
func (m *Mover) leaveSlowedGPUs(ctx context.Context, st *store.State) {
	for _, name := range slices.Sorted(maps.Keys(st.Specs)) {
		if st.Nexts[name].Value != nil || !MayBeSlowed(st, name) || !m.Status(st, name).Ready {
			continue
		}
		w := m.usageOf(ctx, st, name, false)
		if now := fingerprintOf(st); now != w.evacuationSearched {
			w.evacuationSearched, w.evacuation = now, m.planEvacuation(ctx, st, name)
		}
		if w.evacuation == nil || time.Now().Before(w.RetryAt) || !w.evacuation.Beside && m.inUse(ctx, st, name) {
			continue
		}
		m.logFailure(name, m.startMove(ctx, st, name, w.evacuation))
		w.evacuationSearched = fingerprint{}
		return // The next move needs a state that counts the memory of this one.
	}
}

// planEvacuation returns the plan by which a deployment should leave a slowed GPU, or nil.
func (m *Mover) planEvacuation(ctx context.Context, st *store.State, name string) *reconcile.Better {
	isSlowed, mayChangeClass := m.isSlowed(st, name)
	if !isSlowed {
		return nil
	}
	b := reconcile.Faster(m.Snapshot(st), name)
	if b == nil || !mayChangeClass && b.Plan.Numerics != st.Plans[name].Value.GetNumerics() || !b.Pays(m.usageOf(ctx, st, name, true).steps) {
		return nil
	}
	return b
}
