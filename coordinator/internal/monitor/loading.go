// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package monitor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/internal/records"
	"github.com/distorch/distorch/internal/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// LoaderProbeInterval is how often a node that a plan waits for is probed.
	LoaderProbeInterval = 500 * time.Millisecond
	// LoaderTimeout is how long such a node may be unresponsive. It is longer than the timeout of a
	// computing stage, because loading may make a machine swap.
	LoaderTimeout = 3 * time.Second
)

// WatchLoaders probes the nodes that plans wait for, until ctx ends. No endpoint has a session with
// them yet, and gossip takes 5 to 15 s to detect a failure.
func (m *Monitor) WatchLoaders(ctx context.Context) {
	var since map[string]time.Time // the first call without an answer, by incarnation
	for backoff.Sleep(ctx, LoaderProbeInterval) {
		st, began := m.State.Latest(), time.Now()
		nodes := Loaders(st)
		silent := make([]bool, len(nodes))
		var calls errgroup.Group
		calls.SetLimit(concurrentProbes)
		for i, n := range nodes {
			calls.Go(func() error {
				silent[i] = m.probeNode(ctx, n) != nil
				return nil
			})
		}
		_ = calls.Wait() // none fails
		before := since
		since = map[string]time.Time{}
		if len(nodes) > 0 && !slices.Contains(silent, false) && !m.othersAnswer(ctx, st, nodes[0]) {
			continue // this coordinator is partitioned, and connections take a moment to come back
		}
		for i, n := range nodes {
			if !silent[i] {
				continue
			}
			first := cmp.Or(before[n.GetIncarnation()], began)
			if since[n.GetIncarnation()] = first; time.Since(first) >= LoaderTimeout {
				m.Report(health.Report{Node: n.GetId()})
			}
		}
	}
}

// Loaders returns the nodes that have not yet loaded their part of a plan or next plan, and are not
// quarantined.
func Loaders(st *store.State) (out []*pb.NodeRecord) {
	if st == nil {
		return nil
	}
	seen := map[string]bool{}
	for _, p := range slices.AppendSeq(slices.Collect(maps.Values(st.Plans)), maps.Values(st.Nexts)) {
		for _, s := range store.Seats(p.Value) {
			n := st.Nodes[s.GetNode()].Value
			loaded := records.Observation(st, p.Value, s).GetState() == pb.Observed_READY || readiness.StageProblem(st, p.Value, s.Stage) == ""
			if loaded || seen[s.GetNode()] || n.GetIncarnation() != s.GetIncarnation() || quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()) != nil {
				continue
			}
			seen[s.GetNode()] = true
			out = append(out, n)
		}
	}
	return out
}
