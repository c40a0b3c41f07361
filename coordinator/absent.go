// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// absent are the nodes that have a name in the cluster and are not registered, by
// name: those that left, and those whose agents measure their machine first.
func absent(st *store.State) []*pb.AbsentNode {
	var out []*pb.AbsentNode
	for name, e := range st.Names {
		id, err := identity.NodeIDOf(e.Value.GetValue())
		if _, here := st.Nodes[id]; err != nil || here {
			continue
		}
		n := &pb.AbsentNode{Name: name, Id: id}
		if left := st.Left[id].Value; left != nil {
			n.Address, n.SinceUnix = left.GetAddress(), left.GetSinceUnix()
		}
		if since := st.Links[id].Value.GetMeasuringUnix(); since != 0 {
			n.Measuring, n.SinceUnix = true, since
		}
		out = append(out, n)
	}
	slices.SortFunc(out, func(a, b *pb.AbsentNode) int { return cmp.Compare(a.Name, b.Name) })
	return out
}

// away is the error for a node that is known and not there; nil for any other.
func away(st *store.State, name string) error {
	for _, n := range absent(st) {
		switch {
		case n.Name != name && n.Id != name:
		case n.Measuring:
			return &UnknownError{Kind: kindNode, Name: name, Advice: "its agent has started and measures the machine; ask again in some seconds"}
		case n.SinceUnix == 0:
			return &UnknownError{Kind: kindNode, Name: name, Advice: "it is missing; start its agent there again, or ask again in some seconds if that has just started"}
		default:
			gone, starting := time.Since(time.Unix(n.SinceUnix, 0)).Round(time.Second), ""
			if gone < measuring { // an agent opens its devices before it says that it comes
				starting = ", or ask again in some seconds if that has just started"
			}
			return &UnknownError{Kind: kindNode, Name: name, Advice: fmt.Sprintf("it is missing for %v; start its agent there again%s", max(gone, 0), starting)}
		}
	}
	return nil
}

// attendance is what a coordinator has seen of nodes that have a name, by id.
type attendance map[string]attendee

type attendee struct {
	record *pb.NodeRecord // the last one
	gone   time.Time      // zero: it is there
	began  time.Time      // to measure its machine, as seen here: its own clock may be wrong; zero: it does not
}

// tracker remembers when nodes left and when they began to start. It is safe for concurrent use,
// and its zero value is ready.
type tracker struct {
	// Local is the id of the node whose agent starts in this process, or empty.
	Local string

	mu   sync.Mutex
	seen attendance
}

// Observe takes in a new state. It must see every state, including those that the leader skips.
func (t *tracker) Observe(st *store.State, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.seen == nil {
		t.seen = attendance{}
	}
	t.seen.follow(st, now)
}

// Changes returns the records of departed nodes that st lacks, by node id. A nil record is to be deleted.
func (t *tracker) Changes(st *store.State) map[string]*pb.LeftRecord {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.seen.changes(st)
}

// follow takes a newer state in.
func (a attendance) follow(st *store.State, now time.Time) {
	for id, e := range st.Nodes {
		a[id] = attendee{record: e.Value}
	}
	named := members(st)
	for id, name := range named {
		_, here := st.Nodes[id]
		if here {
			continue
		}
		seen, known := a[id]
		if !known { // it came and went between two states, or before the first
			seen.record = &pb.NodeRecord{Name: name}
		}
		if seen.gone.IsZero() {
			seen.gone = now
		}
		switch measures := st.Links[id].Value.GetMeasuringUnix() != 0; {
		case !measures:
			seen.began = time.Time{}
		case seen.began.IsZero():
			seen.began = now
		}
		a[id] = seen
	}
	maps.DeleteFunc(a, func(id string, _ attendee) bool { return named[id] == "" })
}

// members are the names of nodes by id.
func members(st *store.State) map[string]string {
	out := map[string]string{}
	for name, e := range st.Names {
		if id, err := identity.NodeIDOf(e.Value.GetValue()); err == nil {
			out[id] = name
		}
	}
	return out
}

// changes are the records that a state lacks of nodes that are away; a nil one is to be
// removed.
func (a attendance) changes(st *store.State) map[string]*pb.LeftRecord {
	out, named := map[string]*pb.LeftRecord{}, members(st)
	for id := range st.Left {
		if _, here := st.Nodes[id]; here || named[id] == "" {
			out[id] = nil
		}
	}
	for id, seen := range a {
		_, here := st.Nodes[id]
		coming := st.Links[id].Value.GetMeasuringUnix() != 0
		if !here && !coming && named[id] != "" && !seen.gone.IsZero() && st.Left[id].Value == nil {
			out[id] = &pb.LeftRecord{Name: seen.record.GetName(), Address: seen.record.GetAddress(), SinceUnix: seen.gone.Unix()}
		}
	}
	return out
}

// attend writes down who left and who came back, for people.
func (c *Coordinator) attend(ctx context.Context, st *store.State) error {
	for id, left := range c.presence.Changes(st) {
		var err error
		if left == nil {
			err = store.Delete(ctx, c.cfg.Store, store.LeftKey(id), 0)
		} else {
			if left.Address != "" { // it was seen here
				c.cfg.Events.Emit(c.nodeLeft(id, left))
			}
			_, err = store.Put(ctx, c.cfg.Store, store.LeftKey(id), left)
		}
		if err != nil {
			return fmt.Errorf("node %s: %w", id, err)
		}
	}
	return nil
}

// nodeLeft returns the event for a node whose record is gone. A stopped agent ends its lease
// before gossip could find it failed, and that is no warning. A crashed agent whose lease the
// coordinator ends early has had its warning as an unreachable node.
func (c *Coordinator) nodeLeft(id string, left *pb.LeftRecord) event.NodeChanged {
	expected := c.cfg.Gossip != nil && c.cfg.Gossip(id) != "failed"
	return event.NodeChanged{On: nodename.Of(left.Name, id), Change: event.NodeLeft, Address: left.Address, Expected: expected}
}

// lacking says which nodes are not there, and whether they will be in a moment; empty
// without any.
func lacking(st *store.State) string {
	var measuring, missing []string
	for _, n := range absent(st) {
		if n.Measuring {
			measuring = append(measuring, n.Name)
		} else {
			missing = append(missing, n.Name)
		}
	}
	switch {
	case len(measuring) == 1:
		return measuring[0] + " is still measuring its machine: ask again in some seconds"
	case len(measuring) > 1:
		return strings.Join(measuring, ", ") + " are still measuring their machines: ask again in some seconds"
	case len(missing) > maxKnown:
		return fmt.Sprintf("%d nodes are missing (`distorch nodes`)", len(missing))
	case len(missing) > 0:
		return "missing: " + strings.Join(missing, ", ") + " (`distorch nodes`)"
	}
	return ""
}

// soon tells whoever finds no room or no model which nodes are not there.
func soon(st *store.State, p *reconcile.Proposal, err error) error {
	why := lacking(st)
	unknown, missing := errors.AsType[*UnknownError](err)
	switch {
	case why == "", missing && unknown.Kind == kindNode:
	case missing && unknown.Nearest == "" && len(unknown.Known) == 0 && unknown.Unused == "":
		unknown.Advice = "no node that is there has one; " + why
	case missing:
		return fmt.Errorf("%w; %s", err, why)
	case err == nil && p.Err != nil:
		p.Err = fmt.Errorf("%w; %s", p.Err, why)
		p.Plan.Infeasible = p.Err.Error()
	}
	return err
}
