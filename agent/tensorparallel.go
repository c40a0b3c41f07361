// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"

	"github.com/distorch/distorch/agent/internal/loader"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// loadRanks loads a tensor-parallel stage on several devices of this node.
func (a *Agent) loadRanks(ctx context.Context, p *pb.Plan, s store.Seat, cfg stage.Config) (loader.Stage, error) {
	c := ranks.Config{Stage: cfg, Sums: s.Sums}
	for _, r := range s.Ranks {
		u, session, err := a.prepareDevice(r.Device)
		if err != nil {
			return nil, err
		}
		c.Ranks = append(c.Ranks, ranks.Rank{Session: session, Share: r.Share, Reserve: max(u.tracker().UnusedReserve(), a.serve.UnusedLoan(r.Device)), Lent: func() tensor.Bytes { return a.serve.UnusedLoan(r.Device) }})
	}
	st, err := ranks.Load(ctx, c)
	if err != nil {
		return nil, err
	}
	return a.hostShared(p, s, localRanks{st}, c.Ranks[0].Session)
}

// loadIsland loads one rank of a multi-node tensor-parallel stage.
func (a *Agent) loadIsland(ctx context.Context, p *pb.Plan, s store.Seat, cfg stage.Config) (loader.Stage, error) {
	island := &ranks.Island{Rank: s.Member}
	for _, m := range s.Members {
		island.Shares = append(island.Shares, m.Share)
	}
	r, err := ranks.Load(ctx, ranks.Config{Stage: cfg, Sums: s.Sums, Island: island, Ranks: []ranks.Rank{{Session: cfg.Session, Reserve: cfg.Reserve, Lent: cfg.Lent}}})
	if err != nil {
		return nil, err
	}
	if s.Member > 0 {
		return a.groups.SitRank(p, s.Index, s.Member, r)
	}
	g, err := a.groups.LeadRanks(p, s.Index, r)
	if err != nil {
		return nil, err
	}
	return a.hostShared(p, s, g, g.Session())
}

// localRanks adapts a single-node tensor-parallel stage to serve.Shared.
type localRanks struct{ *ranks.Group }

var _ serve.Shared = localRanks{}

// Begin prepares for requests of these dimensions.
func (r localRanks) Begin(ctx context.Context, dims graph.Dims) (serve.Run, error) {
	run, err := r.NewRun(ctx, dims)
	if err != nil {
		return nil, err
	}
	return run, nil
}

// Members returns nil: ranks on one node report no member statistics.
func (r localRanks) Members() []*pb.MemberStats { return nil }

// Switchable returns nil: ranks cannot release their devices.
func (r localRanks) Switchable() serve.Switchable { return nil }

// Tenant returns nil: ranks lend no memory.
func (r localRanks) Tenant() serve.Tenant { return nil }

// Release closes the ranks and returns nil, because no other load can take over their weights.
func (r localRanks) Release() *stage.Stage {
	r.Close()
	return nil
}

// deviceAtFault returns the device that caused a stage's error: the failed tensor-parallel rank,
// or else own.
func (a *Agent) deviceAtFault(own *localDevice, err error) *localDevice {
	if r, ok := errors.AsType[*ranks.Error](err); ok {
		if u, err := a.findDevice(string(r.Device)); err == nil {
			return u
		}
	}
	return own
}
