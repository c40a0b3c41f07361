// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/internal/loader"
	"github.com/distorch/distorch/agent/members"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// The loader finds these methods by type assertions.
var (
	_ loader.Releaser  = (*serve.Hosted)(nil)
	_ loader.RAMCopier = (*serve.Hosted)(nil)
	_ loader.Drivable  = (*serve.Hosted)(nil)
	_ loader.Releaser  = (*members.Seat)(nil)
	_ loader.Drivable  = (*members.Seat)(nil)
)

// notInvariantError reports that a plan requires bit-identical output, but the device's kernels
// are not batch-invariant. The next plan avoids this.
type notInvariantError struct{ error }

func (e *notInvariantError) Unwrap() error { return e.error }

// maxNotInvariant limits the models that a device's record lists as not batch-invariant.
const maxNotInvariant = 64

// reportNotInvariant records that sequence parallelism does not give bit-identical output for a
// model on a device.
func (a *Agent) reportNotInvariant(ctx context.Context, p *pb.Plan, s store.Seat, why error) {
	u, err := a.findDevice(s.Device)
	if err != nil {
		return
	}
	d, err := tensor.ParseDType(strings.ToUpper(p.Dtype))
	if err != nil {
		return
	}
	row := &pb.UnlikeRows{Model: p.Model, NumericsClass: u.info.Class(d), Reason: why.Error()}
	if s.Kernels != "" && s.Member < len(s.Members) { // The result holds only for these kernels.
		row.NumericsClass = s.Members[s.Member].DeviceClass
	}
	if e, ok := errors.AsType[*rowtest.UnlikeError](why); !ok {
		row.Untried = true
	} else if e.All > 0 && exchangesHeads(s) { // of fewer heads: each may attend its own tokens
		row.Exchange = members.ExchangeHeads
	}
	a.log.Info("sequence parallelism does not give identical output for this model on this device", "device", s.Device, "model", p.ModelName, "reason", why)
	a.updateNotInvariant(ctx, u, func(all []*pb.UnlikeRows) []*pb.UnlikeRows {
		all = slices.DeleteFunc(all, func(o *pb.UnlikeRows) bool {
			return o.Model == row.Model && o.NumericsClass == row.NumericsClass && o.Exchange == row.Exchange
		})
		all = append(all, row)
		return all[max(0, len(all)-maxNotInvariant):]
	})
}

// updateNotInvariant changes a device's list of failed batch-invariance checks and publishes it.
func (a *Agent) updateNotInvariant(ctx context.Context, u *localDevice, change func([]*pb.UnlikeRows) []*pb.UnlikeRows) {
	u.mu.Lock()
	before := len(u.notInvariant)
	all := change(slices.Clone(u.notInvariant))
	u.notInvariant = all
	u.mu.Unlock()
	if before+len(all) > 0 {
		a.publishDevice(ctx, string(u.info.ID), func(d *pb.Device) { d.UnlikeRows = all })
	}
}

// retryInvarianceChecks forgets the checks that failed for lack of memory, after memory was freed.
func (a *Agent) retryInvarianceChecks(ctx context.Context) {
	for _, u := range a.devices {
		a.updateNotInvariant(ctx, u, func(all []*pb.UnlikeRows) []*pb.UnlikeRows {
			return slices.DeleteFunc(all, func(o *pb.UnlikeRows) bool { return o.Untried })
		})
	}
}

// invarianceResults returns the cached results of the batch-invariance check in a session of the device.
func (u *localDevice) invarianceResults(session engine.Session) *rowtest.Results {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.checkedIn != session {
		u.checked, u.checkedIn = &rowtest.Results{}, session
	}
	return u.checked
}

// memberClasses returns the numerics classes in which a device can be part of a sequence-parallel
// group. It returns nil if the engine guarantees batch invariance.
func memberClasses(d engine.Device) (out []string) {
	if d.AnyRows {
		return nil
	}
	for _, t := range d.DTypes {
		out = append(out, d.Class(t))
	}
	return out
}

// splitTokens selects sequence parallelism.
const splitTokens = "tokens"

// kvInt8 selects int8 for the keys and values that members exchange.
const kvInt8 = "int8"

func exchangesHeads(s store.Seat) bool {
	return s.Exchange == members.ExchangeHeads || s.Exchange == members.ExchangeShards
}

// loadMember loads this node's shard of a stage that runs in a process group.
func (a *Agent) loadMember(ctx context.Context, p *pb.Plan, s store.Seat, cfg stage.Config) (loader.Stage, error) {
	if s.Split == store.SplitWeights {
		return a.loadIsland(ctx, p, s, cfg)
	}
	if s.Split != splitTokens {
		return nil, fmt.Errorf("this agent does not support splitting a stage by %q; update it", s.Split)
	}
	if s.Kv != "" && s.Kv != kvInt8 {
		return nil, fmt.Errorf("this agent does not support exchanging keys and values as %q; update it", s.Kv)
	}
	u, err := a.findDevice(s.Device)
	if err != nil {
		return nil, err
	}
	if s.Exchange == members.ExchangeShards || p.Pair != "" {
		cfg.RAMPool, cfg.Group = &a.ramPool, fmt.Sprint(p.DeploymentId, "/", p.Epoch, "/", s.Index)
	}
	of := group.Config{
		Narrow: s.Kv == kvInt8, Checked: u.invarianceResults(cfg.Session),
		Stage: cfg, Groups: int(s.HeadGroups), Heads: exchangesHeads(s), Without: s.Members[s.Member].Without, Rank: s.Member,
		PlannedBytes: tensor.Bytes(s.GetForecast().GetPeakBytes()),
	}
	for _, m := range s.Members {
		if s.Alike {
			of.Alike = append(of.Alike, m.Share)
		}
		if s.Exchange == members.ExchangeShards {
			of.Shards = append(of.Shards, m.Share)
		}
		of.Attends = append(of.Attends, m.Heads)
		for _, name := range m.Without {
			if !slices.Contains(of.First, name) {
				of.First = append(of.First, name)
			}
		}
	}
	m, err := group.Load(ctx, of)
	_, unlike := errors.AsType[*rowtest.UnlikeError](err)
	if _, short := errors.AsType[*rowtest.RoomError](err); short || unlike {
		a.reportNotInvariant(ctx, p, s, err)
		return nil, &notInvariantError{err}
	}
	if err != nil {
		return nil, err
	}
	if s.Member > 0 {
		return a.groups.Sit(p, s.Index, s.Member, m)
	}
	g, err := a.groups.Lead(p, s.Index, m)
	if err != nil {
		return nil, err
	}
	return a.hostShared(p, s, g, g.Session())
}

// hostShared serves a parallel stage that this node leads. On an error it frees the stage.
func (a *Agent) hostShared(p *pb.Plan, s store.Seat, g serve.Shared, session engine.Session) (loader.Stage, error) {
	h, err := a.serve.HostShared(p, s.Index, g, session)
	if err != nil {
		g.Close()
		return nil, err
	}
	return h, nil
}
