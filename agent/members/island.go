// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// LeadRanks is Lead for the first rank of a multi-node tensor-parallel group.
func (s *Server) LeadRanks(plan *pb.Plan, index int, r *ranks.Group) (*Group, error) {
	return s.lead(&Group{plan: plan, shard: weightShard{r}, tensorParallel: true, needsAll: true}, index)
}

// SitRank is Sit for the other ranks.
func (s *Server) SitRank(plan *pb.Plan, index, member int, r *ranks.Group) (*Seat, error) {
	return s.sit(plan, index, member, weightShard{r})
}

// rankRun is a run of a weightShard.
type rankRun struct {
	*ranks.Run
	shared *groupRun // the leader's state; nil on a follower
}

// Close ends the run everywhere.
func (r *rankRun) Close() {
	if r.shared != nil {
		r.shared.end()
	}
	r.Run.Close()
}

// absentError reports that a required member is missing. Forwards fail until it returns or there is a new plan.
type absentError struct {
	node, name string
	part       string // names the work that only this member can do
	why        error
}

func (e absentError) Error() string {
	return fmt.Sprintf("node %s holds part of the %s and is lost: %s; the deployment is placed again", e.name, e.part, e.why)
}

// Culprit is the id of its node.
func (e absentError) Culprit() string { return e.node }

// partitionError reports that one rank could not reach another.
type partitionError struct {
	from, to *pb.Member
	error
}

// Culprit is the id of the node that was not reached.
func (e *partitionError) Culprit() string { return e.to.Node }

// Witness returns the id of the node that tried to reach it.
func (e *partitionError) Witness() string { return e.from.Node }

// linkError returns the error for a member that could not reach a node. If all members are needed it
// names both nodes, because the coordinator must place them again.
func (g *Group) linkError(member int, node string, why error) error {
	all := g.members()
	at := slices.IndexFunc(all, func(m *pb.Member) bool { return m.Node == node })
	if !g.needsAll || at < 0 || all[member].Node == node {
		return why
	}
	if at > 0 { // of the way to the first one the member says what to do
		why = fmt.Errorf("node %s cannot reach it at %s: %w; check the network between them", all[member].NodeName, all[at].Address, why)
	}
	return &partitionError{all[member], all[at], why}
}

// Do runs one forward by all ranks.
func (r *rankRun) Do(ctx context.Context, f stage.Forward) (stage.Result, error) {
	return r.shared.group.runOnAll(ctx, r.shared.id, f.Stop, func() (stage.Result, error) { return r.try(ctx, f) })
}

// runOnAll calls try when all members are ready for a run. It fails and names the node if one of them is lost.
func (g *Group) runOnAll(ctx context.Context, run string, stop func() bool, try func() (stage.Result, error)) (res stage.Result, err error) {
	if err = g.barrier(ctx, run, stop); err == nil {
		res, err = try()
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	l, lost := errors.AsType[*lostError](err)
	var why error
	if lost {
		why = g.peers[l.member-1].checkAlive(0)
	}
	if g.missed = why != nil; !g.missed {
		return res, err
	}
	if g.tensorParallel {
		return res, absentError{l.Node, l.Name, "weights", why}
	}
	return res, absentError{l.Node, l.Name, "tokens", why}
}

// barrier waits until every rank has started the run, for as long as the ranks are alive. If the
// last forward missed a rank, it waits up to joinTimeout for that rank, because the forward is
// retried at once.
func (g *Group) barrier(ctx context.Context, run string, stop func() bool) error {
	beat, look := time.NewTicker(heartbeat), time.NewTicker(stopPollInterval)
	defer beat.Stop()
	defer look.Stop()
	for began, beats := time.Now(), 0; ; {
		g.mu.Lock()
		all, err := g.allReady(run, beats, g.missed && time.Since(began) < joinTimeout)
		changed := g.changed
		g.mu.Unlock()
		if all || err != nil {
			return err
		}
		beats = 0
		select {
		case <-changed:
		case <-beat.C:
			beats = 1
		case <-look.C:
			if stop != nil && stop() {
				return stage.ErrStopped
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// allReady reports whether all ranks are ready, or returns an error for one that will not be. The
// caller holds mu.
func (g *Group) allReady(run string, beats int, patient bool) (all bool, _ error) {
	all = true
	for _, p := range g.peers {
		here, why := p.isReady(run)
		if !here && why == nil && p.tried {
			why = p.checkAlive(beats)
		}
		if why != nil && (p.why == nil || !patient) {
			return false, &lostError{p.member, p.at.Node, p.at.NodeName, why}
		}
		all = all && here
	}
	return all, nil
}

// try is one attempt of all ranks.
func (r *rankRun) try(parent context.Context, f stage.Forward) (stage.Result, error) {
	ctx, fail := context.WithCancelCause(parent)
	defer fail(nil)
	g := r.shared.group
	t := &attempt{group: g, run: r.shared, forward: f, fail: fail}
	all := slices.Repeat([]bool{true}, len(g.members()))
	msg, others := t.begin(all)
	msg.Cut = r.Cut()
	var res group.Result
	err := t.execute(ctx, all, msg, others, func(x *exchange) (err error) {
		res, err = r.compute(ctx, x, group.Forward{Slot: f.Slot, Conditioning: f.Conditioning, Digest: f.Digest, Stop: f.Stop})
		return err
	})
	if err != nil {
		return stage.Result{}, err
	}
	g.change(func() {
		g.last = t
		t.recordTiming(0, timing{res.Compute - res.Waited, res.Waited}, t.sending)
	})
	return stage.Result{Blocks: res.Blocks, Compute: res.Compute, Share: 1, Devices: t.deviceTimes(res)}, nil // as in forecasts, gathers are a part of it
}

// maxWriteBytes splits large transfers, so that several writers work in parallel.
const maxWriteBytes = 32 * tensor.MiB

// Give implements ranks.Exchange.
func (x *exchange) Give(to int, gather uint64, at, n tensor.Bytes) {
	for end := at + n; at < end; at += maxWriteBytes {
		x.Send(to, group.Message{Item: gather, ByteRange: shares.ByteRange{At: at, Bytes: min(maxWriteBytes, end-at)}})
	}
}
