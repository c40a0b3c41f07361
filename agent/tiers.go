// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"fmt"
	"sync"

	"github.com/distorch/distorch/agent/donor"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

// tiers converts a plan's offload tiers for the stage runtime.
func (a *Agent) tiers(p *pb.Plan, s store.Seat) ([]offload.Tier, error) {
	var out []offload.Tier
	for _, t := range s.Tiers {
		tier := offload.Tier{FirstBlock: int(t.FirstBlock), Blocks: int(t.Blocks)}
		switch t.Kind {
		case pb.BlockTier_DEVICE:
			tier.Kind = offload.Device
		case pb.BlockTier_RAM:
			tier.Kind = offload.RAM
		case pb.BlockTier_DISK:
			tier.Kind = offload.Disk
		case pb.BlockTier_DONOR:
			u, err := a.findDevice(t.Device)
			if err != nil {
				return nil, fmt.Errorf("donor of blocks %d-%d: %w", t.FirstBlock, t.FirstBlock+t.Blocks-1, err)
			}
			tier.Kind = offload.Donor
			if tier.Donor, err = u.open(); err != nil {
				return nil, err
			}
		case pb.BlockTier_REMOTE:
			tier.Kind, tier.Place = offload.Remote, a.newRemoteTier(p, s.Index, t)
		default:
			return nil, fmt.Errorf("blocks %d-%d use tier %v, which this agent does not support; update it", t.FirstBlock, t.FirstBlock+t.Blocks-1, t.Kind)
		}
		out = append(out, tier)
	}
	return out, nil
}

// remoteTier is RAM on another node that a plan assigns to a stage.
type remoteTier struct {
	owner *donor.Owner
	all   *claims
	want  donor.Want
}

func (a *Agent) newRemoteTier(p *pb.Plan, index int, t *pb.BlockTier) *remoteTier {
	return &remoteTier{a.owner, &a.claims, donor.Want{
		Node: transport.NodeID(t.Node), NodeName: cmp.Or(t.NodeName, t.Node), Address: t.Address, Incarnation: t.Incarnation,
		Deployment: p.Deployment, DeploymentID: p.DeploymentId, Epoch: p.Epoch, Stage: uint32(index),
		Compressed: t.Compressed, Lost: a.recheckStages,
	}}
}

// claims tracks the donor memory of loaded stages, so that a stage is freed when a donor loses its
// blocks.
type claims struct {
	mu   sync.Mutex
	open map[*claim]bool
}

func (c *claims) put(x *claim, open bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil {
		c.open = map[*claim]bool{}
	}
	if open {
		c.open[x] = true
	} else {
		delete(c.open, x)
	}
}

// lost returns why offloaded blocks of a plan are gone, or nil.
func (c *claims) lost(p *pb.Plan) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for x := range c.open {
		if x.id == p.DeploymentId && x.epoch == p.Epoch {
			if err := x.Err(); err != nil {
				return err
			}
		}
	}
	return nil
}

// Name returns the donor's node name.
func (l *remoteTier) Name() string { return l.want.NodeName }

// Claim reserves memory on the donor.
func (l *remoteTier) Claim(ctx context.Context, sizes []tensor.Bytes) (offload.Claim, error) {
	w := l.want
	w.Blocks = sizes
	c, err := l.owner.Claim(ctx, w)
	if err != nil {
		return nil, err
	}
	x := &claim{c, l.all, w.DeploymentID, w.Epoch}
	l.all.put(x, true)
	return x, nil
}

// claim is memory that a donor has granted.
type claim struct {
	*donor.Claim
	all   *claims
	id    string // of the deployment
	epoch uint64
}

// Reader returns a reader for block i.
func (c *claim) Reader(i int) offload.Reader { return c.Claim.Reader(i) }

// Close releases the memory.
func (c *claim) Close() {
	c.all.put(c, false)
	c.Claim.Close()
}
