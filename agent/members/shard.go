// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// shard is one device's part of a sequence-parallel or tensor-parallel stage.
type shard interface {
	// Stage holds the shard's weights. The leader's also holds the input and output regions.
	Stage() *stage.Stage
	Session() engine.Session
	Window() []byte           // the buffer that other members write to
	Memory() tensor.Bytes     // device memory, in addition to the stage's
	HostMemory() tensor.Bytes // RAM, in addition to a GPU's own memory
	Need() (device, host tensor.Bytes)
	Close()
	// Release is Close, but returns the stage if another load can take over its weights. Otherwise it
	// returns nil.
	Release() *stage.Stage
	// Switchable returns nil if the shard cannot release its device to the other model of a pair.
	Switchable() serve.Switchable
	// Tenant returns nil if the shard lends no memory to other programs.
	Tenant() serve.Tenant

	// leadRun starts a run on the leader. It completes shared, which the caller then announces
	// to the followers.
	leadRun(ctx context.Context, shared *groupRun) (serve.Run, error)
	// followRun starts a run on a follower.
	followRun(ctx context.Context, s *pb.Stage, dims graph.Dims) (shardRun, error)
}

// shardRun is a follower's part of a run.
type shardRun interface {
	Program() *graph.Program
	Close()

	// check rejects a forward that the leader has partitioned differently. It returns the number
	// of tokens to partition.
	check(m *pb.MemberForward, leader string) (tokens uint64, err error)
	// compute runs this member's part of a forward.
	compute(ctx context.Context, x *exchange, f group.Forward) (group.Result, error)
	// workDone returns the fraction of the planned work that this member has in a forward. ok is
	// false if the forward's duration must not calibrate the device.
	workDone(s *pb.Stage, f group.Forward) (fraction float64, ok bool)
}

// tokenShard is a sequence-parallel shard: all weights, and some of the tokens.
type tokenShard struct{ *group.Member }

func (t tokenShard) Switchable() serve.Switchable { return t.Member }

func (t tokenShard) Tenant() serve.Tenant {
	if !t.IsSharded() {
		return nil
	}
	return t.Member
}

func (t tokenShard) newRun(ctx context.Context, s *pb.Stage, dims graph.Dims) (*tokenRun, error) {
	r, err := t.NewRun(ctx, dims)
	if err != nil {
		return nil, err
	}
	w, err := workOf(s, r)
	if err != nil {
		r.Close()
		return nil, err
	}
	return &tokenRun{r, w, t.Groups()}, nil
}

func (t tokenShard) followRun(ctx context.Context, s *pb.Stage, dims graph.Dims) (shardRun, error) {
	return t.newRun(ctx, s, dims)
}

func (t tokenShard) leadRun(ctx context.Context, shared *groupRun) (serve.Run, error) {
	g := shared.group
	r, err := t.newRun(ctx, g.plan.Stages[g.imm.Stage], shared.dims)
	if err != nil {
		return nil, err
	}
	shared.Run, shared.work, shared.headGroups = r.Run, r.work, r.headGroups
	return shared, nil
}

// tokenRun is a run of a tokenShard.
type tokenRun struct {
	*group.Run
	work       work
	headGroups int
}

func (r *tokenRun) check(m *pb.MemberForward, _ string) (uint64, error) {
	if m.Groups > 0 && int(m.Groups) != r.headGroups {
		return 0, fmt.Errorf("the group leader splits attention into %d head groups, this member into %d; install the same PyTorch and driver on both nodes", m.Groups, r.headGroups)
	}
	return uint64(r.Tokens()), nil
}

func (r *tokenRun) compute(ctx context.Context, x *exchange, f group.Forward) (group.Result, error) {
	f.Exchange = x
	return r.Do(ctx, f)
}

func (r *tokenRun) workDone(s *pb.Stage, f group.Forward) (float64, bool) {
	d := partition{work: r.work, parts: f.Shares, heads: f.Heads}
	return d.ofPlanned(s, f.Rank), true
}

// weightShard is a tensor-parallel shard: a slice of every weight, and all tokens.
type weightShard struct{ *ranks.Group }

func (w weightShard) Release() *stage.Stage {
	w.Close()
	return nil
}

func (w weightShard) Switchable() serve.Switchable { return nil }

func (w weightShard) Tenant() serve.Tenant { return nil }

func (w weightShard) followRun(ctx context.Context, _ *pb.Stage, dims graph.Dims) (shardRun, error) {
	r, err := w.NewRun(ctx, dims)
	return &rankRun{Run: r}, err
}

func (w weightShard) leadRun(ctx context.Context, shared *groupRun) (serve.Run, error) {
	r, err := w.NewRun(ctx, shared.dims)
	return &rankRun{r, shared}, err
}

func (r *rankRun) check(m *pb.MemberForward, leader string) (uint64, error) {
	if m.Cut != r.Cut() {
		return 0, fmt.Errorf("it partitions the weights differently from node %s; install the same distorch on both", leader)
	}
	return 0, nil
}

func (r *rankRun) compute(ctx context.Context, x *exchange, f group.Forward) (group.Result, error) {
	res, err := r.With(ctx, stage.Forward{Slot: f.Slot, Conditioning: f.Conditioning, Digest: f.Digest, Stop: f.Stop}, x)
	return group.Result{Blocks: res.Blocks, Compute: res.Compute, Waited: x.waited}, err
}

func (r *rankRun) workDone(*pb.Stage, group.Forward) (float64, bool) { return 0, false }
