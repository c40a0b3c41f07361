// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// A node that left is hoped for again for a moment: who is restarted takes little longer.
	hopedFor = 3 * time.Second
	// An agent that has started registers after a look at its links, one without rates of its
	// devices when it has measured them. Beyond twice the time it is given up.
	registering = 2 * time.Second
	measuring   = 30 * time.Second
	comingEvery = time.Second
)

// coming are the nodes that are not registered and may be soon.
func (t *tracker) coming(st *store.State, now time.Time) (out []reconcile.Coming) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, seen := range t.seen {
		own := id == t.Local && seen.record.GetIncarnation() == "" // it never was there since this process began
		if seen.gone.IsZero() || seen.record.GetIncarnation() == "" && !own {
			continue
		}
		takes := measuring
		if st.Links[id].Value.GetNicBytesPerSecond() > 0 {
			takes = registering // it has measured before
		}
		switch away, measures := now.Sub(seen.gone), !seen.began.IsZero(); {
		case measures && now.Sub(seen.began) < 2*takes:
			out = append(out, reconcile.Coming{Node: id, Sure: true, Own: own, Seconds: max(takes-now.Sub(seen.began), time.Second).Seconds()})
		case own && !measures && away < measuring:
			out = append(out, reconcile.Coming{Node: id, Sure: true, Own: own, Seconds: max(takes-away, time.Second).Seconds()})
		case !own && !measures && away < hopedFor:
			out = append(out, reconcile.Coming{Node: id, Seconds: (hopedFor - away).Seconds()})
		}
	}
	slices.SortFunc(out, func(a, b reconcile.Coming) int { return strings.Compare(a.Node, b.Node) })
	return out
}

// recovery says what a deployment waits for that had to be placed again: "node b lost,
// loading 1.2 GB on c, about 9 s".
func recovery(st *store.State, p *pb.Plan) string {
	parts := []string{p.GetCause()}
	left, seen := 0.0, map[string]bool{}
	var starting []string // nodes that have nothing to read
	for _, s := range store.Seats(p) {
		what := stageState(st, p, s.Stage)
		o := st.Observed[store.NodeOf{Of: p.GetDeployment(), Node: s.GetNode()}].Value
		current := o.GetEpoch() == p.GetEpoch() && o.GetDeploymentId() == p.GetDeploymentId() && o.GetIncarnation() == s.GetIncarnation()
		loads := !current || o.GetState() == pb.Observed_LOADING
		_, here := st.Nodes[s.GetNode()]
		switch {
		case what == "" || seen[s.GetNode()]:
			continue
		case !here || !loads || st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation():
			parts = append(parts, fmt.Sprintf("stage %d on %s: %s", s.Index, s.GetNodeName(), what))
			continue
		}
		seen[s.GetNode()] = true
		if current && o.GetCopy().GetTotalBytes() > 0 {
			parts = append(parts, s.GetNodeName()+" "+copying(o.GetCopy()))
			continue
		}
		bytes, rest := uint64(0), 1.0
		for _, other := range store.Seats(p) {
			if other.GetNode() == s.GetNode() {
				bytes += other.GetForecast().GetLoadBytes()
			}
		}
		if current && o.GetTotalBytes() > 0 {
			rest -= min(1, float64(o.GetLoadedBytes())/float64(o.GetTotalBytes()))
		}
		if bytes = uint64(rest * float64(bytes)); bytes == 0 {
			starting = append(starting, s.GetNodeName())
			continue
		}
		parts = append(parts, "loading "+bytesText(bytes)+" on "+s.GetNodeName())
		left = max(left, rest*p.GetForecast().GetLoadSeconds())
	}
	if len(parts) == 1 {
		parts = append(parts, "the next plan starts on "+some(starting))
	}
	if left >= 1 {
		parts = append(parts, fmt.Sprintf("about %.0f s", left))
	}
	return strings.Join(parts, ", ")
}
