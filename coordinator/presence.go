// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

type sighting struct {
	record      *pb.NodeRecord // the last one
	gone        time.Time      // zero while it is registered
	calibrating time.Time      // when calibration began, by this coordinator's clock; zero otherwise
}

// presenceTracker remembers when nodes left and when they began to start, so that the leader can
// wait briefly instead of placing a deployment twice. It has no clock and does no I/O. It is safe for
// concurrent use, and its zero value is ready.
type presenceTracker struct {
	// local is the id of the node whose agent starts in this process, or empty.
	local string

	mu   sync.Mutex
	seen map[string]sighting // by node id, for all nodes that have joined
}

// observe records a new state. It must see every state, including those that the leader skips.
func (t *presenceTracker) observe(st *store.State, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.seen == nil {
		t.seen = map[string]sighting{}
	}
	for id, e := range st.Nodes {
		t.seen[id] = sighting{record: e.Value}
	}
	named := clusterstate.NodeNamesByID(st)
	for id, name := range named {
		_, here := st.Nodes[id]
		if here {
			continue
		}
		seen, known := t.seen[id]
		if !known { // it came and went between two states, or before the first
			seen.record = &pb.NodeRecord{Name: name}
		}
		if seen.gone.IsZero() {
			seen.gone = now
		}
		switch measures := st.Links[id].Value.GetMeasuringUnix() != 0; {
		case !measures:
			seen.calibrating = time.Time{}
		case seen.calibrating.IsZero():
			seen.calibrating = now
		}
		t.seen[id] = seen
	}
	maps.DeleteFunc(t.seen, func(id string, _ sighting) bool { return named[id] == "" })
}

// changes returns the records of departed nodes that st lacks, by node id. A nil record is to be
// deleted.
func (t *presenceTracker) changes(st *store.State) map[string]*pb.LeftRecord {
	t.mu.Lock()
	defer t.mu.Unlock()
	out, named := map[string]*pb.LeftRecord{}, clusterstate.NodeNamesByID(st)
	for id := range st.Left {
		if _, here := st.Nodes[id]; here || named[id] == "" {
			out[id] = nil
		}
	}
	for id, seen := range t.seen {
		_, here := st.Nodes[id]
		coming := st.Links[id].Value.GetMeasuringUnix() != 0
		if !here && !coming && named[id] != "" && !seen.gone.IsZero() && st.Left[id].Value == nil {
			out[id] = &pb.LeftRecord{Name: seen.record.GetName(), Address: seen.record.GetAddress(), SinceUnix: seen.gone.Unix()}
		}
	}
	return out
}

const (
	// restartGrace is how long a node that left is expected back. A restart takes little longer.
	restartGrace = 3 * time.Second
	// A started agent registers after it has measured its links, which takes registerTime, or after
	// a full calibration, which takes calibrationTime. After twice that time it is no longer
	// expected.
	registerTime = 2 * time.Second
	// calibrationTime is how long a full calibration is expected to take.
	calibrationTime = 30 * time.Second
	// pendingRecheckInterval is how often the leader checks whether a pending node is overdue.
	pendingRecheckInterval = time.Second
)

// pending returns the nodes that are not registered and may be soon.
func (t *presenceTracker) pending(st *store.State, now time.Time) (out []reconcile.Coming) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, seen := range t.seen {
		own := id == t.local && seen.record.GetIncarnation() == "" // it has not registered since this process started
		if seen.gone.IsZero() || seen.record.GetIncarnation() == "" && !own {
			continue
		}
		takes := calibrationTime
		if st.Links[id].Value.GetNicBytesPerSecond() > 0 {
			takes = registerTime // it has measured before
		}
		switch away, measures := now.Sub(seen.gone), !seen.calibrating.IsZero(); {
		case measures && now.Sub(seen.calibrating) < 2*takes:
			out = append(out, reconcile.Coming{Node: id, Sure: true, Own: own, Seconds: max(takes-now.Sub(seen.calibrating), time.Second).Seconds()})
		case own && !measures && away < calibrationTime:
			out = append(out, reconcile.Coming{Node: id, Sure: true, Own: own, Seconds: max(takes-away, time.Second).Seconds()})
		case !own && !measures && away < restartGrace:
			out = append(out, reconcile.Coming{Node: id, Seconds: (restartGrace - away).Seconds()})
		}
	}
	slices.SortFunc(out, func(a, b reconcile.Coming) int { return strings.Compare(a.Node, b.Node) })
	return out
}
