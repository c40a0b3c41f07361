// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/stopwatch"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// isBatchInvariant reports whether all members' engines guarantee batch invariance. The leader's
// engine stands for all devices of its class.
func isBatchInvariant(own *group.Member, s *pb.Stage) bool {
	return own.AnyRows() && !slices.ContainsFunc(s.Members, func(m *pb.Member) bool { return m.DeviceClass != s.Members[0].DeviceClass })
}

// plannedShares returns the plan's shares of the available members.
func plannedShares(s *pb.Stage, here []bool) weights {
	out := weights{here: here, tokens: make([]float64, len(here))}
	heads, attended := make([]float64, len(here)), 0.0
	for i, m := range s.Members {
		if here[i] {
			out.tokens[i], heads[i] = m.Share, m.Heads
			attended += m.Heads
		}
	}
	if exchangesHeads(s) {
		if attended == 0 { // nobody who is here was to attend
			heads[0], attended = 1, 1
		}
		for i := range heads {
			heads[i] /= attended
		}
		out.heads = heads
	}
	return out
}

// partition divides the tokens, with boundaries where bit-identical output is most likely.
func (r *groupRun) partition(w weights) partition {
	return partition{work: r.work, parts: r.Split(w.tokens...), heads: w.heads}
}

// choosePartition partitions a forward among the available members. It follows their speeds as far
// as the stage's numerics class allows.
func (r *groupRun) choosePartition(ctx context.Context, here []bool) (partition, error) {
	g := r.group
	s := g.plan.Stages[g.imm.Stage]
	if g.batchInvariant {
		g.mu.Lock()
		defer g.mu.Unlock()
		return g.balancer.split(r.work, here), nil
	}
	if !s.Alike { // the bits are those of these shares: pictures can be made again
		return r.partition(plannedShares(s, here)), nil
	}
	d, err := r.currentPartition(ctx, here)
	if err == nil {
		d = r.tryRebalance(ctx, d, here)
	}
	if ctx.Err() != nil { // which says nothing of the rows
		return d, context.Cause(ctx)
	}
	g.mu.Lock()
	g.alone = err
	g.mu.Unlock()
	if err == nil {
		return d, nil
	}
	if _, known := errors.AsType[*rowtest.UnlikeError](err); !r.loggedAlone {
		r.loggedAlone = true
		g.server.log.Info("the leader computes this run alone to keep the output identical", "deployment", g.plan.Deployment, "unlike_rows", known, "reason", err)
	}
	alone := make([]bool, len(here))
	alone[0] = true
	return r.partition(plannedShares(s, alone)), nil
}

// currentPartition partitions by the last accepted shares, or else by the plan's. It returns an
// error if even the plan's shares fail the batch-invariance check at this size.
func (r *groupRun) currentPartition(ctx context.Context, here []bool) (partition, error) {
	g := r.group
	if slices.Equal(g.trials.taken.here, here) {
		d := r.partition(g.trials.taken)
		if err := r.Alike(ctx, d.parts); err == nil || ctx.Err() != nil {
			return d, err
		}
		g.trials.taken = weights{}
	}
	d := r.partition(plannedShares(g.plan.Stages[g.imm.Stage], here))
	return d, r.Alike(ctx, d.parts)
}

// tryRebalance returns a partition by measured speed if a trial is due and passes the
// batch-invariance check. Otherwise it returns the current one. All members have the same numerics
// class, so the leader's device stands for them.
func (r *groupRun) tryRebalance(ctx context.Context, stands partition, here []bool) partition {
	g := r.group
	g.mu.Lock()
	w := g.balancer.coarse(r.work, here)
	d := r.partition(w)
	now, then := g.balancer.slowest(&stands), g.balancer.slowest(&d)
	g.mu.Unlock()
	if !slices.Equal(d.participants(), stands.participants()) { // who has no tokens would never show that it is faster again
		then = now
	}
	if !g.trials.due(now, then) {
		return stands
	}
	began := stopwatch.Start()
	err := r.Alike(ctx, d.parts)
	if ctx.Err() != nil {
		return stands
	}
	g.trials.ended(w, began.Elapsed().Seconds(), err == nil)
	if err != nil {
		g.server.log.Info("keeping the current token partition", "deployment", g.plan.Deployment, "reason", err)
		return stands
	}
	return d
}

// tryShards attempts one forward on sharded members, always with the plan's shares. The leader cannot compute alone, so
// a size that fails the batch-invariance check is refused.
func (r *groupRun) tryShards(ctx context.Context, f stage.Forward) (stage.Result, error) {
	g := r.group
	s := g.plan.Stages[g.imm.Stage]
	d := r.partition(plannedShares(s, slices.Repeat([]bool{true}, len(s.Members))))
	if !s.Alike {
		return g.try(ctx, r, f, d)
	}
	err := r.Alike(ctx, d.parts)
	_, hasFailed := errors.AsType[*rowtest.UnlikeError](err)
	if _, isShort := errors.AsType[*rowtest.RoomError](err); hasFailed || isShort {
		err = fmt.Errorf("%w: %w; deploy the model for this size, or with --numerics tokens", engine.ErrRefused, err)
	}
	if err != nil {
		return stage.Result{}, err
	}
	return g.try(ctx, r, f, d)
}
