// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// absentError returns the error for a node that has joined and is not registered, and nil for any
// other name.
func absentError(st *store.State, name string) error {
	for _, n := range clusterstate.Absent(st) {
		switch {
		case n.Name != name && n.Id != name:
		case n.Measuring:
			return &UnknownError{Kind: kindNode, Name: name, Advice: "its agent has started and is still calibrating the machine; try again in a few seconds"}
		case n.SinceUnix == 0:
			return &UnknownError{Kind: kindNode, Name: name, Advice: "it is missing; start its agent again, or try again in a few seconds if the agent has just started"}
		default:
			gone, starting := time.Since(time.Unix(n.SinceUnix, 0)).Round(time.Second), ""
			if gone < calibrationTime { // an agent opens its devices before it announces its start
				starting = ", or try again in a few seconds if the agent has just started"
			}
			return &UnknownError{Kind: kindNode, Name: name, Advice: fmt.Sprintf("it is missing for %v; start its agent again%s", max(gone, 0), starting)}
		}
	}
	return nil
}

// departureRecorder writes the records of nodes that have left.
type departureRecorder struct {
	store    *store.Store
	presence *presenceTracker
	gossip   func(node string) string // may be nil
	events   event.Sink
}

// record records which nodes have left and which have returned.
func (d *departureRecorder) record(ctx context.Context, st *store.State) error {
	for id, left := range d.presence.changes(st) {
		var err error
		if left == nil {
			err = store.Delete(ctx, d.store, store.LeftKey(id), 0)
		} else {
			if left.Address != "" { // it was seen here
				d.events.Emit(d.nodeLeft(id, left))
			}
			_, err = store.Put(ctx, d.store, store.LeftKey(id), left)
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
func (d *departureRecorder) nodeLeft(id string, left *pb.LeftRecord) event.NodeChanged {
	expected := d.gossip != nil && d.gossip(id) != "failed"
	return event.NodeChanged{On: nodename.Of(left.Name, id), Change: event.NodeLeft, Address: left.Address, Expected: expected}
}

// describeAbsent describes the nodes that are not registered. It returns "" if there are none.
func describeAbsent(st *store.State) string {
	var measuring, missing []string
	for _, n := range clusterstate.Absent(st) {
		if n.Measuring {
			measuring = append(measuring, n.Name)
		} else {
			missing = append(missing, n.Name)
		}
	}
	switch {
	case len(measuring) == 1:
		return measuring[0] + " is still measuring its machine: try again in a few seconds"
	case len(measuring) > 1:
		return strings.Join(measuring, ", ") + " are still measuring their machines: try again in a few seconds"
	case len(missing) > maxKnown:
		return fmt.Sprintf("%d nodes are missing (`distorch nodes`)", len(missing))
	case len(missing) > 0:
		return "missing: " + strings.Join(missing, ", ") + " (`distorch nodes`)"
	}
	return ""
}

// mentionAbsent adds the absent nodes to an error about a missing model, or to a proposal that does
// not fit.
func mentionAbsent(st *store.State, p *reconcile.Proposal, err error) error {
	why := describeAbsent(st)
	unknown, missing := errors.AsType[*UnknownError](err)
	switch {
	case why == "", missing && unknown.Kind == kindNode:
	case missing && unknown.Nearest == "" && len(unknown.Known) == 0 && unknown.Unused == "":
		unknown.Advice = "no registered node has one; " + why
	case missing:
		return fmt.Errorf("%w; %s", err, why)
	case err == nil && p.Err != nil:
		p.Err = fmt.Errorf("%w; %s", p.Err, why)
		p.Plan.Infeasible = p.Err.Error()
	}
	return err
}
