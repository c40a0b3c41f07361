// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"cmp"
	"slices"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// urgency orders the files that need hashing.
type urgency int

const (
	unused          urgency = iota
	requested               // a client has read its header, or its deployment was evicted
	activePart              // an encoder, a VAE or another part with a plan that is not evicted
	activeDiffusion         // the same for a diffusion model or its LoRA, which other nodes copy first
)

// fileUse describes how plans use a model or LoRA. The zero value means that none does.
type fileUse struct {
	urgency urgency
	since   int  // number of the call of setPlans that gave it this urgency
	isLocal bool // a stage on this node uses it, possibly evicted to RAM
}

func (u fileUse) isActive() bool { return u.urgency >= activePart }

// compareUses orders the more urgent use first, and then the later one.
func compareUses(a, b fileUse) int {
	return cmp.Or(cmp.Compare(b.urgency, a.urgency), cmp.Compare(b.since, a.since))
}

// setPlans records how plans use files. node is this node's id.
func (c *hashIndex) setPlans(all map[string]*pb.Plan, node string) {
	uses := map[string]fileUse{}
	for _, p := range all {
		level := activePart
		if p.Eviction != nil && !p.Eviction.Waiting {
			level = requested
		} else if part := p.GetRecorded().GetPart(); part == "" || part == "diffusion" {
			level = activeDiffusion
		}
		seats := append(store.Seats(p), store.Seats(p.GetEviction().GetInRam())...)
		isLocal := slices.ContainsFunc(seats, func(s store.Seat) bool { return s.GetNode() == node })
		for _, id := range append(planFiles(p), planFiles(p.GetEviction().GetInRam())...) {
			uses[id] = fileUse{urgency: max(level, uses[id].urgency), isLocal: isLocal || uses[id].isLocal}
		}
	}
	delete(uses, "")
	c.mu.Lock()
	defer c.mu.Unlock()
	c.planUpdates++
	for id, u := range uses {
		if u.since = c.planUpdates; u.urgency == c.uses[id].urgency {
			u.since = c.uses[id].since
		}
		uses[id] = u
	}
	c.uses = uses
	c.signal()
}

// planFiles returns the ids of a plan's models and LoRAs.
func planFiles(p *pb.Plan) []string {
	ids := []string{p.GetModel()}
	for _, f := range p.GetRecorded().GetFiles() {
		ids = append(ids, f.GetId())
	}
	for _, l := range p.GetLoras() {
		ids = append(ids, l.GetId())
	}
	return ids
}

// useOf returns how plans use a model or LoRA.
func (c *hashIndex) useOf(model string) fileUse {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.uses[model]
}

// isWanted reports whether a load's download must not evict the cached copy of a model or LoRA.
func (c *hashIndex) isWanted(model string) bool {
	return c.useOf(model).isActive() || c.isInUse(model)
}

// priorityOf returns the use that decides when a file is hashed. The caller holds mu.
func (c *hashIndex) priorityOf(s *fileState) fileUse {
	u := c.uses[s.model]
	if s.requested {
		u.urgency = max(u.urgency, requested)
	}
	if s.wasActive || s.isAwaited { // an encoder is evicted before it is hashed, and other nodes still need it
		u.urgency = max(u.urgency, activePart)
	}
	return u
}
